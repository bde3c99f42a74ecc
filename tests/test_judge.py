"""A judge validates models as a Trainer does, whatever module and data it is given."""

from __future__ import annotations

from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from small_denoisers import batches, unet_config
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, TensorDataset, random_split

from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.merging import Judge, average, greedy_soup, learned_soup
from lightning_fed.merging.soups import loss_of_weights
from lightning_fed.modules.diffusion import DiffusionTraining, FDistill
from lightning_fed.second_pass import training_loss


def points(count: int, seed: int) -> TensorDataset:
    """Two classes, a line between them."""
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] > x[:, 1]).long())


class Sorts(pl.LightningModule):
    """A classifier with BatchNorm, of which one layer is never used."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
        self.idle = nn.BatchNorm1d(3)

    def unpack(self, batch: Any) -> tuple[Tensor, Tensor]:
        return batch[0], batch[1]

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = self.unpack(batch)
        return nn.functional.cross_entropy(self.net(x), y)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        x, y = self.unpack(batch)
        self.log("val/acc", (self.net(x).argmax(dim=1) == y).float().mean(), batch_size=len(y))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Points(pl.LightningDataModule):
    """The points as they are."""

    def samples(self, count: int, seed: int) -> Dataset[Any]:
        return points(count, seed)

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.samples(128, 1), 32, shuffle=True)

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.samples(64, 2), 32)


class Standardised(Points):
    """Raw numbers, which become the points on their way to the module."""

    def samples(self, count: int, seed: int) -> Dataset[Any]:
        x, y = points(count, seed).tensors
        return TensorDataset(20 * x + 50, y)

    def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
        return (batch[0] - 50) / 20, batch[1]


class ByName(Points):
    """Batches are dictionaries."""

    def samples(self, count: int, seed: int) -> Dataset[Any]:
        return [{"x": x, "y": y} for x, y in points(count, seed)]  # type: ignore[return-value]


class SortsByName(Sorts):
    def unpack(self, batch: Any) -> tuple[Tensor, Tensor]:
        return batch["x"], batch["y"]


class MadeLate(Sorts):
    """Has its layers from ``configure_model``."""

    def __init__(self) -> None:
        super().__init__()
        self.net: Any = None

    def configure_model(self) -> None:
        self.net = self.net or Sorts().net


class WithoutBackbone(Sorts):
    """Keeps the first layer, which is frozen, out of its checkpoints."""

    def __init__(self) -> None:
        super().__init__()
        self.strict_loading = False
        self.net[0].requires_grad_(False)

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        return {name: value for name, value in super().state_dict(*args, **kwargs).items() if "net.0" not in name}


class Splits(Points):
    """Splits anew in each ``setup``, which asks the Trainer."""

    def setup(self, stage: str) -> None:
        assert self.trainer is not None and self.trainer.world_size == 1
        self.parts = random_split(points(192, 1), [128, 64])

    def samples(self, count: int, seed: int) -> Dataset[Any]:
        return self.parts[seed - 1]


def trained(kind: type[Sorts], data: pl.LightningDataModule, seed: int) -> dict[str, Tensor]:
    module = kind()
    torch.manual_seed(seed)
    silent_trainer("auto", max_epochs=3).fit(module, datamodule=data)
    return {name: value.clone() for name, value in module.state_dict().items()}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Sorts, Standardised),
        (SortsByName, ByName),
        (MadeLate, Points),
        (WithoutBackbone, Points),
        (Sorts, Splits),
    ],
)
def test_soups_of_any_module_and_data(kind: type[Sorts], data: type[Points]) -> None:
    models = [trained(kind, data(), seed) for seed in range(2)]
    judge = Judge(kind(), data())
    scores = [*map(judge, models)]
    assert scores == [*map(judge, models)] and min(scores) > 0.7
    assert judge(average(models, greedy_soup(models, judge))) >= max(scores)
    assert judge(average(models, learned_soup(models, judge))) > 0.7
    idle = judge.module.get_submodule("idle")
    assert torch.equal(idle.running_var, torch.ones(3)) and idle.momentum == 0.1  # type: ignore[arg-type]


def test_a_module_that_a_judge_cannot_ask_is_refused() -> None:
    teacher = DiffusionTraining(unet_config(), parametrisation="consistency")
    data = pl.LightningDataModule.from_datasets(batches().dataset, batches().dataset)
    with pytest.raises(ValueError, match="FDistill has no validation_step"):
        Judge(FDistill(teacher), data)
    judge = Judge(DiffusionTraining(unet_config()), data, "val/loss", "min")
    judge.module.automatic_optimization = False
    with pytest.raises(ValueError, match="uses manual optimization, and its training_step returns no loss: pass loss="):
        learned_soup([judge.module.state_dict()], judge)


def test_an_average_that_has_not_begun_is_what_was_trained(tmp_path: Any) -> None:
    """A federation keeps no average of weights, but its module has a place for one."""
    models = []
    for strategy in ("auto", FedAvgStrategy(num_clients=2)):
        torch.manual_seed(0)
        module = DiffusionTraining(unet_config(), ema_decay=0.5, lr=3e-3)
        trainer = silent_trainer(strategy, max_epochs=1)
        trainer.fit(module, batches())
        trainer.save_checkpoint(tmp_path / f"{len(models)}.ckpt")
        models.append(module)
    soups = [average([tmp_path / f"{i}.ckpt" for i in order]) for order in ([0, 1], [1, 0])]
    for name, value in soups[0].items():
        if name == "average.n_averaged":
            assert min(value, soups[1][name]) > 0
            continue
        torch.testing.assert_close(value, soups[1][name])
    place = "network.conv_in.weight"
    mean = (models[0].generator.get_parameter(place) + models[1].denoiser.get_parameter(place)) / 2
    torch.testing.assert_close(soups[0][f"average.module.{place}"], mean)


def test_weights_of_different_meaning_are_not_merged(tmp_path: Any) -> None:
    for parametrisation in ("edm", "flow"):
        torch.manual_seed(0)
        module = DiffusionTraining(unet_config(), parametrisation=parametrisation)  # type: ignore[arg-type]
        trainer = silent_trainer("auto", max_steps=1)
        trainer.fit(module, batches())
        trainer.save_checkpoint(tmp_path / f"{parametrisation}.ckpt")
    with pytest.raises(ValueError, match="parametrisation='edm' and with 'flow'"):
        average([tmp_path / "edm.ckpt", tmp_path / "flow.ckpt"])
    judge = Judge(module, DigitsDataModule(1, pixels="symmetric"), "val/loss", "min")
    with pytest.raises(ValueError, match="network has parametrisation='edm', but this network has 'flow'"):
        greedy_soup([tmp_path / "edm.ckpt"] * 2, judge)


def test_a_judge_keeps_frozen_statistics():
    module = Sorts()
    module.net[1].eval()
    Judge(module, Points()).measure(Sorts().state_dict())
    assert torch.equal(module.net[1].running_var, torch.ones(16))


@pytest.mark.parametrize("steps", [0, 3])
def test_a_judge_recomputes_pretrained_statistics_only_if_training_has_updated_them(steps):
    module, trained, x = Sorts(), Sorts(), points(8, 0).tensors[0] + 9
    for each in (module, trained, *[trained] * steps):
        each.net(x)
    module.net.eval()
    Judge(module, Points()).measure(trained.state_dict())
    assert torch.equal(module.net[1].running_mean, trained.net[1].running_mean) == (not steps)


def test_the_slopes_of_a_soup_include_statistics_and_weight_a_short_batch_less():
    class Uneven(Points):
        def val_dataloader(self):
            return DataLoader(self.samples(64, 2), 63)

    models, w, found = [Sorts().state_dict() for _ in range(2)], np.array([0.5, 0.5]), []
    models[1]["net.1.running_mean"] += 1
    for data in (Points(), Uneven()):
        with loss_of_weights(models, Judge(Sorts(), data), training_loss) as f:
            assert f(w)[1] == pytest.approx([(f(w + e)[0] - f(w - e)[0]) / 2e-3 for e in np.eye(2) / 1e3], abs=2e-3)
            found.append(f(w)[0])
    assert found[1] == pytest.approx(found[0])


def test_a_learned_soup_differentiates_a_reentrant_checkpoint():
    models, module = [trained(Sorts, Points(), seed) for seed in range(2)], Sorts()
    forward = module.net[-1].forward
    module.net[-1].forward = lambda x: checkpoint(forward, x, use_reentrant=True)
    found, expected = (learned_soup(models, Judge(each, Points())) for each in (module, Sorts()))
    assert found == pytest.approx(expected)
