"""What user code learns of an epoch's length and end, with unequal clients and client sampling."""

import warnings
from contextvars import ContextVar

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, PowerOfChoice
from lightning_fed.data import ClientLoaders

LENGTHS = 1, 2, 5  # minibatches of the clients
SEEN = ContextVar("seen")


def loaders():
    return ClientLoaders(
        [DataLoader(TensorDataset(torch.ones(2 * n, FEATURES), torch.ones(2 * n, 1)), 2) for n in LENGTHS]
    )


class Reads(Net):
    def note(self, client, index):
        trainer = self.trainer
        assert len(trainer.train_dataloader) == trainer.num_training_batches
        SEEN.get().append((self.current_epoch, client, index, trainer.num_training_batches, trainer.is_last_batch))

    def training_step(self, batch, batch_idx):
        if self.training:
            self.note(int(self.trainer.strategy.client_id), batch_idx)
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.note(None, None)


def seen_in(module, **options):
    SEEN.set(seen := [])
    silent_trainer(FedAvgStrategy(seed=1, **options), max_epochs=4).fit(module, loaders())
    return seen


@pytest.mark.parametrize(
    "options",
    [{}, {"cohort_size": 1}, {"cohort_size": 1, "rounds_per_epoch": 2}, {"participation": PowerOfChoice(1, 2)}],
)
def test_the_length_is_that_of_the_current_epoch(options):
    seen = seen_in(Reads(), **options)
    for epoch in range(4):
        steps = {index for each, _, index, _, _ in seen if each == epoch} - {None}
        assert {length for each, _, _, length, _ in seen if each == epoch} == {len(steps)}


def test_each_client_learns_of_its_own_last_minibatch():
    last = [(client, index) for epoch, client, index, _, is_last in seen_in(Reads()) if is_last and epoch == 1]
    assert last == [(0, 0), (1, 1), (2, 4), (None, None)]


def test_a_scheduler_that_steps_at_the_last_minibatch_steps_once_per_epoch():
    class Decays(Net):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            self.scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            return optimizer

        def on_train_batch_end(self, *args):
            SEEN.get().append((self.current_epoch, self.trainer.optimizers[0].param_groups[0]["lr"]))
            if self.trainer.is_last_batch:
                self.scheduler.step()

    assert {*seen_in(Decays())} == {(epoch, 0.01 / 2**epoch) for epoch in range(4)}


@pytest.mark.parametrize("is_sized_by_loader", [True, False])
def test_a_schedule_without_an_end_warns_if_it_is_sized_by_the_loader(is_sized_by_loader):
    class Halves(Net):
        def configure_optimizers(self):
            optimizer, steps = super().configure_optimizers(), 4 * len(loaders()) if is_sized_by_loader else 27
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 ** (step / steps))
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    assert len(loaders()) == sum(LENGTHS)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        seen_in(Halves())
    assert any("The length of LambdaLR" in str(each.message) for each in caught) == is_sized_by_loader


def test_plain_lightning_takes_client_loaders_for_a_stream():
    trainer = silent_trainer("auto", max_epochs=1, val_check_interval=100)
    trainer.fit(Net(), loaders())
    assert trainer.global_step == sum(LENGTHS)


@pytest.mark.parametrize("hook", ["training_step", "on_train_batch_end"])
def test_a_layer_that_is_frozen_at_the_last_minibatch_trains_until_the_epoch_ends(hook):
    class Freezes(Net):
        def freeze_in(self, name):
            if name == hook and self.trainer.is_last_batch:
                self.net[0].requires_grad_(False)

        def training_step(self, batch, batch_idx):
            SEEN.get().append((self.current_epoch, self.net[0].weight.requires_grad))
            loss = super().training_step(batch, batch_idx)
            self.freeze_in("training_step")
            return loss

        def on_train_batch_end(self, *args):
            self.freeze_in("on_train_batch_end")

    assert {*seen_in(Freezes())} == {(0, True), (1, False), (2, False), (3, False)}


def test_client_loaders_without_a_length_can_be_listed():
    assert len(list(ClientLoaders([{"first": loader} for loader in loaders().clients]))) == sum(LENGTHS)


def test_a_stop_at_the_last_minibatch_lets_larger_clients_finish():
    class Stops(Net):
        def training_step(self, batch, batch_idx):
            SEEN.get().append(self.current_epoch)
            self.trainer.should_stop |= self.trainer.is_last_batch
            return super().training_step(batch, batch_idx)

    assert seen_in(Stops()) == [0] * sum(LENGTHS)
