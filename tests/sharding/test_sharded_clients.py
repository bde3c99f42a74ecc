"""Clients that FSDP2 shards over two ranks train, evaluate and resume like clients that these ranks replicate."""

import copy
import gc
import pickle
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from federations import CLASSES, FEATURES, clients, samples, silent_trainer
from marks import ignore_checkpoint_notices
from ranks import run_ranks
from saved_weights import saved_weights
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics.classification import MulticlassAccuracy

from lightning_fed import DFedSAMStrategy, DiLoCoStrategy, FedAvgStrategy, GossipStrategy, client_models
from lightning_fed.callbacks import FederationMonitor, Grokfast, SharpnessAware
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part, whole_of

pytestmark = [pytest.mark.integration, ignore_checkpoint_notices]

WIDTH = 15  # does not divide by the ranks


class Blocks(pl.LightningModule):
    """Blocks, layers outside of blocks, a tied and a frozen weight, and one of which a rank has nothing."""

    def __init__(self, optimizer=partial(torch.optim.AdamW, lr=0.01, eps=1e-4)):  # noqa: B008
        super().__init__()
        self.embed, self.head = nn.Linear(FEATURES, WIDTH), nn.Linear(WIDTH, CLASSES)
        self.blocks = nn.ModuleList(nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)) for _ in range(3))
        self.blocks[2][1].weight = self.blocks[1][1].weight
        self.embed.bias.requires_grad_(False)
        self.scale = nn.Parameter(torch.ones(1))
        self.accuracy, self.make, self.seen = MulticlassAccuracy(CLASSES, average="micro"), optimizer, []

    def forward(self, x):
        x = self.embed(x)
        for block in self.blocks:
            x = x + block(x).tanh()
        return self.scale * self.head(x)

    def training_step(self, batch, batch_idx):
        return {"loss": F.cross_entropy(self(batch[0]), batch[1])}

    def validation_step(self, batch, batch_idx):
        logits = self(batch[0])
        self.accuracy(logits, batch[1])
        self.seen.append(len(logits))
        self.log_dict({"val/loss": F.cross_entropy(logits, batch[1]), "val/acc": self.accuracy})

    def predict_step(self, batch, batch_idx):
        return self(batch[0])

    def configure_optimizers(self):
        return self.make(self.parameters())


class ShardsItself(Blocks):
    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        if self.device_mesh is not None and not is_sharded(self.scale):
            for part in (self.blocks[0], self):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])


class Teacher(Blocks):
    def on_train_batch_end(self, *_):
        self.embed.bias.data.mul_(0.9)


class Clamping(Blocks):
    def training_step(self, batch, batch_idx):
        self.head.weight.data.clamp_(-0.1, 0.1)
        return super().training_step(batch, batch_idx)


class HeadOfRank(Blocks):
    def __init__(self):
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(CLASSES, CLASSES) for _ in range(2))  # each is a block

    def forward(self, x):
        return self.heads[self.global_rank](super().forward(x))


class Spectral(Blocks):
    def __init__(self):
        super().__init__()
        nn.utils.parametrizations.spectral_norm(self.head)


class Convolutional(Blocks):
    """Channels-last weights, BatchNorm, a write into a block's output, and an input for the model summary."""

    def __init__(self):
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(3, 3, 3, padding=1, bias=False), nn.BatchNorm2d(3)).to(
            memory_format=torch.channels_last
        )
        self.mixers, self.example_input_array = nn.ModuleList([nn.Linear(4, 4)]), torch.ones(2, FEATURES)

    def forward(self, x):
        x = self.mixers[0](self.features(x.view(-1, 3, 2, 2)).flatten(2).contiguous())
        return super().forward(x.relu_().flatten(1))


def run(
    make, shard, folder=None, resume=None, module=Blocks, rounds=4, per_client=2, world=4, callbacks=(), **settings
):
    pl.seed_everything(0, verbose=False)
    strategy, module = make(ranks_per_client=per_client, shard_client=shard), module()

    def save(trainer, *_):
        if folder is not None and (strategy.round, strategy.joint_index) == (1, 1):
            trainer.save_checkpoint(Path(folder) / "middle.ckpt")

    callbacks = [*callbacks, pl.callbacks.LambdaCallback(on_train_batch_end=save)]
    settings = {"check_val_every_n_epoch": rounds, **settings}
    trainer = silent_trainer(strategy, world, max_epochs=rounds, callbacks=callbacks, **settings)
    # Ranks get unequal parts of the last minibatch, and unequal numbers of validation minibatches.
    data = DataLoader(clients(strategy.num_clients, smallest=5), 4 // per_client, shuffle=True)
    trainer.fit(module, data, DataLoader(samples(9, seed=1), 2), ckpt_path=resume and str(resume))
    return trainer, module


def outcome(trainer, module):
    weights = torch.cat([whole_of(value).flatten() for value in module.state_dict().values()]).numpy()
    logs = {name: float(value) for name, value in trainer.callback_metrics.items() if "seconds" not in name}
    return weights, logs, trainer.strategy.exchange.total_bytes


def assert_same(one, other, tolerance):
    np.testing.assert_allclose(one[0], other[0], rtol=0, atol=tolerance)
    assert one[1] == pytest.approx(other[1], abs=10 * tolerance, rel=10 * tolerance)
    assert one[2] == other[2] > 0


SGD = partial(Blocks, partial(torch.optim.SGD, lr=0.05, momentum=0.5))
CASES = {
    "FedAvg": (partial(FedAvgStrategy, num_clients=2), {"gradient_clip_val": 0.5, "num_sanity_val_steps": 1}),
    "DiLoCo": (partial(DiLoCoStrategy, 2, outer_lr=0.3), {"module": ShardsItself}),
    "gossip": (
        partial(GossipStrategy, num_clients=3, optimizer_state="keep", evaluate="both", own_parameters="head.*"),
        {"accumulate_grad_batches": 2},
    ),
    "DFedSAM": (partial(DFedSAMStrategy, num_clients=2), {"module": SGD}),
    "FedProx": (
        partial(FedAvgStrategy, 2, mu=0.1, num_clients=3),
        {"module": SGD, "gradient_clip_val": 0.1, "gradient_clip_algorithm": "value"},
    ),
}


def train_and_resume(folder, rounds):
    for name, (make, settings) in CASES.items():
        sharded, whole = Path(folder, name, "sharded"), Path(folder, name, "whole")

        def result(*args, name=name, make=make, settings=settings, **more):
            callbacks = [FederationMonitor(plots=False), *([SharpnessAware()] if name == "FedProx" else [])]
            return outcome(*run(make, *args, rounds=rounds, callbacks=callbacks, **settings, **more))

        first, reference = result(True, sharded), result(False, whole)
        assert_same(first, reference, 1e-5)
        assert_same(result(True, resume=sharded / "middle.ckpt"), first, 0)
        if name in ("DiLoCo", "gossip"):
            assert_same(result(True, resume=whole / "middle.ckpt"), reference, 1e-5)
            assert_same(result(False, resume=sharded / "middle.ckpt"), reference, 1e-5)
        if name == "gossip":
            assert_same(result(True, resume=sharded / "middle.ckpt", per_client=4), reference, 1e-5)


@pytest.mark.parametrize("rounds", [3, pytest.param(20, marks=pytest.mark.slow)])
def test_sharded_clients_train_and_resume_like_whole_ones(rounds, tmp_path):
    run_ranks(4, train_and_resume, str(tmp_path), rounds, timeout=900)
    sharded, whole = (client_models(tmp_path / "gossip" / kind / "middle.ckpt") for kind in ("sharded", "whole"))
    assert [*sharded] == [0, 1, 2]
    for client in whole:
        torch.testing.assert_close(dict(sharded[client]), dict(whole[client]), rtol=0, atol=1e-5)
    Blocks.load_from_checkpoint(tmp_path / "DiLoCo" / "sharded" / "middle.ckpt")


def held_bytes(*_):
    gc.collect()
    tensors = [local_part(value) for value in gc.get_objects() if issubclass(type(value), torch.Tensor)]
    tensors += [local_part(t.grad) for t in tensors if isinstance(t, nn.Parameter) and t.grad is not None]
    return sum({t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors if t.is_cpu}.values())


class Wide(Blocks):
    def __init__(self):
        super().__init__()
        self.head = nn.Sequential(nn.Linear(WIDTH, 512), nn.Linear(512, 512), nn.Linear(512, CLASSES))


def one_client(folder):
    make, held = partial(FedAvgStrategy, optimizer_state="keep"), {}
    for shard in (False, True):

        def note(trainer, *_, shard=shard):
            if (trainer.strategy.round, trainer.strategy.joint_index) == (1, 1):
                held[shard] = held_bytes()

        run(
            make,
            shard,
            module=Wide,
            rounds=2,
            world=2,
            callbacks=[pl.callbacks.LambdaCallback(on_train_batch_end=note)],
        )
    assert held[True] < 0.6 * held[False], held

    results = []
    for shard in (False, True):
        trainer, module = run(make, shard, rounds=1, world=2)
        assert module.seen == ([2, 2, 1] if trainer.global_rank == 0 else [2, 2])
        assert type(module.blocks[0]) is nn.Sequential and module.blocks[2][1].weight is module.blocks[1][1].weight
        data = DataLoader(samples(4), 4)
        expected = pickle.loads(pickle.dumps(copy.deepcopy(module.blocks)))[0](torch.ones(WIDTH))
        assert torch.equal(module.blocks[0](torch.ones(WIDTH)), expected)
        trainer.save_checkpoint(path := Path(folder) / f"{shard}.ckpt")
        torch.testing.assert_close(trainer.predict(module, data)[0], module(next(iter(data))[0]))
        trainer.fit_loop.max_epochs = 2
        trainer.fit(module, DataLoader(clients(1, smallest=5), 2, shuffle=True))
        assert trainer.strategy.round == 2
        results.append((outcome(trainer, module)[0], trainer.validate(module, data, ckpt_path=path, verbose=False)))
    np.testing.assert_allclose(results[0][0], results[1][0], rtol=0, atol=1e-5)
    assert results[0][1][0] == pytest.approx(results[1][1][0], abs=1e-5)

    whole, parts = (
        outcome(*run(make, shard, module=Convolutional, rounds=2, world=2, enable_model_summary=True))
        for shard in (False, True)
    )
    assert_same(parts, whole, 1e-5)

    for words, settings in {
        "A step has written 'head.weight'": {"module": Clamping},
        "have used different layers": {"module": HeadOfRank},
        "Spectral normalization": {"module": Spectral},
        "Grokfast needs the whole model": {"callbacks": [Grokfast()]},
        "Adafactor needs whole parameters": {"module": partial(Blocks, torch.optim.Adafactor)},
        "'embed.bias' has requires_grad=False": {"module": Teacher},
    }.items():
        with pytest.raises(ValueError, match=words):
            run(make, True, rounds=1, world=2, **settings)
    return whole[0]


class Deep(Blocks):
    """Sixteen blocks, every other one frozen, after layers that autocast does not convert."""

    def __init__(self):
        super().__init__(partial(torch.optim.SGD, lr=0.05))
        self.embed = nn.Sequential(self.embed, nn.BatchNorm1d(WIDTH), nn.LayerNorm(WIDTH))
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH).requires_grad_(index % 2 == 0) for index in range(16))
        self.held, self.example_input_array = [], torch.ones(2, FEATURES)

    def training_step(self, batch, batch_idx):
        with saved_weights(WIDTH**2) as count:
            output = super().training_step([value.repeat_interleave(2, 0) for value in batch], batch_idx)
        self.held.append(count())
        self.timeouts = [timeout_of(group) for group in self.device_mesh.get_all_groups()] if self.device_mesh else []
        return output


def timeout_of(group):
    return group._get_backend(torch.device("cpu")).options._timeout.total_seconds()  # torch has no public getter


def in_mixed_precision():
    settings = {"module": Deep, "rounds": 1, "world": 2, "precision": "bf16-mixed", "enable_model_summary": True}
    whole, parts = (run(partial(FedAvgStrategy, timeout=7200), shard, **settings) for shard in (False, True))
    assert (set(whole[1].held), set(parts[1].held)) == ({16}, {0})
    np.testing.assert_allclose(outcome(*parts)[0], outcome(*whole)[0], rtol=0, atol=1e-3)
    assert parts[1].timeouts == [7200, 7200]


def test_mixed_precision_keeps_no_whole_block_and_the_groups_have_the_timeout():
    run_ranks(2, in_mixed_precision)


def test_memory_the_module_after_the_fit_and_errors(tmp_path):
    np.testing.assert_array_equal(*run_ranks(2, one_client, str(tmp_path), timeout=600))  # with BatchNorm statistics


def edit_and_resume(folder):
    make = partial(FedAvgStrategy, num_clients=2)
    for kind in (Blocks, ShardsItself):
        trainer, module = run(make, True, module=kind, rounds=1, world=2)
        with torch.no_grad():
            if kind is ShardsItself or trainer.is_global_zero:
                module.head.weight.fill_(0.25)
        trainer.save_checkpoint(path := Path(folder) / f"{kind.__name__}.ckpt")
        assert (torch.load(path)["state_dict"]["head.weight"] == 0.25).all()
        stop = pl.callbacks.LambdaCallback(on_train_start=lambda t, _: t.optimizers[0].param_groups[0].update(lr=0.0))
        resumed = run(make, True, resume=path, module=kind, rounds=2, world=2, callbacks=[stop])[1]
        assert (whole_of(resumed.head.weight) == 0.25).all()


def test_edits_after_the_fit_are_saved_and_reach_the_resumed_clients(tmp_path):
    run_ranks(2, edit_and_resume, str(tmp_path))
