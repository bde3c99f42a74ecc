"""A layer that caches a table together with its length, as rotary embeddings and contrastive losses do."""

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.filterwarnings("error:An evaluation step changes")


class Positions(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.kind, self.length, self.tables = kind, 0, {}
        if kind == "allocated":
            self.register_buffer("table", torch.zeros(32, 1), persistent=False)

    def forward(self, length):
        if self.kind == "none" or (length != self.length if self.kind == "exact" else length > self.length):
            self.length, table = length, torch.arange(length)[:, None].cos()
            if self.kind == "buffer":
                self.register_buffer("table", table, persistent=False)
            elif self.kind == "allocated":
                self.table[:length] = table
            else:
                self.tables["cpu"] = table
        table = self.table if self.kind in ("buffer", "allocated") else self.tables["cpu"]
        return table if self.kind == "exact" else table[:length]


class Sequences(LightningModule):
    def __init__(self, kind):
        super().__init__()
        self.positions, self.net = Positions(kind), nn.Linear(2, 1)

    def forward(self, batch):
        return self.net(batch * self.positions(batch.shape[1])).square().mean()

    def training_step(self, batch, batch_idx):
        return self(batch)

    def validation_step(self, batch, batch_idx):
        self.log("loss", self(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(kind, strategy=FedAvgStrategy, devices=1, resume=None, save=None):
    """The validation loss, and the trained module's on a longer sequence. The clients' mean length is 8."""
    torch.manual_seed(0)
    module, data = Sequences(kind), ClientLoaders([DataLoader(torch.randn(4, n, 2), 2) for n in (4, 8, 8, 12)])
    trainer = silent_trainer(strategy(), devices, max_epochs=2, num_sanity_val_steps=0)
    trainer.fit(module, data, DataLoader(torch.ones(2, 8, 2), 1), ckpt_path=resume)
    if save:
        trainer.save_checkpoint(save)
    return float(trainer.callback_metrics.get("loss", 0)), module(torch.ones(1, 16, 2)).item()


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
@pytest.mark.parametrize("kind", ["grows", "exact", "buffer", "allocated"])
def test_the_length_comes_with_its_table(kind, strategy):
    assert fit(kind, strategy) == fit("none", strategy)


def test_it_does_in_a_resumed_fit_without_steps(tmp_path):
    _, expected = fit("grows", save=tmp_path / "a.ckpt")
    assert fit("grows", resume=tmp_path / "a.ckpt")[1] == expected


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["grows", "allocated"])
def test_it_does_on_two_ranks(kind):
    assert run_ranks(2, fit, kind, FedAvgStrategy, 2) == [pytest.approx(fit("none"))] * 2


@pytest.mark.parametrize(("steps", "has_sum"), [(2, False), (1, False), (1, True)])
@pytest.mark.parametrize("collects", [False, True])
def test_a_count_that_equals_a_dimension_is_still_a_total(steps, has_sum, collects):
    class Counts(Sequences):
        seen, total, last = 0, 0.0, torch.zeros(0, 6, 2)

        def training_step(self, batch, batch_idx):
            self.seen, self.last = self.seen + len(batch), torch.cat([self.last, batch]) if collects else batch
            if has_sum:
                self.total += batch.sum().item()
            return self(batch)

    module, data = Counts("none"), [DataLoader(torch.randn(3 * steps, 6, 2), 3) for _ in range(2)]
    module.seen = 0
    silent_trainer(FedAvgStrategy(), max_epochs=1).fit(module, ClientLoaders(data))
    assert module.seen == 2 * 3 * steps


def collect(kind, devices=1):
    """The count after a fit in which each of two clients keeps its first minibatch of two."""
    kept = {
        "samples": lambda batch: batch,
        "one-hot labels": lambda batch: nn.functional.one_hot(batch[:, 0, 0].long(), 4),
        "array": lambda batch: batch.numpy(),
        "complex": lambda batch: batch.to(torch.complex64),
    }[kind]

    class Collects(Sequences):
        def training_step(self, batch, batch_idx):
            if batch_idx % 2 == 0:
                self.seen += len(batch)
                self.kept = (np.concatenate if kind == "array" else torch.cat)([self.kept, kept(batch)])
            return self(batch)

    module, samples = Collects("none"), torch.zeros(2, 6, 5, 2)
    samples[0, 2], samples[1, 2] = 1, 2  # only their third samples differ
    module.seen, module.kept = 0, kept(samples[0][:0])
    data = ClientLoaders([DataLoader(each, 3) for each in samples])
    silent_trainer(FedAvgStrategy(), devices, max_epochs=1).fit(module, data)
    return module.seen


@pytest.mark.parametrize("kind", ["samples", "one-hot labels", "array", "complex"])
def test_so_is_the_count_of_samples_that_only_some_steps_collect(kind):
    assert collect(kind) == 6


@pytest.mark.integration
def test_so_it_is_with_one_client_per_rank():
    assert run_ranks(2, collect, "samples", 2) == [6, 6]
