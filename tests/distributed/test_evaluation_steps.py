"""Evaluation steps on two ranks that have unequal shares of the samples."""

import warnings

import pytest
import torch
import torch.distributed as dist
from federations import silent_trainer
from module_zoo import FEATURES, Net
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import CatMetric

from lightning_fed import FedAvgStrategy, GossipStrategy
from lightning_fed.data import FederatedDataset

pytestmark = pytest.mark.integration


class GathersIntoList(Net):
    """As contrastive losses do. The step takes no ``batch_idx``."""

    seen = ()

    def validation_step(self, batch):
        self.seen += tuple(self.gather(batch).tolist())

    def gather(self, batch):
        dist.all_gather(parts := [torch.empty_like(batch) for _ in range(2)], batch)
        return torch.cat(parts)


class GathersIntoTensor(GathersIntoList):
    def gather(self, batch):
        dist.all_gather_into_tensor(joined := batch.new_empty(2 * len(batch)), batch)
        return joined


class LogsAfterBatches(GathersIntoList):
    def on_validation_batch_end(self, outputs, batch, batch_idx):
        self.log("of batches", batch.float().mean())


def validate(kind, number):
    trainer, module = silent_trainer(FedAvgStrategy(num_clients=2, timeout=20), 2), kind()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            module.seen = ()
            trainer.validate(module, DataLoader(torch.arange(number), 2), verbose=False)
    return sorted(module.seen), " ".join(str(each.message) for each in caught)


@pytest.mark.parametrize("kind", [GathersIntoList, GathersIntoTensor])
def test_last_minibatches_of_different_sizes_are_gathered_whole(kind):
    for seen, heard in run_ranks(2, validate, kind, 7):
        assert seen == [*range(7)] and "tensors of different lengths" in heard


def test_a_step_without_batch_idx_gets_an_answer_if_the_other_rank_has_no_minibatch():
    (first, heard), (second, _) = run_ranks(2, validate, GathersIntoList, 5)
    assert (first, second) == ([0, 1, 2, 3, 4, 4], [0, 1, 2, 3]) and "has no such minibatch" in heard


def test_a_batch_hook_that_logs_a_value_of_its_rank_gets_a_warning():
    (_, heard), _ = run_ranks(2, validate, LogsAfterBatches, 8)
    assert "on_validation_batch_end logs 'of batches', which differs between ranks" in heard


class Collects(Net):
    def __init__(self):
        super().__init__()
        self.values = CatMetric()

    def validation_step(self, batch):
        self.values.update(batch)
        self.log("mean", batch.mean())

    def on_validation_epoch_end(self):
        self.seen = sorted(self.values.compute().tolist())
        self.values.reset()


def fit():
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, evaluate="both", timeout=20), 2, max_epochs=2)
    data = TensorDataset(torch.randn(8, FEATURES), torch.randn(8, 1))
    trainer.fit(module := Collects(), DataLoader(data, 2), DataLoader(torch.arange(7.0), 2))
    return module.seen, trainer.callback_metrics["mean"].item()


def test_ranks_take_turns_on_a_step_without_batch_idx():
    assert run_ranks(2, fit) == [([*range(7)], 3)] * 2


class Normalizes(Net):
    def __init__(self):
        super().__init__()
        self.net.insert(0, torch.nn.BatchNorm1d(FEATURES))

    def validation_step(self, batch):
        pass


def warnings_of_early_validation():
    data = TensorDataset(torch.arange(40.0 * FEATURES).view(40, FEATURES), torch.zeros(40, 1))
    trainer = silent_trainer(GossipStrategy(num_clients=2, timeout=20), 2, max_epochs=1, val_check_interval=2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(
            Normalizes(), DataLoader(FederatedDataset(data, [range(24), range(24, 40)]), 8), DataLoader(data, 8)
        )
    return " ".join(str(each.message) for each in caught)


def test_a_validation_within_the_first_round_does_not_hide_that_a_client_has_changed_its_buffers():
    assert "Only the first rank's clients" not in run_ranks(2, warnings_of_early_validation)[0]
