"""A partition, its sizes and its held-out samples reach training, or the fit warns."""

import os

import pytest
import torch
from federations import Classifier, FastClassifier, samples, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from ranks import run_ranks
from torch.utils.data import DataLoader, Subset, WeightedRandomSampler

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientDataModule, ClientLoaders, FederatedDataset


def test_the_default_partitioner_replaces_that_of_the_dataset():
    with pytest.warns(UserWarning, match="has a partition, but is split IID"):
        ClientDataModule(FederatedDataset(samples(4), [[0], [1, 2, 3]]), num_clients=2)


def test_a_plain_trainer_does_not_train_on_its_validation_samples():
    data = ClientDataModule(samples(8), num_clients=2, client_eval_split=0.25)
    (trainer := silent_trainer("auto", max_epochs=1)).fit(Classifier(norm=False), data)
    assert sorted([*trainer.train_dataloader.sampler, *trainer.val_dataloaders.dataset.indices]) == [*range(8)]
    assert len(data.train_dataloader().sampler) == 8  # which a federated strategy may get next


def samples_of_rank():
    torch.manual_seed(int(os.environ["RANK"]))
    data = ClientDataModule(samples(40), num_clients=2, client_eval_split=0.25)
    (trainer := silent_trainer("ddp", max_epochs=1, devices=2)).fit(FastClassifier(norm=False), data)
    return [*trainer.train_dataloader.sampler]


@pytest.mark.integration
def test_ranks_of_a_plain_fit_divide_the_training_samples():
    first, second = run_ranks(2, samples_of_rank)
    assert len(first + second) == len({*first, *second}) == 30
    assert first != sorted(first)


class Scheduled(FastClassifier):
    def configure_optimizers(self):
        optimizer, steps = super().configure_optimizers(), self.trainer.estimated_stepping_batches
        return [optimizer], [
            {"scheduler": torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, steps), "interval": "step"}
        ]


@pytest.mark.parametrize("kind", [FastClassifier, Scheduled])
def test_a_plain_fit_resumes_late_in_an_epoch_that_included_held_out_samples(kind, tmp_path):
    def run(split, path=None, **options):
        data = ClientDataModule(samples(8), num_clients=2, client_eval_split=split, batch_size=2)
        (trainer := silent_trainer("auto", max_epochs=2, **options)).fit(kind(norm=False), data, ckpt_path=path)
        return trainer.global_step

    keep = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3, save_top_k=-1)
    expected = run(0.0, callbacks=[keep], enable_checkpointing=True)
    with pytest.warns(UserWarning, match="from a longer epoch"):
        assert run(0.25, tmp_path / "step=3.ckpt") == expected


def test_a_plain_fit_that_resumes_with_larger_batches_leaves_out_held_out_samples(tmp_path):
    keep = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=5, save_top_k=-1)
    for size, path in ((1, None), (2, tmp_path / "step=5.ckpt")):
        data = ClientDataModule(samples(8), num_clients=2, client_eval_split=0.25, batch_size=size)
        trainer = silent_trainer("auto", max_epochs=size, callbacks=[keep], enable_checkpointing=True)
        trainer.fit(FastClassifier(norm=False), data, ckpt_path=path)
    assert len(trainer.train_dataloader.sampler) == 6


def fit(data):
    silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(OfFirstLoader(norm=False), data)


class OfFirstLoader(Classifier):
    def training_step(self, batch, batch_idx):
        return super().training_step(batch["own"] if isinstance(batch, dict) else batch, batch_idx)


def test_a_subset_loses_the_partition():
    with pytest.warns(UserWarning, match="loses its dataset's partition"):
        fit(DataLoader(Subset(FederatedDataset(samples(8), [[0, 1], range(2, 8)]), range(6)), 2))


def test_a_list_of_held_out_samples_beside_unsorted_ids():
    with pytest.warns(UserWarning, match="follows the sorted ids"):
        FederatedDataset(samples(4), {"b": [0], "a": [1]}, [[2], [3]])


@pytest.mark.parametrize("sizes", [None, [2, 6]])
@pytest.mark.parametrize("is_combined", [False, True])
def test_a_common_dataset_hides_the_sizes_of_clients(is_combined, sizes, recwarn):
    common, masks = samples(8), [[1] * 2 + [0] * 6, [0] * 2 + [1] * 6]
    if is_combined:
        own = ClientLoaders([DataLoader(samples(size), 2) for size in (2, 6)], sizes=sizes)
        fit({"own": own, "common": DataLoader(common, 2)})
    else:
        samplers = [WeightedRandomSampler(mask, sum(mask)) for mask in masks]
        fit(ClientLoaders([DataLoader(common, 2, sampler=each) for each in samplers], sizes=sizes))
    assert any("count as equally large" in str(each.message) for each in recwarn) == (sizes is None)


@pytest.mark.parametrize("is_own", [False, True])
def test_joined_datasets_lose_their_batched_reads(is_own, recwarn):
    class Batched(Subset):
        def __getitems__(self, indices):
            return [self[index] for index in indices]

    fit(ClientLoaders([(Batched if is_own else Subset)(samples(4), range(4))] * 2, batch_size=2))
    assert any("without their __getitems__" in str(each.message) for each in recwarn) == is_own
