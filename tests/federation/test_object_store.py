"""Checkpoints in an object store are whole or absent, whatever the store refuses, and a run goes on from them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec  # type: ignore[import-untyped]
import lightning.pytorch as pl
import numpy as np
import pytest
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from object_store import BUCKET, ObjectStore, object_store
from ranks import run_ranks

from lightning_fed import GossipStrategy, newest_complete_checkpoint
from lightning_fed.callbacks.figures import figure_directory
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.manifest import damage, files_in

pytestmark = [pytest.mark.integration, ignore_checkpoint_notices]

EPOCHS = 2


def fit(folder: str | Path, resume: Any = None, devices: int = 1, callback: Any = None, **keep: Any) -> np.ndarray:
    pl.seed_everything(1, verbose=False)
    strategy = GossipStrategy(num_clients=4, optimizer_state="keep")
    saving = ModelCheckpoint(folder, "{epoch}", **{"save_top_k": -1, "save_last": True, **keep})
    callbacks = [saving, *([] if callback is None else [callback])]
    trainer = silent_trainer(strategy, devices, max_epochs=EPOCHS, enable_checkpointing=True, callbacks=callbacks)
    trainer.fit(FastClassifier(momentum=0.9), *loaders(clients(4), batch_size=8), ckpt_path=resume)
    return all_rows(strategy)


@pytest.fixture(scope="module")
def server() -> Iterator[ObjectStore]:
    with object_store() as store:
        yield store


@pytest.fixture
def store(server: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> ObjectStore:
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    server.count, server.refused = 0, ()
    return server


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> np.ndarray:
    """The rows of a run that nothing interrupts."""
    return fit(tmp_path_factory.mktemp("whole"))


def names(folder: str) -> list[str]:
    found = fsspec.filesystem("s3").ls(folder, detail=False, refresh=True)
    return sorted(Path(name).name.split(".federation-")[0] for name in found)


def resumes(folder: str, whole: np.ndarray) -> None:
    """All that is in a folder is whole, and the newest of it leads where the whole run has led."""
    checkpoints = [path for path in files_in(path_of(folder)) if path.suffix == ".ckpt"]
    assert not any(map(damage, checkpoints))
    newest = newest_complete_checkpoint(folder)
    assert (newest is None) == (not checkpoints)
    if newest is None or newest.stem != f"epoch={EPOCHS - 1}":  # else it is over
        np.testing.assert_array_equal(fit(folder, newest), whole)


# Each of the 19 uploads and deletions of a run.
@pytest.mark.filterwarnings("ignore:.*could not be deleted")
@pytest.mark.parametrize(("number", "for_good"), [(n, False) for n in range(19)] + [(n, True) for n in range(0, 19, 3)])
def test_whatever_is_refused_the_run_goes_on_from_what_is_complete(
    number: int, for_good: bool, store: ObjectStore, whole: np.ndarray
) -> None:
    folder = f"s3://{BUCKET}/refuses-{number}-{for_good}"
    store.refused = range(number, 10**9 if for_good else number + 1)
    try:
        np.testing.assert_array_equal(fit(folder), whole)  # what is not deleted stays, and harms nobody
    except OSError as error:
        assert "could not be written" in str(error) and "refused by the test" in str(error)
    assert store.count > number
    store.refused = ()
    resumes(folder, whole)


def test_last_best_and_no_other(store: ObjectStore, whole: np.ndarray) -> None:
    folder = f"s3://{BUCKET}/best"
    fit(folder, save_top_k=1, monitor="val/loss", save_on_train_epoch_end=False)
    best, *rest = names(folder)
    assert best.startswith("epoch=") and rest == [f"{best}.ckpt", "last", "last.ckpt"]
    resumes(folder, whole)


class Terminated(pl.Callback):
    """By a signal, in the first epoch."""

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        if trainer.global_step == 1:
            os.kill(os.getpid(), signal.SIGTERM)


def test_sigterm_saves_there(store: ObjectStore, whole: np.ndarray) -> None:
    folder = f"s3://{BUCKET}/terminated"
    with pytest.raises(SystemExit):
        fit(folder, callback=Terminated(), every_n_epochs=EPOCHS)
    assert len(names(folder)) == 4
    resumes(folder, whole)


def fit_there(folder: str, environment: dict[str, str], resume: Any = None) -> Any:
    os.environ.update(environment)
    try:
        return fit(folder, resume, devices=2)
    except OSError as error:
        return str(error)


def test_ranks_hear_of_each_others_failures(store: ObjectStore, tmp_path: Path) -> None:
    folder, whole = f"s3://{BUCKET}/ranks", run_ranks(2, fit_there, str(tmp_path), {})[0]
    store.refused = range(12, 10**9)
    for words in run_ranks(2, fit_there, folder, store.environment):
        assert "could not be written" in words
    store.refused = ()
    newest = newest_complete_checkpoint(folder)
    for rows in run_ranks(2, fit_there, folder, store.environment, newest and str(newest)):
        np.testing.assert_array_equal(rows, whole)


class Start(pl.Callback):
    """Notes the round in which training starts."""

    def on_train_start(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        self.round = trainer.strategy.round


class OneEpoch(pl.Callback):
    def on_train_epoch_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        trainer.should_stop = True


@pytest.mark.filterwarnings("ignore:.*no last checkpoint available")
@pytest.mark.parametrize("folder", [f"s3://{BUCKET}/last", "s3://new-bucket/last", "memory://resumes/last"])
def test_last_resumes(folder: str, store: ObjectStore, whole: np.ndarray) -> None:
    fit(folder, "last", callback=OneEpoch())
    np.testing.assert_array_equal(fit(folder, "last", callback=(start := Start())), whole)
    assert start.round == 1


def test_last_resumes_below_a_remote_root_and_leaves_no_patch() -> None:
    for epochs, resume in ((1, None), (2, "last")):
        saving, start = ModelCheckpoint(save_last=True), Start()
        settings = {"default_root_dir": "memory://resumes/root", "enable_checkpointing": True}
        trainer = silent_trainer(
            GossipStrategy(num_clients=4), max_epochs=epochs, callbacks=[saving, start], **settings
        )
        before = {*vars(trainer._checkpoint_connector)}
        trainer.fit(FastClassifier(), *loaders(clients(4)), ckpt_path=resume)
        assert start.round == epochs - 1
        assert {*vars(trainer._checkpoint_connector)} == before and "_find_last_checkpoints" not in vars(saving)


@pytest.mark.filterwarnings("ignore:Skipping the checkpoint", "ignore:.*Resuming from")
def test_a_damaged_last_is_neither_overwritten_nor_a_fresh_start(store: ObjectStore, whole: np.ndarray) -> None:
    folder, s3 = f"s3://{BUCKET}/damaged", fsspec.filesystem("s3", skip_instance_cache=True)  # another client
    fit(folder, callback=OneEpoch())
    s3.pipe_file(f"{folder}/last.ckpt", b"damaged")
    with pytest.warns(UserWarning, match="was moved to"):
        np.testing.assert_array_equal(
            fit(folder, "last", callback=(start := Start()), enable_version_counter=False), whole
        )
    assert start.round == 1
    assert [*s3.cat(f"{folder}/damaged-*/last.ckpt").values()] == [b"damaged"]
    s3.rm(s3.glob(f"{folder}/*.federation-*/algorithm.pt"))
    with pytest.raises(ValueError, match="the folder has no complete checkpoint"):
        fit(folder, "last")


def fit_with_ddp(folder: str, environment: dict[str, str]) -> None:
    os.environ.update(environment)
    saving = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_last=True)
    trainer = silent_trainer("ddp", 2, max_epochs=EPOCHS, enable_checkpointing=True, callbacks=[saving])
    trainer.fit(FastClassifier(momentum=0.9), *loaders(clients(4), batch_size=8))


def test_number_of_requests(store: ObjectStore) -> None:
    """The figures in docs/guides/checkpointing.md."""
    counts = {}
    for name, function in (("federated", fit_there), ("ddp", fit_with_ddp)):
        store.requests.clear()
        run_ranks(2, function, f"s3://{BUCKET}/count-{name}", store.environment)
        counts[name] = len(store.requests)
        assert "last.ckpt" in names(f"s3://{BUCKET}/count-{name}")
    print(f"requests: {counts}")
    assert counts["federated"] <= counts["ddp"] + 35


def test_pictures_go_to_a_local_folder() -> None:
    trainer = silent_trainer("auto", default_root_dir="memory://run")
    with pytest.warns(UserWarning, match=r"memory://run is not a local folder, so plots are written to ./federation"):
        assert figure_directory(trainer, "federation") == Path("federation")
