"""``clients_per_step="heuristic"`` is reproducible, and accepts whatever sequential training accepts."""

import pytest
import torch
from lightning.pytorch import Trainer, seed_everything
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET
from lightning_fed import FedAvgStrategy
from lightning_fed.features.vectorized import clients_per_step
from lightning_fed.features.vectorized.step import VectorizedStep
from lightning_fed.modules import ImageClassifier
from lightning_fed.privacy import SampleLevelPrivacy


def fit(setting, module=ImageClassifier, strategy=FedAvgStrategy, epochs=2, ckpt_path=None, **options):
    seed_everything(0, verbose=False)
    data = DataLoader(TensorDataset(torch.randn(16, 1, 8, 8), torch.randint(10, (16,))), 2, shuffle=True)
    strategy = strategy(num_clients=4, clients_per_step=setting, **options)
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=epochs, limit_val_batches=0, **QUIET)
    trainer.fit(module("mlp"), data, ckpt_path=ckpt_path)
    return trainer


def assert_same_weights(*trainers, atol=0.0):
    torch.testing.assert_close(*(each.lightning_module.state_dict() for each in trainers), rtol=0, atol=atol)


@pytest.fixture
def sizes(monkeypatch):
    """The sizes of the groups that were tried."""
    seen, run = set(), VectorizedStep.run

    def recording(self, joint, numbers, *args, **kwargs):
        seen.add(len(numbers))
        return run(self, joint, numbers, *args, **kwargs)

    monkeypatch.setattr(VectorizedStep, "run", recording)
    monkeypatch.setattr(clients_per_step.ClientsPerStep, "_now", lambda self: pytest.fail("measured time"))
    return seen


@pytest.mark.parametrize(("earlier", "atol"), [("heuristic", 0.0), (1, 1e-6)])
def test_resuming(sizes, tmp_path, earlier, atol):
    fit(earlier, epochs=1).save_checkpoint(tmp_path / "it.ckpt")
    assert_same_weights(fit("heuristic", ckpt_path=tmp_path / "it.ckpt"), fit("heuristic"), atol=atol)
    assert sizes == {4}


@pytest.mark.parametrize(("limit", "expected"), [("HEURISTIC_ELEMENTS", {2}), ("SMALL_MODEL", set())])
def test_large_steps_get_smaller_groups(sizes, monkeypatch, limit, expected):
    monkeypatch.setattr(clients_per_step, limit, 300)
    fit("heuristic")
    assert sizes == expected


class ScalesInHook(ImageClassifier):
    def on_train_batch_start(self, batch, batch_idx):
        self.trainer.scale = batch[0].std()

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) * self.trainer.scale


class BranchesLater(ImageClassifier):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return 2 * loss if self.current_epoch and loss > 2.3 else loss


class OwnStrategy(FedAvgStrategy):
    pass


@pytest.mark.parametrize(
    "options",
    [
        {"module": ScalesInHook},
        {"strategy": OwnStrategy},
        {"per_client": {0: {"lr_scale": 0.5}}},
        {"sample_privacy": SampleLevelPrivacy(clip=1.0, delta=1e-5, noise_multiplier=1.0, secret_seed=0)},
    ],
    ids=lambda options: next(iter(options)),
)
def test_other_programs_train_sequentially(sizes, options):
    assert_same_weights(fit("heuristic", **options), fit(1, **options))
    assert not sizes


def test_it_falls_back_in_a_later_round(sizes):
    assert_same_weights(fit("heuristic", BranchesLater), fit(1, BranchesLater), atol=1e-6)
    assert sizes == {4}
