"""Patterns of research libraries, on one weight that moves halfway to its client's target in each step."""

from collections import UserDict, defaultdict
from copy import deepcopy
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.data import FederatedDataset


class Halfway(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1, 1))

    def training_step(self, batch, batch_idx):
        return (self.weight - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.25)


class Targets(list):
    stage = 0

    def double(self):
        self[:] = [2 * each for each in self]


def fitted(module, targets=None, options=(), **settings):
    """Two rounds of one step; the mean target is 4."""
    data = FederatedDataset(targets or [1.0, 2.0, 9.0], [[0], [1], [2]])
    strategy = FedAvgStrategy(optimizer_state="keep", **dict(options))
    silent_trainer(strategy, max_epochs=2, **settings).fit(module, DataLoader(data))
    return module


class Averaged(Halfway):
    def __init__(self, is_lazy):
        super().__init__()
        self.ema = None if is_lazy else SimpleNamespace(shadow=[torch.zeros(1, 1)], count=0)

    def on_train_batch_end(self, *_):
        self.ema = self.ema or SimpleNamespace(shadow=[torch.zeros(1, 1)], count=0)
        self.ema.shadow[0].lerp_(self.weight.detach(), 0.5)
        self.ema.count += 1


def final_average(is_lazy, devices=1):
    return fitted(Averaged(is_lazy), devices=devices).ema.shadow[0].item()


@pytest.mark.parametrize("is_lazy", [False, True])
def test_a_modules_moving_average_is_the_mean_over_clients(is_lazy):
    assert final_average(is_lazy) == 2 / 4 + 3 / 2  # of the global models 2 and 3


@pytest.mark.integration
def test_a_modules_moving_average_covers_all_ranks():
    assert run_ranks(2, final_average, False, 2) == [2, 2]


def test_hooks_reach_the_dataset_inside_a_partition():
    class Refreshes(Halfway):
        def on_train_epoch_end(self):
            self.trainer.train_dataloader.dataset.stage += 1
            self.trainer.train_dataloader.dataset.double()

    assert fitted(Refreshes(), targets := Targets([1.0, 2.0, 9.0])).weight.item() == (2 + 8) / 2
    assert targets.stage == 2


def test_a_template_on_the_meta_device_is_left_alone():
    module = Halfway()
    module.hparams["template"] = torch.nn.BatchNorm1d(2, device="meta")
    assert fitted(module).weight.item() == 3


def test_a_callback_that_steps_change_gets_a_warning():
    class Weighted(Halfway):
        def training_step(self, batch, batch_idx):
            self.weighting.total += float(batch)
            return super().training_step(batch, batch_idx) / self.weighting.total

    module = Weighted()
    module.weighting = type("Weighting", (pl.Callback,), {})()
    module.weighting.total = 0.0
    with pytest.warns(UserWarning, match=r"Weighted\.weighting\.total, which the clients of a process share"):
        fitted(module, callbacks=module.weighting)


def with_edit(hook, edit):
    methods = {
        "configure_optimizers": lambda self: torch.optim.SGD(self.parameters(), lr=0.25, momentum=0.5),
        hook: lambda self: edit(self.trainer.optimizers[0]),
    }
    return type("Edits", (Halfway,), methods)()


RESETS = {
    "clear": lambda optimizer: optimizer.state.clear(),
    "assign": lambda optimizer: setattr(optimizer, "state", defaultdict(dict)),
    "pop": lambda optimizer: [own.pop("momentum_buffer") for own in optimizer.state.values()],
    "zero": lambda optimizer: [own["momentum_buffer"].data.zero_() for own in optimizer.state.values()],
}


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
@pytest.mark.parametrize("clients_per_step", [1, 3])
@pytest.mark.parametrize("reset", RESETS)
def test_an_epoch_hook_resets_the_optimizers_of_all_clients(hook, reset, clients_per_step, recwarn):
    module = fitted(with_edit(hook, RESETS[reset]), options={"clients_per_step": clients_per_step})
    assert module.weight.item() == pytest.approx(3)  # two steps halfway to 4; momentum would add 1
    assert not any("optimizer's state" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_an_epoch_hook_that_reloads_the_optimizer_changes_nothing(hook, recwarn):
    module = fitted(with_edit(hook, lambda optimizer: optimizer.load_state_dict(deepcopy(optimizer.state_dict()))))
    assert module.weight.item() == pytest.approx(4)
    assert not any("optimizer's state" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_an_epoch_hook_that_edits_the_optimizer_otherwise_gets_a_warning(hook):
    with pytest.warns(UserWarning, match="changed the optimizer's state"):
        fitted(with_edit(hook, lambda optimizer: [own["momentum_buffer"].mul_(2) for own in optimizer.state.values()]))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*no optimizer")
def test_the_isolation_check_passes_a_module_without_an_optimizer():
    class Mean(Halfway):
        def __init__(self):
            super().__init__()
            self.automatic_optimization, self.mean = False, MeanMetric()

        def configure_optimizers(self):
            return None

        def training_step(self, batch, batch_idx):
            self.mean.update(batch)

        def on_train_epoch_end(self):
            self.weight.data.fill_(self.mean.compute())

    assert fitted(Mean(), callbacks=(check := IsolationCheck())).weight.item() == 4 and len(check.compared) == 3


def test_a_buffer_that_is_the_training_set_gets_a_warning():
    module = Halfway()
    module.register_buffer("samples", torch.ones(4))
    loader = DataLoader(TensorDataset(module.samples), collate_fn=lambda samples: samples[0][0])
    with pytest.warns(UserWarning, match="'samples' holds the training data"):
        silent_trainer("fedavg:2", max_epochs=1).fit(module, loader)


def test_a_minibatch_may_hold_a_mapping_that_iterates_over_its_values():
    class View(UserDict):
        def __iter__(self):
            return iter(self.data.values())

        def items(self):
            return self.data.items()

    class Reads(Halfway):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch.input["target"], batch_idx)

    def collate(targets):
        return SimpleNamespace(input=View(target=torch.tensor(targets)))

    loader = DataLoader([2.0, 6.0], batch_sampler=[[0], [1]], collate_fn=collate)
    silent_trainer("fedavg:2", max_epochs=1).fit(module := Reads(), loader)
    assert module.weight.item() == 2


def test_a_checkpoint_with_an_added_array_resumes(tmp_path):
    fitted(Halfway()).trainer.save_checkpoint(tmp_path / "a.ckpt")
    torch.save(torch.load(tmp_path / "a.ckpt") | {"ids": np.array(["pad", 1], dtype=object)}, tmp_path / "b.ckpt")
    trainer, module = silent_trainer(FedAvgStrategy(optimizer_state="keep")), Halfway()
    data = DataLoader(FederatedDataset([1.0, 2.0, 9.0], [[0], [1], [2]]))
    trainer.fit(module, data, ckpt_path=tmp_path / "b.ckpt", weights_only=False)
    assert module.weight.item() == 3.5


def test_masks_of_the_weights_are_not_averaged():
    class Masked(Halfway):
        def on_train_batch_start(self, batch, batch_idx):
            self.masks = {"weight": (batch < 2).float().view(1, 1)}

    assert fitted(Masked()).masks["weight"].item() == 1
