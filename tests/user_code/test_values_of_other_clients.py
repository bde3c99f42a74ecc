"""Steps that use a value which another client has left get a warning; harmless forms get none."""

from contextlib import nullcontext

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Line(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.mean, self.kept = torch.nn.Linear(2, 2), MeanMetric(), None

    def training_step(self, x, batch_idx):
        return self.layer(x).square().mean()

    def validation_step(self, x):
        self.log("score", self.layer(x).sum())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def warnings_of(kind, recwarn):
    torch.manual_seed(0)
    trainer = silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=2)
    trainer.fit(kind(), DataLoader(torch.randn(24, 2), 2), DataLoader(torch.randn(4, 2), 2))
    return " ".join(str(each.message) for each in recwarn)


@pytest.mark.parametrize("use", ["reads", "replaces", "overwrites", "ignores"])
def test_validation_that_scores_what_a_step_has_kept(use, recwarn):
    class Keeps(Line):
        def training_step(self, x, batch_idx):
            self.kept = self.layer(x).detach()
            return super().training_step(x, batch_idx)

        def validation_step(self, x):
            if use == "replaces":
                self.kept = self.layer(x)
            elif use == "overwrites":
                self.kept.copy_(self.layer(x))
            self.log("score", 0.0 if use == "ignores" else self.kept.sum())

    assert ("Validation reads 'kept'" in warnings_of(Keeps, recwarn)) == (use == "reads")


class Labelled(torch.Tensor):
    def clone(self):
        copy = super().clone()
        copy.labels = self.labels
        return copy


def test_that_check_does_not_call_a_subclass_that_has_lost_its_attributes(recwarn):
    class Keeps(Line):
        def training_step(self, x, batch_idx):
            self.kept = self.layer(x).detach().as_subclass(Labelled)
            self.kept.labels = ["u", "v"]
            return super().training_step(x, batch_idx)

    assert "Validation reads" not in warnings_of(Keeps, recwarn)


def test_an_attribute_that_holds_the_global_generator_gives_each_client_its_own_numbers(recwarn):
    numbers = []

    class Draws(Line):
        def setup(self, stage):
            self.rng = torch.manual_seed(1)

        def training_step(self, x, batch_idx):
            numbers.append(float(torch.rand((), generator=self.rng)))
            return super().training_step(x, batch_idx)

    assert "rng" not in warnings_of(Draws, recwarn)
    assert len({*numbers}) == len(numbers) == 24


@pytest.mark.parametrize("period", [1, 2])
@pytest.mark.parametrize("in_hook", [False, True])
def test_a_reset_of_a_metric_within_a_round(period, in_hook, recwarn):
    class Resets(Line):
        def training_step(self, x, batch_idx):
            self.mean.update(x)
            if not in_hook and (batch_idx + 1) % period == 0:
                self.mean.reset()
            return super().training_step(x, batch_idx)

        def on_train_batch_end(self, outputs, batch, batch_idx):
            if in_hook and (batch_idx + 1) % period == 0:
                self.mean.reset()

    assert ("resets mean, which all clients update" in warnings_of(Resets, recwarn)) == (period > 1)


def test_a_warning_does_not_print_the_tensors_that_are_keys(recwarn):
    class ByParameter(Line):
        def setup(self, stage):
            self.sums = {weight: torch.zeros(2) for weight in self.layer.parameters()}

        def training_step(self, x, batch_idx):
            self.sums[self.layer.bias] += x[0]
            return super().training_step(x, batch_idx)

        def on_train_epoch_end(self):
            self.log("sum", self.sums[self.layer.bias].sum())

    assert "reads 'sums[<tensor at 0x" in warnings_of(ByParameter, recwarn)


@pytest.mark.parametrize(("sizes", "is_unequal"), [((2, 2), False), ((2, 3), True)])
@pytest.mark.parametrize("indexes", [False, True])
def test_validation_that_reads_a_count_of_steps(sizes, is_unequal, indexes, recwarn):
    class Counts(Line):
        steps = 0

        def training_step(self, x, batch_idx):
            self.steps += 1
            return super().training_step(x, batch_idx)

        def validation_step(self, x):
            self.log("beta", [*range(9)][self.steps] * 0.1 if indexes else self.steps * 0.1)

    data = ClientLoaders([torch.ones(size, 2) for size in sizes], batch_size=1)
    with pytest.raises(TypeError) if indexes and is_unequal else nullcontext():
        silent_trainer(FedAvgStrategy(), max_epochs=1).fit(Counts(), data, DataLoader(torch.ones(1, 2)))
    assert any("Validation reads 'steps'" in str(each.message) for each in recwarn) == is_unequal
