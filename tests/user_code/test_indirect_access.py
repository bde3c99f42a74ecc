"""Streams, wrappers and callbacks that reach the module or its optimizer outside a training step."""

from collections import defaultdict

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed import FedAvgStrategy


class Linear(LightningModule):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.ones(1))

    def training_step(self, x):
        return (self.w * x).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5, momentum=0.5)


def heard(words, recwarn):
    return any(words in str(each.message) for each in recwarn)


@pytest.mark.parametrize("options", [{}, {"local_steps": 1, "rounds_per_epoch": 4}])
@pytest.mark.parametrize("reads", [False, True])
def test_a_stream_that_reads_the_weights_while_it_is_counted(reads, options, recwarn):
    class Rollouts(IterableDataset):
        def __iter__(self):
            return (module.w.detach().clone() if reads else torch.ones(1, device=module.w.device) for _ in range(4))

    module = Linear()
    silent_trainer(FedAvgStrategy(num_clients=1, **options), max_epochs=1).fit(module, DataLoader(Rollouts()))
    assert heard("a pass was read ahead", recwarn) == (reads and not options)


class Wrapper(LRScheduler):
    def __init__(self, optimizer):
        self.inner = ExponentialLR(optimizer, 0.5)
        super().__init__(optimizer)

    def step(self):
        self.inner.step()


def test_an_inner_scheduler_goes_on_after_resuming(tmp_path):
    class Scheduled(Linear):
        def configure_optimizers(self):
            return [optimizer := super().configure_optimizers()], [Wrapper(optimizer)]

    for path in None, tmp_path / "epoch=0.ckpt":
        saves = [ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]
        strategy = FedAvgStrategy(num_clients=2)
        trainer = silent_trainer(strategy, max_epochs=3, callbacks=saves, enable_checkpointing=True)
        trainer.fit(module := Scheduled(), DataLoader(torch.ones(2)), ckpt_path=path, weights_only=False)
        assert module.w.item() == 1 - 1 / 4 - 1 / 8 - 1 / 16


@pytest.mark.parametrize("per_client", [False, True])
def test_a_callback_that_resets_the_momentum_between_vectorized_steps(per_client, recwarn):
    class Resets(Callback):
        runs_per_client = per_client

        def on_train_batch_end(self, trainer, *_):
            trainer.optimizers[0].state.clear()

    strategy = FedAvgStrategy(num_clients=2, clients_per_step=2, optimizer_state="keep")
    trainer = silent_trainer(strategy, max_epochs=1, callbacks=[Resets()])
    trainer.fit(module := Linear(), DataLoader(torch.ones(8)))
    assert (module.w.item() == -1) == per_client != heard("between vectorized steps", recwarn)
    assert type(trainer.optimizers[0].state) is defaultdict


@pytest.mark.parametrize("per_client", [None, True])
def test_a_callback_may_save_all_of_its_attributes(per_client, tmp_path):
    class Counts(Callback):
        runs_per_client, calls = per_client, 0

        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            self.calls += 1

        def state_dict(self):
            return {name: value for name, value in vars(self).items() if name not in ("log", "log_dict")}

        def load_state_dict(self, state):
            vars(self).update(state)

    for path in None, tmp_path / "epoch=0.ckpt":
        both = [Counts(), ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=3, callbacks=both, enable_checkpointing=True)
        trainer.fit(Linear(), DataLoader(torch.ones(2)), ckpt_path=path)
        assert both[0].calls == (6 if per_client else 3)
