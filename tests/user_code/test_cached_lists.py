"""A dictionary's list that all clients create with the same arrays is a cache; other lists gather their outputs."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy

SAMPLES = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))


class Masked(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.by_size, self.nested, self.listed = torch.nn.Linear(4, 1), {}, {}, []
        self.scores = []

    def masks(self, size):
        return [torch.ones(size, 4), torch.full((size, 4), 2.0)]

    def training_step(self, x, batch_idx):
        return sum(self.net(x * mask).square().mean() for mask in self.masks(len(x)))

    def validation_step(self, x, batch_idx):
        self.scores.append(float(self.training_step(x, batch_idx)))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


class InDictionary(Masked):
    def masks(self, size):
        return self.by_size.setdefault(size, super().masks(size))


class InNestedDictionary(Masked):
    def masks(self, size):
        return self.nested.setdefault(4, {}).setdefault(size, super().masks(size))


def fit(module, ckpt_path=None, batch_size=4, **options):
    trainer = silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=2, num_sanity_val_steps=0, **options)
    trainer.fit(module, DataLoader(SAMPLES, batch_size), DataLoader(SAMPLES[:4], 4), ckpt_path=ckpt_path)
    return module


@pytest.mark.integration
@pytest.mark.parametrize("kind", [InDictionary, InNestedDictionary])
def test_validation_finds_one_copy_of_a_cache_also_after_resuming(kind, tmp_path):
    saves = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1)
    expected = fit(Masked()).scores
    assert fit(kind(), callbacks=[saves], enable_checkpointing=True).scores == expected
    for step in (1, 2, 5):
        assert fit(kind(), tmp_path / f"step={step}.ckpt").scores[-1] == expected[-1]


class InList(Masked):
    def masks(self, size):
        if not self.listed:
            self.listed.extend(super().masks(size))
        return self.listed


class OnePerStep(Masked):
    def masks(self, size):
        if self.training and len(self.listed) < 2:
            self.listed.append(0.5 + len(self.listed))
        return self.listed


class OfNumbers(Masked):
    def masks(self, size):
        return self.by_size.setdefault(size, [1.0, 2.0])


@pytest.mark.parametrize("limit_val_batches", [0, 1])
@pytest.mark.parametrize(("kind", "name"), [(InList, "listed"), (OnePerStep, "listed"), (OfNumbers, "by_size.4")])
def test_a_cache_that_shows_all_copies_gets_a_warning(kind, name, limit_val_batches):
    with pytest.warns(UserWarning, match=f"have added the same entries to '{name}' for every client"):
        fit(kind(), limit_val_batches=limit_val_batches)


@pytest.mark.filterwarnings("error:Training steps have added the same")
@pytest.mark.parametrize(("period", "is_constant", "count"), [(1, True, 24), (2, True, 12), (99, False, 6)])
def test_a_history_gets_none(period, is_constant, count):
    class Collecting(Masked):
        def training_step(self, x, batch_idx):
            if self.training and batch_idx % period == 0:
                self.listed.append(len(x) if is_constant else x)
            return super().training_step(x, batch_idx)

    assert len(fit(Collecting()).listed) == count


def test_equal_outputs_of_one_step_are_gathered_beside_different_ones():
    lengths = []

    class Collecting(Masked):
        def training_step(self, x, batch_idx):
            if self.training:
                self.by_size.setdefault("labels", []).extend([0] * len(x))
                self.by_size.setdefault("inputs", []).extend(x)
                self.listed.append(torch.ones(2))
            return super().training_step(x, batch_idx)

        def on_train_epoch_end(self):
            lengths.append([*map(len, (*self.by_size.values(), self.listed))])
            self.by_size.clear()
            self.listed.clear()

    fit(Collecting(), batch_size=16)
    assert lengths == [[48, 48, 3]] * 2


@pytest.mark.parametrize(("period", "count"), [(2, 6), (99, 3)])
def test_equal_outputs_that_only_some_steps_add_are_gathered(period, count):
    lengths = []

    class Collecting(Masked):
        def training_step(self, x, batch_idx):
            if self.training and batch_idx % period == 0:
                self.listed.append(torch.arange(len(x)))
                self.by_size.setdefault("labels", []).extend(range(len(x)))
            return super().training_step(x, batch_idx)

        def on_train_epoch_end(self):
            lengths.append([len(self.listed), len(self.by_size.pop("labels"))])
            self.listed.clear()

    fit(Collecting())
    assert lengths == [[count, 4 * count]] * 2
