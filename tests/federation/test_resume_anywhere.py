"""Stop after any joint step, resume, and end where the uninterrupted run ends: to the bit."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import Logger
from marks import ignore_checkpoint_notices, integration_except
from torch import Tensor, nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR
from torchmetrics import SumMetric

from lightning_fed import (
    BEERStrategy,
    Bucketing,
    ChocoStrategy,
    DFedSAMStrategy,
    DSGTStrategy,
    EControlStrategy,
    FedAdam,
    FedAvgStrategy,
    FedEControlStrategy,
    GaussianNoise,
    GossipStrategy,
    MoDeSTStrategy,
    TrimmedMean,
    UserLevelPrivacy,
)
from lightning_fed.callbacks import FederationMonitor, Grokfast, SharpnessAware
from lightning_fed.compression import LowRank, RandK, TopK
from lightning_fed.federation.checkpoints.resumed_metrics import add_state
from lightning_fed.federation.plan.virtual_clock import LogNormal, VirtualClock

pytestmark = ignore_checkpoint_notices

CLIENTS = 5


STRATEGIES: dict[str, Any] = {
    "fedavg": lambda **s: FedAvgStrategy(cohort_size=3, **s),
    "fedprox": lambda **s: FedAvgStrategy(mu=0.1, optimizer_state="keep", **s),
    "fedadam": lambda **s: FedAvgStrategy(server_optimizer=partial(FedAdam, lr=0.01), **s),
    "gossip": lambda **s: GossipStrategy(optimizer_state="keep", **s),
    "in waves": lambda **s: GossipStrategy(optimizer_state="keep", clients_per_step=3, **s),
    "gossip, rare": lambda **s: GossipStrategy(local_steps=2, rounds_per_epoch=2, topology="one-peer-exponential", **s),
    "choco": lambda **s: ChocoStrategy(gamma=0.4, compressor=TopK(0.3), **s),
    "low rank": lambda **s: ChocoStrategy(gamma=0.4, compressor=LowRank(1), **s),
    "dsgt": lambda **s: DSGTStrategy(local_steps=1, rounds_per_epoch="pass", **s),
    "beer": lambda **s: BEERStrategy(compressor=RandK(0.3), local_steps=1, rounds_per_epoch="pass", **s),
    "dfedsam": lambda **s: DFedSAMStrategy(rho=0.05, **s),
    "econtrol": lambda **s: EControlStrategy(TopK(0.3), **s),
    "econtrol, rounds": lambda **s: FedEControlStrategy(TopK(0.3), server_optimizer=partial(FedAdam, lr=0.01), **s),
    "modest": lambda **s: MoDeSTStrategy(sample_size=3, num_aggregators=2, **s),
    "drops": lambda **s: GossipStrategy(on_nonfinite="drop", evaluate="both", **s),
    "clipped": lambda **s: GossipStrategy(max_update_norm=0.05, **s),
    "attacked": lambda **s: GossipStrategy(
        robust=Bucketing(TrimmedMean(1)), attack=GaussianNoise([2], 1.0), topology="complete", **s
    ),
    "private": lambda **s: FedAvgStrategy(
        cohort_size=3, weighting="uniform", privacy=UserLevelPrivacy(0.1, 1.0, 0.1, secret_seed=1), **s
    ),
    "timed": lambda **s: GossipStrategy(clock=VirtualClock(LogNormal(1.0, 0.5)), float_buffers="local", **s),
}


TRAINERS: dict[str, dict[str, Any]] = {
    "plain": {},
    "accumulating": {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5},
    "sharpness-aware": {"callbacks": [SharpnessAware]},
    "grokfast": {"callbacks": [Grokfast]},
}


class Quiet(Classifier):
    """Without a torchmetrics object in its step, which waves refuse."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = nn.functional.cross_entropy(self(batch[0]), batch[1])
        self.log("train/loss", loss, on_step=True, on_epoch=True)
        return loss

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def fit(name: str, directory: Path, resume: Path | None = None, saves: bool = False, **settings: Any) -> dict[str, Any]:
    """Train, and tell where that has led; with a checkpoint after each joint step, if wanted."""
    pl.seed_everything(3 if resume is None else 99, verbose=False)  # the checkpoint knows better
    strategy = STRATEGIES[name](num_clients=CLIENTS)
    callbacks = [callback() for callback in settings.pop("callbacks", [])]
    if saves:
        callbacks.append(ModelCheckpoint(directory, "{step}", save_top_k=-1, every_n_train_steps=1))
    checkpoints = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    settings = {"max_epochs": 2, **settings}
    trainer = silent_trainer(strategy, callbacks=callbacks, enable_checkpointing=checkpoints, **settings)
    module = Quiet() if name == "in waves" else Classifier(momentum=0.9, norm=name != "private")
    trainer.fit(module, *loaders(clients(CLIENTS), batch_size=8), ckpt_path=resume)
    return {
        "model": torch.cat([value.flatten() for value in module.state_dict().values()]).numpy(),
        "bytes": strategy.exchange.total_bytes,
        "steps": (trainer.global_step, trainer.current_epoch, strategy.round),
        "time": strategy.clock and strategy.clock.now,
        "rows": all_rows(strategy),
        "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
    }


class Record(Logger):
    """Keeps what is logged."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[tuple[int | None, dict[str, float]]] = []

    name, version = "record", 0

    def log_metrics(self, metrics: Any, step: int | None = None) -> None:
        self.lines.append((step, dict(metrics)))

    def log_hyperparams(self, params: Any, *args: Any, **kwargs: Any) -> None:
        pass


CASES = [(name, "plain") for name in STRATEGIES] + [("gossip", name) for name in TRAINERS if name != "plain"]


@pytest.mark.parametrize(
    ("name", "trainer"),
    integration_except(CASES, ("fedavg", "plain"), ("modest", "plain")),
)
@pytest.mark.essential
def test_every_joint_step_is_a_place_to_stop(name: str, trainer: str, tmp_path: Path) -> None:
    whole = fit(name, tmp_path, **TRAINERS[trainer])
    np.testing.assert_equal(fit(name, tmp_path, saves=True, **TRAINERS[trainer]), whole)
    checkpoints = sorted(tmp_path.glob("*.ckpt"), key=lambda path: int(path.stem.removeprefix("step=")))
    assert len(checkpoints) >= 4
    for checkpoint in checkpoints:
        resumed = fit(name, tmp_path, checkpoint, **TRAINERS[trainer])
        if checkpoint == checkpoints[-1] and len(resumed["rows"]) == 0:
            del whole["rows"]  # which only the cohort of a round has
        np.testing.assert_equal({part: resumed[part] for part in whole}, whole, checkpoint.stem)


def assert_resumes_after_two_rounds(make, module, directory):
    """Compare five rounds with a run that is resumed after two, and return the resumed strategy."""

    def run(rounds, resume=None):
        pl.seed_everything(3, verbose=False)
        trainer = silent_trainer(make(num_clients=3, local_steps=1, rounds_per_epoch=1), max_epochs=rounds)
        trainer.fit(module(), loaders(clients(3))[0], ckpt_path=resume)
        return trainer

    run(2).save_checkpoint(directory / "two.ckpt")
    whole, resumed = run(5), run(5, directory / "two.ckpt")
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    assert resumed.strategy.exchange.total_bytes == whole.strategy.exchange.total_bytes
    return resumed.strategy


@pytest.mark.parametrize(
    "scheduler",
    [partial(CosineAnnealingLR, T_max=5), partial(LambdaLR, lr_lambda=lambda round: 1 / (1 + round))],
    ids=["cosine", "lambda"],
)
def test_a_server_schedule_resumes_at_its_round(scheduler, tmp_path):
    """These depend on the round; an exponential schedule would go on from the optimizer's learning rate alone."""
    make = partial(FedAvgStrategy, server_optimizer=partial(torch.optim.SGD, lr=0.8), server_scheduler=scheduler)
    assert_resumes_after_two_rounds(make, Classifier, tmp_path)


class NaNInRoundOne(Classifier):
    def training_step(self, batch, batch_idx):
        loss = nn.functional.cross_entropy(self(batch[0]), batch[1])
        return loss * torch.nan if self.trainer.strategy.round == 1 else loss


@pytest.mark.filterwarnings("ignore:.*a gradient is not finite")
@pytest.mark.parametrize("strategy", [EControlStrategy, FedEControlStrategy, BEERStrategy])
def test_a_resumed_run_remembers_skipped_steps(strategy, tmp_path):
    """The count is logged, and the seeds of a random compressor depend on it."""
    resumed = assert_resumes_after_two_rounds(partial(strategy, compressor=RandK(0.3)), NaNInRoundOne, tmp_path)
    assert resumed.round_facts(4).numbers["skipped_steps"] == 1


@pytest.mark.integration
@pytest.mark.parametrize("name", ["fedavg", "gossip, rare", "modest"])
def test_a_logger_goes_on_where_it_stopped(name: str, tmp_path: Path) -> None:
    def lines(resume: Path | None = None, saves: bool = False) -> list[tuple[int | None, dict[str, float]]]:
        record = Record()
        monitors = [partial(FederationMonitor, plots=False), partial(LearningRateMonitor, "step")]
        fit(name, tmp_path, resume, saves, logger=record, log_every_n_steps=1, callbacks=monitors)
        return record.lines

    whole = lines(saves=True)
    assert len({step for step, _ in whole}) >= 4 and any("fed/consensus_distance" in values for _, values in whole)
    for checkpoint in sorted(tmp_path.glob("*.ckpt")):
        step, after = int(checkpoint.stem.removeprefix("step=")), lines(checkpoint)
        np.testing.assert_equal(after, whole[len(whole) - len(after) :], checkpoint.stem)
        # Of step k, counted from 0, all that is logged at its own end is before the checkpoint of k + 1 steps.
        assert {line[0] for line in whole if line[0] is not None and line[0] >= step} <= {line[0] for line in after}


@pytest.mark.integration
@pytest.mark.parametrize("name", ["gossip", "modest"])
def test_a_checkpoint_of_validation_resumes_with_the_end_of_its_epoch(name: str, tmp_path: Path) -> None:
    def run(directory: str, resume: Path | None = None) -> dict[str, Any]:
        save = partial(ModelCheckpoint, tmp_path / directory, "{epoch}", save_top_k=-1, save_on_train_epoch_end=False)
        return fit(name, tmp_path, resume, callbacks=[save])

    whole = run("whole")
    np.testing.assert_equal(run("again", tmp_path / "whole/epoch=0.ckpt"), whole)
    # Of the last epoch Lightning does not repeat what was validated.
    last, parts = run("last", tmp_path / "whole/epoch=1.ckpt"), ("model", "steps")
    np.testing.assert_equal([last[part] for part in parts], [whole[part] for part in parts])
    train = {name: value for name, value in whole["metrics"].items() if name in ("train/loss", "train/loss_epoch")}
    assert len(train) == 2 and train.items() <= last["metrics"].items()


@pytest.mark.integration
def test_early_stopping_counts_an_epoch_whose_end_was_interrupted(tmp_path: Path) -> None:
    patient = partial(EarlyStopping, "val/loss", patience=2, min_delta=1e9)
    whole = fit("gossip", tmp_path, saves=True, callbacks=[patient], max_epochs=9)
    assert whole["steps"][1] == 3
    steps = whole["steps"][0] // 3
    for epochs in (1, 2):
        checkpoint = tmp_path / f"step={epochs * steps}.ckpt"
        resumed = fit("gossip", tmp_path, checkpoint, callbacks=[patient], max_epochs=9)
        np.testing.assert_equal(resumed, whole, checkpoint.stem)


class Plateau(Classifier):
    """Its rate halves whenever validation gets no better, which is always."""

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=1e9)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val/loss"}}


@pytest.mark.parametrize(
    "saves",
    [
        pytest.param({"every_n_train_steps": 1}, marks=pytest.mark.integration),
        {},
        pytest.param({"save_on_train_epoch_end": False}, marks=pytest.mark.integration),
    ],
)
def test_a_scheduler_looks_at_the_metric_of_every_epoch(saves: dict[str, Any], tmp_path: Path) -> None:
    def run(resume: Path | None = None) -> tuple[float, np.ndarray]:
        pl.seed_everything(3, verbose=False)
        keep = [ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, **saves)] if resume is None else []
        strategy = GossipStrategy(num_clients=4, rounds_per_epoch=2, local_steps=1)
        trainer = silent_trainer(strategy, max_epochs=3, callbacks=keep, enable_checkpointing=resume is None)
        trainer.fit(Plateau(), *loaders(clients(4), batch_size=8), ckpt_path=resume)
        return trainer.optimizers[0].param_groups[0]["lr"], all_rows(strategy)

    whole = run()
    assert whole[0] == 0.1 / 8
    *earlier, _ = sorted(tmp_path.glob("*.ckpt"))
    for checkpoint in earlier:
        np.testing.assert_equal(run(checkpoint), whole, checkpoint.stem)


class Taught(Classifier):
    """Has a momentum teacher, which no optimizer trains."""

    def __init__(self) -> None:
        super().__init__()
        self.teacher = nn.Linear(2, 2).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        with torch.no_grad():
            self.teacher.weight += 1
        return super().training_step(batch, batch_idx)


@pytest.mark.integration
def test_a_checkpoint_at_the_end_of_a_round_is_not_taken_for_a_callbacks_writing(tmp_path: Path) -> None:
    keep = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1)
    strategy = GossipStrategy(num_clients=4, rounds_per_epoch=2, local_steps=2)
    trainer = silent_trainer(strategy, max_epochs=2, callbacks=[keep], enable_checkpointing=True)
    trainer.fit(Taught(), *loaders(clients(4), batch_size=8))
    assert trainer.global_step == len([*tmp_path.glob("*.ckpt")]) == 8


class FailsInValidation(pl.Callback):
    """Raises in the second batch of the first epoch's validation."""

    def on_validation_batch_start(self, trainer: pl.Trainer, *arguments: Any) -> None:
        if trainer.current_epoch == 0 and not trainer.sanity_checking and arguments[2] == 1:
            raise ArithmeticError("in validation")


@pytest.mark.integration
def test_a_run_that_fails_in_validation_validates_again(tmp_path: Path) -> None:
    save = partial(ModelCheckpoint, tmp_path, "failed", save_on_exception=True)
    whole = fit("gossip", tmp_path)
    with pytest.raises(ArithmeticError):
        fit("gossip", tmp_path, callbacks=[save, FailsInValidation])
    (failed,) = tmp_path.glob("*.ckpt")
    np.testing.assert_equal(fit("gossip", tmp_path, failed), whole)


def test_a_metric_counts_the_updates_of_all_interrupted_ranks():
    metric = SumMetric()
    for total, updates in (3.0, 2), (4.0, 1):
        add_state(metric, {"sum_value": torch.tensor(total), "_update_count": updates})
        metric.compute()  # caches its result
    assert (metric.compute(), metric.update_count) == (7.0, 3)
