"""The work that evaluation skips for speed makes no difference to a module."""

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset
from torchmetrics import MeanMetric

from benchmarks.quiet import QUIET
from lightning_fed import FedPerStrategy
from lightning_fed.data import ClientLoaders, FederatedDataset

DATA, SHARDS = TensorDataset(torch.arange(8.0).view(8, 1)), [[0, 3, 5], [1, 2], [4, 6, 7]]


class ReadsModel(MeanMetric):
    def compute(self):
        return self.read().detach().clone()


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.body, self.head, self.metric, self.seen = nn.Linear(1, 2), nn.Linear(2, 1), ReadsModel(), []
        self.metric.read = lambda: self.head.bias

    def training_step(self, batch):
        return self.head(self.body(batch[0])).square().mean()

    def validation_step(self, batch):
        self.seen.append((batch[0].tolist(), torch.rand(()).item()))
        self.metric.update(0.0)
        self.log_dict({"in_step": self.head.bias.sum(), "in_compute": self.metric})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class Negated(FederatedDataset):
    def __getitems__(self, indices):
        return [(-self.dataset[index][0],) for index in indices]


def fit(validation):
    seed_everything(0, verbose=False)
    trainer = Trainer(strategy=FedPerStrategy(num_clients=3), accelerator="cpu", devices=1, max_epochs=1, **QUIET)
    trainer.fit(Regression(), DataLoader(FederatedDataset(DATA, SHARDS), 2), validation)
    return trainer


@pytest.mark.parametrize("kind", [FederatedDataset, Negated])
def test_a_partition_gives_the_batches_and_random_numbers_of_separate_loaders(kind):
    data = kind(DATA, SHARDS)
    expected = fit(ClientLoaders([DataLoader(Subset(data, shard), 2) for shard in SHARDS])).lightning_module.seen
    assert expected and fit(DataLoader(data, 2)).lightning_module.seen == expected


def test_a_custom_metric_is_computed_with_its_clients_model():
    results = fit(DataLoader(FederatedDataset(DATA, SHARDS), 2)).strategy.fit.client_metrics
    assert len({*results["in_step"].values()}) == 3
    assert results["in_compute"] == pytest.approx(results["in_step"])


def seen_in(trainer):
    return {row[0] for batch, _ in trainer.lightning_module.seen for row in batch}


def test_a_partition_is_evaluated_on_the_subset_of_its_sampler():
    data = FederatedDataset(DATA, SHARDS)
    assert seen_in(fit(DataLoader(data, 2, sampler=SubsetRandomSampler(torch.tensor([7, 3]))))) == {3, 7}
    with pytest.warns(UserWarning, match="ignores the loader's own sampling"):
        fit(DataLoader(data, 2, sampler=[7, 3]))


def test_held_out_tensors_are_read_from_the_eval_dataset():
    data = FederatedDataset(DATA, [[0], [1]], [[2], [3]], eval_dataset=TensorDataset(-DATA.tensors[0]))
    trainer = Trainer(strategy=FedPerStrategy(num_clients=2), accelerator="cpu", devices=1, max_epochs=1, **QUIET)
    trainer.fit(Regression(), DataLoader(data, 2), DataLoader(Subset(data, [2, 3]), 2))
    assert seen_in(trainer) == {-2, -3}
