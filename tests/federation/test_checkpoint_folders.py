"""Checkpoints are found by what they hold, whatever files and folders are called, and a folder belongs to one run."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import patch

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from fsspec.implementations.local import LocalFileSystem
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from ranks import context

from lightning_fed import GossipStrategy, client_models, newest_complete_checkpoint
from lightning_fed.federation.checkpoints import durable_files
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.checkpoints.folders import OwnFolders
from lightning_fed.federation.checkpoints.manifest import UNFINISHED, begin_change, damage

pytestmark = ignore_checkpoint_notices

ODD = "lr=[1,2] *?é"


def fit(folder: Path, resume: Path | None = None, epochs: int = 2, name: str = "{epoch}", **keep: Any) -> np.ndarray:
    pl.seed_everything(1, verbose=False)
    strategy = GossipStrategy(num_clients=4, optimizer_state="keep")
    saving = ModelCheckpoint(folder, name, save_on_train_epoch_end=True, **{"save_top_k": -1, **keep})
    trainer = silent_trainer(strategy, max_epochs=epochs, enable_checkpointing=True, callbacks=[saving])
    trainer.fit(FastClassifier(momentum=0.9), *loaders(clients(4), batch_size=16), ckpt_path=resume)
    return all_rows(strategy)


def names(folder: Path) -> list[str]:
    return sorted(path.name.split(".federation-")[0] for path in folder.iterdir())


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Checkpoints of three epochs, in a folder whose name means something to a shell."""
    folder = tmp_path_factory.mktemp("saved") / ODD
    fit(folder, epochs=3)
    return folder


def test_odd_names_are_names(saved: Path) -> None:
    assert names(saved) == sorted(f"epoch={epoch}{end}" for epoch in range(3) for end in ("", ".ckpt"))
    assert newest_complete_checkpoint(saved) == saved / "epoch=2.ckpt"


def test_the_newest_is_the_farthest_not_the_one_touched_last(saved: Path, tmp_path: Path) -> None:
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    for path in [tmp_path / "epoch=0.ckpt", *tmp_path.glob("epoch=0.federation-*/*")]:
        os.utime(path)
    assert newest_complete_checkpoint(tmp_path) == tmp_path / "epoch=2.ckpt"


def test_a_slash_in_a_metrics_name_makes_a_folder_of_the_same_run(tmp_path: Path) -> None:
    fit(tmp_path / "run", name="{epoch}-{val/loss:.2f}", epochs=1)
    newest = newest_complete_checkpoint(tmp_path / "run")
    assert newest is not None and newest.match("run/epoch=0-val/loss=*.ckpt")
    assert newest_complete_checkpoint(tmp_path) is None  # which is where another run may save


def test_renamed_files_and_directories_belong_together_still(saved: Path, tmp_path: Path) -> None:
    whole = fit(tmp_path / "whole", epochs=3)
    shutil.copytree(saved, tmp_path / "copy")
    best = (tmp_path / "copy" / "epoch=1.ckpt").rename(tmp_path / "copy" / "best of all.ckpt")
    np.testing.assert_array_equal(fit(tmp_path / "more", best, epochs=3), whole)
    (directory,) = best.parent.glob("epoch=1.federation-*")
    directory.rename(directory.with_name("clients"))
    np.testing.assert_array_equal(fit(tmp_path / "again", best, epochs=3), whole)
    content = bytearray(best.read_bytes())
    content[len(content) // 2] ^= 1
    best.write_bytes(content)
    with pytest.raises((ValueError, RuntimeError)):
        fit(tmp_path / "damaged", best, epochs=3)


def test_a_renamed_checkpoint_keeps_its_clients_when_its_name_is_used_again(tmp_path: Path) -> None:
    fit(tmp_path, epochs=1, name="model")
    best = (tmp_path / "model.ckpt").rename(tmp_path / "best.ckpt")
    fit(tmp_path, epochs=1, name="model")
    assert names(tmp_path) == ["best.ckpt", "model", "model", "model.ckpt"]
    assert damage(best) == [] == damage(tmp_path / "model.ckpt")


def test_what_a_kill_has_left_goes_and_nothing_else(saved: Path, tmp_path: Path) -> None:
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    (half_removed,), (alone,) = tmp_path.glob("epoch=0.federation-*"), tmp_path.glob("epoch=1.federation-*")
    begin_change(half_removed)
    (tmp_path / "epoch=0.ckpt").unlink()
    (tmp_path / "epoch=1.ckpt").unlink()  # by the user, who may have moved it
    half_written = tmp_path / "epoch=7.federation-abc"
    begin_change(half_written)
    (tmp_path / "epoch=7.ckpt.writing").write_bytes(b"half")
    (complete,) = tmp_path.glob("epoch=2.federation-*")
    begin_change(complete, [alone])
    fit(tmp_path, epochs=1, name="new")
    assert names(tmp_path) == ["epoch=2", "epoch=2.ckpt", "new", "new.ckpt"]
    assert not (complete / UNFINISHED).exists() and damage(tmp_path / "epoch=2.ckpt") == []


def test_files_of_users_and_their_file_managers_are_left_alone(saved: Path, tmp_path: Path) -> None:
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    (directory,) = tmp_path.glob("epoch=2.federation-*")
    theirs = [directory / ".DS_Store", directory / "._algorithm.pt", tmp_path / "notes" / UNFINISHED]
    for path in (theirs := [*theirs, tmp_path / "paper.writing"]):
        path.parent.mkdir(exist_ok=True)
        path.touch()
    fit(tmp_path, epochs=1, name="new")
    assert all(map(Path.exists, theirs)) and newest_complete_checkpoint(tmp_path) == tmp_path / "epoch=2.ckpt"


@pytest.mark.filterwarnings("ignore:Skipping the checkpoint")
def test_a_run_does_not_go_back_in_silence(saved: Path, tmp_path: Path) -> None:
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    next(tmp_path.glob("epoch=2.*/algorithm.pt")).unlink()
    with pytest.warns(UserWarning, match="Skipping .*epoch=2.ckpt': .*algorithm.pt is missing"):
        assert newest_complete_checkpoint(tmp_path) == tmp_path / "epoch=1.ckpt"
    (tmp_path / "last.ckpt").symlink_to("epoch=2.ckpt")
    with pytest.warns(UserWarning, match="Resuming from .*epoch=1.ckpt"):
        fit(tmp_path / "more", tmp_path / "last.ckpt", epochs=3)
    for path in tmp_path.glob("*.ckpt"):
        path.write_bytes(b"")
    with pytest.raises(ValueError, match=r"no checkpoint in .* is complete"):
        newest_complete_checkpoint(tmp_path)


def test_a_manifest_that_the_disk_does_not_give_now_is_not_absent(saved: Path, tmp_path: Path) -> None:
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    best = (tmp_path / "epoch=0.ckpt").rename(tmp_path / "best.ckpt")
    with patch.object(LocalFileSystem, "cat_file", side_effect=OSError("Input/output error")):
        with pytest.raises(OSError, match="Input/output error"):
            newest_complete_checkpoint(tmp_path)
        with pytest.warns(UserWarning, match="could not be deleted, and stays"):
            fit(tmp_path, epochs=1)
    assert len(client_models(best)) == 4


def test_weights_alone_may_take_the_place_of_a_checkpoint(tmp_path: Path) -> None:
    trainer = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
    trainer.fit(FastClassifier(), *loaders(clients(3)))
    for weights_only in (False, True):
        trainer.save_checkpoint(tmp_path / "model.ckpt", weights_only=weights_only)
    assert names(tmp_path) == ["model.ckpt"]


def hold(folder, pipe):
    folders = OwnFolders()
    pipe.send(folders.claim([folder]))
    pipe.recv()


@pytest.mark.integration
def test_a_second_run_in_a_folder_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lightning_fed.federation.checkpoints.folders.SECONDS_TO_WAIT", 0.2)
    ours, theirs = context.Pipe()
    other = context.Process(target=hold, args=(str(tmp_path), theirs))
    other.start()
    try:
        assert ours.poll(120) and ours.recv() == ""
        with pytest.raises(ValueError, match="another run saves its checkpoints in"):
            fit(tmp_path, epochs=1)
    finally:
        other.kill()
        other.join()
    fit(tmp_path, epochs=1)
    assert names(tmp_path) == ["epoch=0", "epoch=0.ckpt"]


def test_a_folder_that_cannot_be_is_refused_before_training(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ValueError, match=r"no checkpoints can be saved in .*file/runs' .*: give this one a folder"):
        fit(tmp_path / "file" / "runs", epochs=1)


def test_a_file_that_was_cut_short_is_refused_by_name(tmp_path: Path) -> None:
    io, path = DurableCheckpointIO(), tmp_path / "it.ckpt"
    io.save_checkpoint({"weights": torch.ones(3000)}, path)
    path.write_bytes(path.read_bytes()[:-1])  # in which torch looks for a place before the start
    with pytest.raises(ValueError, match=rf"{path.name}' is damaged.*restore it from a copy"):
        io.load_checkpoint(path)
    path.unlink()
    with pytest.raises(FileNotFoundError):
        io.load_checkpoint(path)


def test_what_is_known_of_a_file_is_forgotten_with_it(tmp_path: Path) -> None:
    known = len(durable_files._known)
    strategy = GossipStrategy(num_clients=2)
    saves = ModelCheckpoint(tmp_path, every_n_train_steps=1)
    trainer = silent_trainer(strategy, max_epochs=2, enable_checkpointing=True, callbacks=[saves])
    trainer.fit(FastClassifier(), *loaders(clients(2)))
    assert len(durable_files._known) == known + 1


def test_a_tilde_is_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    trainer = silent_trainer(GossipStrategy(num_clients=4), max_epochs=1)
    trainer.fit(FastClassifier(), *loaders(clients(4), batch_size=16))
    trainer.save_checkpoint("~/run/final.ckpt")
    assert newest_complete_checkpoint("~/run") == tmp_path / "run/final.ckpt"
