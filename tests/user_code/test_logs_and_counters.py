"""Logs, counters and attributes as research code has them."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import LambdaCallback
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders


def test_a_step_and_an_epoch_hook_may_log_the_same_name():
    class LogsTwice(Net):
        def validation_step(self, batch, batch_idx):
            self.log("score", 3.0, prog_bar=True)

        def on_validation_epoch_end(self):
            self.log("score", self.trainer.callback_metrics["score"] + self.current_epoch)

    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2)
    trainer.fit(LogsTwice(), ones(8), ones(4))
    assert trainer.callback_metrics["score"] == 4


def test_sam_accepts_a_tuple_without_a_length():
    class Irrep(tuple):
        def __len__(self):
            raise NotImplementedError

    module, trainer = Net(), silent_trainer(DFedSAMStrategy(num_clients=3), max_epochs=1)
    module.irrep = Irrep((1, -1))
    trainer.fit(module, ones(12))
    assert trainer.global_step == 2


class CountsSteps(Net):
    count = 0

    def training_step(self, batch, batch_idx):
        self.count += 1
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("counts", [True, False])
def test_an_evaluation_step_that_changes_a_clients_state_gets_a_warning(counts):
    class Validates(CountsSteps):
        def validation_step(self, batch, batch_idx):
            self.count += counts

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(Validates(), ones(8), ones(4))
    assert any("An evaluation step changes 'count'" in str(each.message) for each in caught) == counts


@pytest.mark.parametrize("update", ["assigns", "in place", None])
def test_so_does_a_flag_of_a_pending_update_that_validation_applies_to_a_buffer(update):
    class Centers(Net):
        def __init__(self):
            super().__init__()
            self.is_pending = False
            self.register_buffer("center", torch.zeros(1))

        def validation_step(self, batch, batch_idx):
            if self.is_pending and update == "assigns":
                self.center = self.center + 1
            elif self.is_pending and update:
                self.center += 1
            self.is_pending = False

        def training_step(self, batch, batch_idx):
            self.is_pending = True
            return super().training_step(batch, batch_idx)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(Centers(), ones(8), ones(4))
    assert any("An evaluation step changes 'is_pending'" in str(each.message) for each in caught) == bool(update)


def test_a_counter_in_the_extra_state_resumes_as_an_integer(tmp_path):
    class Saves(CountsSteps):
        def __init__(self):
            super().__init__()
            self.count = 0

        def get_extra_state(self):
            return self.count

        def set_extra_state(self, count):
            self.count = count

    path, counts = tmp_path / "first.ckpt", []
    save = LambdaCallback(on_train_epoch_end=lambda trainer, _: trainer.current_epoch or trainer.save_checkpoint(path))
    for checkpoint in (None, path):
        trainer = silent_trainer(FedAvgStrategy(seed=1), callbacks=[save])
        trainer.fit(module := Saves(), ClientLoaders([ones(8), ones(2)]), ckpt_path=checkpoint)
        counts.append(repr(module.count))
    assert counts == ["15", "15"]


def test_integer_buffers_with_equal_totals_get_the_warning():
    class CountsByClient(Net):
        def __init__(self):
            super().__init__()
            self.register_buffer("counts", torch.zeros(2, dtype=torch.long))
            self.register_buffer("means", torch.zeros(2))

        def training_step(self, batch, batch_idx):
            self.counts[int(self.trainer.strategy.client_id)] += 1
            return super().training_step(batch, batch_idx)

    with pytest.warns(UserWarning, match="Clients differ in the integer buffer 'counts'"):
        silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(CountsByClient(), ones(8))


def ones(samples):
    return DataLoader(TensorDataset(torch.ones(samples, FEATURES), torch.ones(samples, 1)), 2)
