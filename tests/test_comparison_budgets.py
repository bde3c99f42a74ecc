"""A run of a comparison spends exactly its budget, and is validated when it has."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, FedBuffStrategy, GossipStrategy, VirtualClock
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.comparison import budget as budgets
from lightning_fed.comparison.comparison import warn_of_schedules
from lightning_fed.comparison.earlier_runs import history_with_rounds, missed_budget
from lightning_fed.comparison.record import Record
from lightning_fed.comparison.results import History
from lightning_fed.comparison.runs import DONE, Run
from lightning_fed.data import FederatedDataset

X = torch.randn(24, 2, generator=torch.Generator().manual_seed(0))
SAMPLES = TensorDataset(X, X.sum(1, keepdim=True))
# With minibatches of 2, the clients take 2 and 10 steps per round. A round of FedAvg sends 4 models of 12 bytes.
UNEQUAL = FederatedDataset(SAMPLES, [np.arange(4), np.arange(4, 24)])


class Regression(LightningModule):
    def __init__(self, lr: float = 0.05, cosine: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.lr, self.cosine = torch.nn.Linear(2, 1), lr, cosine

    def loss(self, batch: Any) -> torch.Tensor:
        return (self.linear(batch[0]) - batch[1]).square().mean()

    def training_step(self, batch: Any) -> torch.Tensor:
        self.log("train/epoch", float(self.current_epoch + 1), on_step=False, on_epoch=True)
        return self.loss(batch)

    def validation_step(self, batch: Any) -> None:
        self.log_dict({"val/loss": self.loss(batch), "steps": -1.0}, sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.lr)
        if not self.cosine:
            return optimizer
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]


def fit(folder: Path, strategy: Any, limits: dict[str, float], module: Any = None, **settings: Any) -> History:
    module, record = module or Regression(), Record(str(folder), **limits)
    callbacks = [*settings.pop("callbacks", []), record]
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    settings = {"max_epochs": 1, "devices": 1, "accelerator": "cpu", "num_sanity_val_steps": 0, **quiet, **settings}
    data = DataLoader(SAMPLES if strategy == "auto" else UNEQUAL, batch_size=2)
    Trainer(strategy=strategy, callbacks=callbacks, **settings).fit(module, data, DataLoader(SAMPLES, batch_size=24))
    history = History.of_rows([{name: str(value) for name, value in row.items()} for row in record.rows])
    assert history.end("val/loss") == pytest.approx(module.loss(SAMPLES.tensors).item())  # of the final model
    return history


def spent(history: History) -> tuple[float, ...]:
    return tuple(map(history.end, ("rounds", "steps", "gradients", "bytes")))


@pytest.mark.parametrize(
    "settings",
    [{}, {"max_steps": 3}, {"max_epochs": 99, "min_epochs": 50}, {"check_val_every_n_epoch": 7}, {"min_steps": 99}],
)
def test_local_steps_are_the_mean_over_clients_whatever_the_trainer_says(settings: Any, tmp_path: Path) -> None:
    assert spent(fit(tmp_path, FedAvgStrategy(num_clients=2), {"max_local_steps": 15}, **settings)) == (3, 15, 15, 144)


@pytest.mark.parametrize(
    ("kind", "arguments", "limits", "expected"),
    [
        (FedAvgStrategy, {"local_steps": 2, "cohort_size": 1}, {"max_local_steps": 4}, (4, 4, 4, 96)),
        (FedAvgStrategy, {"rounds_per_epoch": 2}, {"max_rounds": 3}, (3, 18, 18, 144)),
        (FedAvgStrategy, {"rounds_per_epoch": 5}, {"max_bytes": 90}, (2, 12, 12, 96)),
        (FedAvgStrategy, {}, {"max_bytes": 1e9, "max_rounds": 2}, (2, 12, 12, 96)),
        (GossipStrategy, {"local_steps": 1, "rounds_per_epoch": "pass"}, {"max_rounds": 13}, (13, 13, 13, 312)),
        (DFedSAMStrategy, {"local_steps": 2}, {"max_local_steps": 4}, (2, 4, 8, 48)),
        (DFedSAMStrategy, {"local_steps": 2, "clients_per_step": 2}, {"max_local_steps": 4}, (2, 4, 8, 48)),
    ],
)
def test_a_budget_counts_what_was_spent(kind: Any, arguments: Any, limits: Any, expected: Any, tmp_path: Path) -> None:
    assert spent(fit(tmp_path, kind(num_clients=2, **arguments), limits)) == expected


def test_a_budget_of_virtual_seconds_ends_with_the_first_round_that_reaches_it(tmp_path: Path) -> None:
    strategy = FedBuffStrategy(num_clients=2, buffer_size=1, local_steps=2, clock=VirtualClock(1.0))
    seconds = fit(tmp_path, strategy, {"max_virtual_seconds": 5}).columns["virtual_seconds"]
    assert seconds[-2] < 5 <= seconds[-1]


def test_the_centralized_baseline_counts_steps_and_gradients(tmp_path: Path) -> None:
    assert spent(fit(tmp_path, "auto", {"max_local_steps": 7}, accumulate_grad_batches=2)) == (2, 7, 14, 0)
    assert spent(fit(tmp_path, "auto", {"max_rounds": 2}, callbacks=[SharpnessAware()])) == (2, 24, 48, 0)
    assert spent(fit(tmp_path, "auto", {"max_bytes": 1}, max_epochs=2)) == (2, 24, 24, 0)


def fit_on_ranks(folder: Path) -> tuple[float, ...]:
    return spent(fit(folder, FedAvgStrategy(num_clients=2), {"max_local_steps": 15}, devices=2))


@pytest.mark.integration
def test_ranks_count_the_steps_of_all_clients(tmp_path: Path) -> None:
    assert run_ranks(2, fit_on_ranks, tmp_path) == [(3, 15, 15, 144)] * 2


def test_without_a_budget_the_last_epoch_is_validated_and_has_its_own_metrics(tmp_path: Path) -> None:
    columns = fit(tmp_path, FedAvgStrategy(num_clients=2), {}, max_epochs=3, check_val_every_n_epoch=2).columns
    assert columns["epoch"].tolist() == columns["train/epoch"].tolist() == [2, 3]
    assert (columns["steps"].tolist(), columns["logged/steps"].tolist()) == ([12, 18], [-1, -1])


class Scheduled(Regression):
    def configure_optimizers(self) -> Any:
        optimizer, trainer = torch.optim.SGD(self.parameters(), self.lr), self.trainer
        self.lengths = trainer.max_epochs, trainer.estimated_stepping_batches
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.lengths[1])
        return [optimizer], [{"scheduler": self.schedule, "interval": "step"}]

    def on_train_end(self) -> None:
        self.taken = self.trainer.current_epoch, self.trainer.global_step


@pytest.mark.parametrize(
    ("strategy", "limits"),
    [
        (lambda: FedAvgStrategy(num_clients=2), {"max_local_steps": 15}),
        (lambda: FedAvgStrategy(num_clients=2, cohort_size=1), {"max_local_steps": 61}),
        (lambda: FedAvgStrategy(num_clients=2), {"max_local_steps": 99, "max_rounds": 3}),
        (lambda: GossipStrategy(num_clients=2, local_steps=1, rounds_per_epoch="pass"), {"max_rounds": 25}),
        (lambda: FedBuffStrategy(num_clients=2, buffer_size=1, clock=VirtualClock()), {"max_local_steps": 15}),
        (lambda: "auto", {"max_local_steps": 30}),
    ],
    ids=["unequal clients", "sampled", "rounds first", "rounds per epoch", "asynchronous", "centralized"],
)
def test_a_schedule_ends_with_the_budget(tmp_path: Path, strategy: Any, limits: dict[str, float]) -> None:
    fit(tmp_path, strategy(), limits, module := Scheduled())
    assert module.lengths == module.taken
    assert module.schedule.get_last_lr() == pytest.approx([0], abs=1e-12)


def test_a_run_that_cannot_spend_its_budget_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="CosineAnnealingLR ends after 2 epochs, before budget"):
        fit(tmp_path, FedAvgStrategy(num_clients=2), {"max_bytes": 144}, Regression(cosine=True), max_epochs=2)
    monkeypatch.setattr(budgets, "MAX_IDLE_ROUNDS", 2)
    with pytest.raises(ValueError, match="the run would never end"):
        fit(tmp_path, FedAvgStrategy(num_clients=2, own_parameters="linear.*"), {"max_bytes": 1})


@pytest.mark.parametrize(
    ("arguments", "rows", "budget", "rounds", "is_wrong"),
    [
        ({}, "1,10,48\n2,20,96", {}, 2, False),
        ({}, "1,10,48", {}, 1, True),
        ({}, "1,10,48\n2,20,96", {"rounds": 2}, 2, False),
        ({}, "1,10,48\n2,20,96", {"bytes": 90}, 2, False),
        ({}, "1,10,48\n2,20,96", {"bytes": 900}, 2, True),
        ({"rounds_per_epoch": 3}, "1,30,144\n2,60,288", {"rounds": 2}, 6, True),
        ({"rounds_per_epoch": 3}, "1,30,144\n2,60,288", {"bytes": 150}, 6, True),
        ({"local_steps": 2, "rounds_per_epoch": "pass"}, "1,10,240\n2,20,480", {"local_steps": 20}, 10, False),
        ({"local_steps": 2, "cohort_size": 1}, "1,2,24\n2,4,48", {"local_steps": 4}, 2, True),
    ],
)
def test_results_of_earlier_releases_are_kept_if_they_met_the_budget(
    arguments: Any, rows: str, budget: Any, rounds: int, is_wrong: bool, tmp_path: Path
) -> None:
    tmp_path.joinpath("history.csv").write_text(f"epoch,steps,bytes\n{rows}\n")
    tmp_path.joinpath(DONE).touch()
    config = {"trainer": {"max_epochs": 2, "max_steps": -1}}
    run = Run("A", 0, tmp_path, config, strategy=FedAvgStrategy(num_clients=2, **arguments))
    assert (history_with_rounds(run).end("rounds"), missed_budget(run, budget)) == (rounds, is_wrong)


@pytest.mark.parametrize(
    ("limits", "expected"), [({"max_bytes": 96}, "at 20%"), ({"max_bytes": 480}, None), ({"max_rounds": 2}, None)]
)
def test_a_schedule_that_the_budget_cuts_short_gives_a_warning(limits, expected, tmp_path: Path, recwarn) -> None:
    fit(tmp_path, FedAvgStrategy(num_clients=2), limits, Regression(cosine=True), max_epochs=10)
    warn_of_schedules([Run("FedAvg", 0, tmp_path, {})])
    heard = [str(each.message) for each in recwarn if "learning rate schedule" in str(each.message)]
    assert [f"CosineAnnealingLR {expected}" in each for each in heard] == [True] * bool(expected)
