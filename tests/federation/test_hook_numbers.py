"""Numbers that hooks and steps keep do not depend on ranks, sampling or resuming without a warning."""

import warnings

import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from lightning.pytorch import LightningDataModule
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Staged(Classifier):
    def __init__(self, counts):
        super().__init__()
        self.stage, self.counts = 0, counts

    def train_dataloader(self):
        self.stage = (self.stage if self.counts else self.current_epoch) + 1
        return loaders(clients(2))[0]


@pytest.mark.parametrize("counts", [False, True])
def test_a_counter_of_reloads_restarts_with_a_warning(counts, tmp_path, recwarn):
    for epochs, path in ((3, None), (4, tmp_path / "run.ckpt")):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs, reload_dataloaders_every_n_epochs=1)
        trainer.fit(Staged(counts), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "run.ckpt")
    assert any("had changed ['stage']" in str(each.message) for each in recwarn) == counts


class Scaled(Classifier):
    def on_validation_epoch_end(self):
        self.scale = float(self.global_rank + self.global_step)


def warnings_after_a_sanity_check():
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), devices=2, max_epochs=1, num_sanity_val_steps=2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(Scaled(), *loaders(clients(2)))
    return " ".join(str(each.message) for each in caught)


@pytest.mark.integration
def test_a_number_that_differs_between_ranks_warns_after_a_sanity_check():
    assert "'scale' to different values on different ranks" in run_ranks(2, warnings_after_a_sanity_check)[0]


class WithFlag(Classifier):
    def __init__(self):
        super().__init__()
        self.register_buffer("is_first", torch.tensor(1))
        self.register_buffer("constant", torch.tensor(7))

    def training_step(self, batch, batch_idx):
        self.is_first.zero_()
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("seed", range(3))
def test_a_cleared_flag_is_not_taken_from_an_untrained_client(seed, tmp_path):
    for epochs, path in ((1, None), (2, tmp_path / "run.ckpt")):
        trainer = silent_trainer(FedAvgStrategy(num_clients=6, cohort_size=2, seed=seed), max_epochs=epochs)
        trainer.fit(module := WithFlag(), loaders(clients(6))[0], ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "run.ckpt")
        assert (module.is_first, module.constant) == (0, 7)


@pytest.mark.parametrize("writes", [False, True])
def test_a_step_that_writes_to_the_dataset_warns(writes, recwarn):
    class Counting(TensorDataset):
        score = reads = 0

        def __getitem__(self, index):
            self.reads += 1
            return super().__getitem__(index)

    class Data(LightningDataModule):
        def train_dataloader(self):
            self.samples = Counting(*samples(24).tensors)
            return ClientLoaders([DataLoader(self.samples, 4)] * 2)

    class Scoring(Classifier):
        def training_step(self, batch, batch_idx):
            self.trainer.datamodule.samples.score += writes
            return super().training_step(batch, batch_idx)

    silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(Scoring(), Data())
    assert any("datamodule.samples." in str(each.message) for each in recwarn) == writes
