"""Signals and exceptions: what can be saved is saved, exactly, and nobody waits for ranks that are gone."""

from __future__ import annotations

import os
import signal
import stat
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from documentation import ROOT, example, execute
from elastic_ranks import DEADLINE, wait_until
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging
from lightning.pytorch.plugins.environments import SLURMEnvironment
from marks import ignore_checkpoint_notices
from ranks import run_ranks

from lightning_fed import GossipStrategy
from lightning_fed.federation.checkpoints import preemption
from lightning_fed.federation.checkpoints.manifest import newest_complete_checkpoint

pytestmark = [pytest.mark.integration, ignore_checkpoint_notices]

CLIENTS, EPOCHS = 4, 3


class At(pl.Callback):
    """Does something after a joint step, on one rank (or on all: -1)."""

    def __init__(self, happening: str, round_: int, index: int, rank: int = -1) -> None:
        self.happening, self.place, self.rank = happening, (round_, index), rank

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        batch = trainer.strategy.joint_batch
        if (batch.round, batch.index) == self.place and self.rank in (-1, trainer.global_rank):
            if self.happening == "raise":
                raise RuntimeError("the callback has failed")
            os.kill(os.getpid(), getattr(signal, self.happening))


class Counter(pl.Callback):
    batches = validations = 0

    def on_train_batch_end(self, *args: Any) -> None:
        self.batches += 1

    def on_validation_end(self, *args: Any) -> None:
        self.validations += 1

    def state_dict(self) -> dict[str, int]:
        return {"batches": self.batches, "validations": self.validations}

    def load_state_dict(self, state: dict[str, int]) -> None:
        vars(self).update(state)


class Failing(FastClassifier):
    """Fails in the middle of a joint step."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if self.trainer.strategy.round == 1 and self.trainer.strategy.fit.joint_step.local.part.client == 2:
            raise RuntimeError("the step has failed")
        return super().training_step(batch, batch_idx)


def fit(
    directory: Path,
    world_size: int = 1,
    resume: Path | None = None,
    module: Any = FastClassifier,
    timeout: float = 10 * DEADLINE,
    save_on_exception: bool = True,
    **settings: Any,
) -> np.ndarray:
    pl.seed_everything(1, verbose=False)
    strategy = GossipStrategy(num_clients=CLIENTS, optimizer_state="keep", timeout=timeout)
    saving = ModelCheckpoint(directory, "{step}", save_top_k=-1, save_on_exception=save_on_exception)
    callbacks = [saving, *settings.pop("callbacks", [])]
    trainer = silent_trainer(
        strategy,
        world_size,
        max_epochs=EPOCHS,
        enable_checkpointing=True,
        callbacks=callbacks,
        default_root_dir=directory,
        **settings,
    )
    trainer.fit(module(momentum=0.9), *loaders(clients(CLIENTS)), ckpt_path=resume)
    return all_rows(strategy)


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> np.ndarray:
    """The rows after an uninterrupted fit."""
    return fit(tmp_path_factory.mktemp("whole"))


@pytest.fixture(scope="module")
def whole_on_two(tmp_path_factory: pytest.TempPathFactory) -> np.ndarray:
    return run_ranks(2, fit, tmp_path_factory.mktemp("whole"), 2)[0]


def outcome_of(*args: Any, **settings: Any) -> str:
    """The name of the exception that has ended a fit; empty if there was none."""
    try:
        fit(*args, **settings)
    except BaseException as exception:
        return type(exception).__name__
    return ""


def on_ranks(directory: Path, world_size: int, happening: str, place: tuple[int, int], rank: int) -> str:
    with pytest.MonkeyPatch.context() as patch:
        # Ranks that all fail must find each other on a slow machine; one that fails alone waits in vain.
        patch.setattr(preemption, "SECONDS_TO_MEET", DEADLINE if rank == -1 else 0.5)
        return outcome_of(directory, world_size, callbacks=[At(happening, *place, rank)])


def test_sigterm_saves_after_the_joint_step_and_ends(tmp_path: Path, whole: np.ndarray) -> None:
    ends = outcome_of(tmp_path, callbacks=[At("SIGTERM", 1, 1)], save_on_exception=False)
    checkpoint = newest_complete_checkpoint(tmp_path)
    assert ends == "SIGTERMException" and checkpoint == tmp_path / "step=7.ckpt"
    np.testing.assert_array_equal(fit(tmp_path / "resumed", resume=checkpoint), whole)


@pytest.mark.parametrize("rank", [0, 1])
def test_sigterm_to_one_rank_ends_all_at_the_end_of_the_round(
    rank: int, tmp_path: Path, whole_on_two: np.ndarray
) -> None:
    ends = run_ranks(2, on_ranks, tmp_path, 2, "SIGTERM", (1, 1), rank)
    assert ends == ["SIGTERMException"] * 2
    checkpoint = newest_complete_checkpoint(tmp_path)
    assert checkpoint is not None
    for resumed in run_ranks(2, fit, tmp_path / "resumed", 2, checkpoint):
        np.testing.assert_array_equal(resumed, whole_on_two)


def test_slurm_requeues_after_the_joint_step_and_finds_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, whole: np.ndarray
) -> None:
    calls = tmp_path / "bin/calls"
    calls.parent.mkdir()
    scontrol = calls.with_name("scontrol")
    scontrol.write_text(f'#!/bin/sh\necho "$@" >> "{calls}"\n')
    scontrol.chmod(scontrol.stat().st_mode | stat.S_IEXEC)
    job = {"JOB_ID": "7", "JOB_NAME": "train", "NTASKS": "1", "PROCID": "0", "LOCALID": "0", "NODEID": "0"}
    for name, value in job.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    monkeypatch.setenv("PATH", f"{calls.parent}:{os.environ['PATH']}")
    slurm = {"plugins": [SLURMEnvironment(auto_requeue=True)]}
    outcome_of(tmp_path, callbacks=[At("SIGUSR1", 1, 1), At("raise", 2, 0), Counter()], **slurm)
    assert calls.read_text().split() == ["requeue", "7"]
    assert (tmp_path / "hpc_ckpt_1.ckpt").exists()
    requeued = {"plugins": [SLURMEnvironment(auto_requeue=True)], "callbacks": [counter := Counter()]}
    np.testing.assert_array_equal(fit(tmp_path, **requeued), whole)  # Lightning looks for it by itself
    assert counter.batches == 4 * EPOCHS


def test_an_exception_between_steps_saves_the_federation(tmp_path: Path, whole: np.ndarray) -> None:
    assert outcome_of(tmp_path, callbacks=[At("raise", 1, 1)]) == "RuntimeError"
    checkpoint = newest_complete_checkpoint(tmp_path)
    assert checkpoint == tmp_path / "step=6.ckpt"
    np.testing.assert_array_equal(fit(tmp_path / "resumed", resume=checkpoint), whole)


def test_an_exception_within_a_joint_step_saves_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], whole: np.ndarray
) -> None:
    assert outcome_of(tmp_path, module=Failing) == "RuntimeError"
    assert "RuntimeError in the middle of round 1, Trainer step 0" in capsys.readouterr().out
    checkpoint = newest_complete_checkpoint(tmp_path)
    assert checkpoint is not None  # that of the first epoch
    np.testing.assert_array_equal(fit(tmp_path / "resumed", resume=checkpoint), whole)


def test_ranks_that_fail_at_one_place_save_together(tmp_path: Path, whole_on_two: np.ndarray) -> None:
    assert run_ranks(2, on_ranks, tmp_path, 2, "raise", (1, 1), -1) == ["RuntimeError"] * 2
    checkpoint = newest_complete_checkpoint(tmp_path)
    assert checkpoint == tmp_path / "step=6.ckpt"
    np.testing.assert_allclose(fit(tmp_path / "resumed", resume=checkpoint), whole_on_two, rtol=0, atol=1e-6)


def fail_together_then_alone(directory: Path, rank: int) -> str:
    """The store of the process group still knows that all were there in the first fit."""
    on_ranks(directory / "together", 2, "raise", (1, 1), -1)
    return on_ranks(directory, 2, "raise", (1, 1), rank)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_fails_alone_saves_nothing_and_nobody_hangs(rank: int, tmp_path: Path) -> None:
    ends = run_ranks(2, fail_together_then_alone, tmp_path, rank)  # gives up long before the strategy's timeout
    assert ends[rank] == "RuntimeError" and ends[1 - rank]
    assert [path.stem for path in tmp_path.glob("*.ckpt")] == [newest_complete_checkpoint(tmp_path).stem]  # type: ignore[union-attr]


def fit_beside_a_stopped_rank(directory: Path) -> None:
    (directory / f"ready-{os.environ['RANK']}").touch()
    wait_until(lambda: len([*directory.glob("ready-*")]) == 2)  # a slow start must not count towards the timeout
    with pytest.MonkeyPatch.context() as soon:
        soon.setattr(preemption, "SECONDS_TO_MEET", 0.5)
        fit(directory, 2, timeout=5.0, callbacks=[At("SIGSTOP", 1, 3, rank=0)])


def test_a_rank_gives_up_when_the_one_that_has_the_store_is_stopped(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"rank 1 failed:(.|\n)*Timed out waiting 5000ms"):
        run_ranks(2, fit_beside_a_stopped_rank, tmp_path)
    assert newest_complete_checkpoint(tmp_path) is not None  # the timeout came after the first round


def test_the_documented_script_resumes_where_it_was_stopped(in_tmp_path: Path) -> None:
    page = ROOT / "docs/guides/checkpointing.md"
    train, val = loaders(clients(8))

    class Data(pl.LightningDataModule):
        def train_dataloader(self) -> Any:
            return train

        def val_dataloader(self) -> Any:
            return val

    class Stopping(FastClassifier):
        def on_train_epoch_end(self) -> None:
            if self.current_epoch == 2:
                os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(SystemExit):
        execute(page, example(page, "resume"), module=Stopping(), data=Data())
    resumed = execute(page, example(page, "resume"), module=FastClassifier(), data=Data())["strategy"]
    assert resumed.round == 4


@pytest.mark.parametrize("name", ["best", "{val/loss:.3f}"])
def test_sigterm_keeps_the_best_model(name: str, tmp_path: Path) -> None:
    best = ModelCheckpoint(tmp_path / "best", name, monitor="val/loss", auto_insert_metric_name=False)
    assert outcome_of(tmp_path, callbacks=[At("SIGTERM", 1, 1), best]) == "SIGTERMException"
    paths = best.best_model_path, newest_complete_checkpoint(best.dirpath)
    assert [torch.load(path)["global_step"] for path in paths] == [4, 7] and best.filename == name


@pytest.mark.parametrize("index", [1, 2], ids=["within a round", "before a validation"])
def test_sigterm_loses_no_validation_and_no_update_of_an_average(index: int, tmp_path: Path) -> None:
    expected, average, counter = WeightAveraging(), WeightAveraging(), Counter()
    fit(tmp_path / "whole", callbacks=[expected])
    assert outcome_of(tmp_path, callbacks=[At("SIGTERM", 1, index), WeightAveraging(), Counter()]) == "SIGTERMException"
    fit(tmp_path, resume=newest_complete_checkpoint(tmp_path), callbacks=[average, counter])
    assert counter.validations == EPOCHS
    torch.testing.assert_close(*(each._average_model.state_dict() for each in (average, expected)), rtol=0, atol=0)


def test_sigterm_at_max_steps_finishes_the_validation(tmp_path: Path) -> None:
    counter = Counter()
    assert outcome_of(tmp_path, callbacks=[At("SIGTERM", 0, 2), counter], max_steps=4) == "SIGTERMException"
    assert counter.validations == 1
