"""A step may update, compute and reset a torchmetrics object, also if it is evaluated a second time."""

from contextlib import nullcontext

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MetricCollection
from torchmetrics.classification import BinaryAccuracy, BinaryAUROC, BinaryPrecision
from torchmetrics.functional.classification import binary_accuracy, binary_auroc, binary_precision

import lightning_fed as fed
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.second_pass import untraced, without_metrics

pytestmark = pytest.mark.filterwarnings("error:training_step trains with", "error:The ``compute`` method")

X = torch.randn(32, FEATURES, generator=torch.Generator().manual_seed(0))
METRICS = {
    "counts": (BinaryAccuracy, binary_accuracy),
    "lists": (BinaryAUROC, binary_auroc),
    "collection": (
        lambda: MetricCollection([BinaryAccuracy(), BinaryPrecision()]),
        lambda *inputs: binary_accuracy(*inputs) + binary_precision(*inputs),
    ),
}
FITS = {
    "SAM": lambda: {"strategy": "auto", "callbacks": [SharpnessAware()]},
    "DFedSAM": lambda: {"strategy": fed.DFedSAMStrategy(num_clients=2)},
    "client losses": lambda: {"strategy": fed.FedAvgStrategy(num_clients=4, participation=fed.PowerOfChoice(2, 4))},
}


class Weighted(Net):
    """Its loss is weighted by a score of the minibatch."""

    def __init__(self, name, resets):
        super().__init__()
        self.metric, self.function, self.resets = METRICS[name][0](), METRICS[name][1], resets

    def score(self, *inputs):
        if self.resets is None:
            return self.function(*inputs)
        if self.resets == "first":
            self.metric.reset()
        self.metric.update(*inputs)
        value = self.metric.compute()
        if self.resets == "last":
            self.metric.reset()
        return sum(value.values()) if isinstance(value, dict) else value

    def training_step(self, batch, batch_idx):
        score = self.score(batch[0][:, 0].sigmoid(), torch.arange(len(batch[0])) % 2)
        return super().training_step(batch, batch_idx) * (3 - score)


@pytest.mark.parametrize("resets", ["first", "last"])
@pytest.mark.parametrize("name", METRICS)
@pytest.mark.parametrize("kind", FITS)
def test_a_metric_that_each_step_resets_equals_its_function(kind, name, resets):
    def weights(resets):
        torch.manual_seed(0)
        module = Weighted(name, resets)
        silent_trainer(**FITS[kind](), max_epochs=2).fit(module, DataLoader(TensorDataset(X, X[:, :1]), 4))
        return module.state_dict()

    torch.testing.assert_close(weights(resets), weights(None))


def test_a_reset_in_an_extra_pass_is_undone():
    module, labels = Weighted("counts", "first"), torch.tensor([0, 1])
    module.metric.update(labels, labels)
    with untraced(module):
        assert module.score(1 - labels, labels) == 0
    assert module.metric.compute() == 1 and "reset" not in vars(module.metric)


def test_an_extra_pass_counts_nothing_after_it_has_called_a_metric():
    module, labels = Weighted("counts", "first"), torch.tensor([0, 1])
    module.metric.update(labels, labels)
    with untraced(module):
        assert module.metric(1 - labels, labels) == 0
        module.metric.update(1 - labels, labels)
    assert module.metric.compute() == 1


def test_a_reset_in_a_padded_step_lasts():
    module, labels = Weighted("counts", "first"), torch.tensor([0, 1])
    module.metric.update(labels, labels)
    with without_metrics(module, nullcontext()):
        module.metric.reset()
        module.metric.update(labels, labels)
    assert module.metric.update_count == 0
