"""A fit with IsolationCheck has the weights, generators, logs and files of a fit without it."""

import csv
import os
import random
import shutil
import socket
import sqlite3
from contextlib import closing
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, Noisy, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint, TQDMProgressBar
from lightning.pytorch.loggers import CSVLogger, WandbLogger

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.isolation.repeat import leave_inherited_workers
from lightning_fed.isolation.sandbox import run_forked


def contents(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


class Writing(Classifier):
    def training_step(self, batch, batch_idx):
        print("step", batch_idx)
        with open(Path(self.trainer.default_root_dir) / "steps.txt", "a") as file:
            print(batch[1].tolist(), file=file)
        self.logger.log_metrics({"direct": batch_idx}, step=self.global_step)
        return super().training_step(batch, batch_idx)


def fit(module, checks, **settings):
    strategy = DFedSAMStrategy(num_clients=3)
    settings = {"max_epochs": 2, "log_every_n_steps": 1, **settings}
    trainer = silent_trainer(strategy, callbacks=[*settings.pop("callbacks", ()), *checks], **settings)
    trainer.fit(module, *loaders(Noisy(), batch_size=10))
    assert all(check.compared for check in checks)
    return trainer


def test_the_fit_its_logs_and_its_files_are_the_same(tmp_path, capfd):
    def run(folder, checks):
        pl.seed_everything(0, verbose=False)
        folder.mkdir()
        module, logger = Writing(), CSVLogger(folder, flush_logs_every_n_steps=1)
        callbacks = [ModelCheckpoint(folder, every_n_train_steps=1, save_weights_only=True), TQDMProgressBar()]
        settings = {"enable_checkpointing": True, "enable_progress_bar": True, "default_root_dir": folder}
        trainer = fit(module, checks, logger=logger, callbacks=callbacks, **settings)
        assert "advance" not in vars(trainer.fit_loop.epoch_loop)
        with open(Path(logger.log_dir) / "metrics.csv") as file:
            rows = [{name: row[name] for name in row if "second" not in name} for row in csv.DictReader(file)]
        printed = capfd.readouterr().out
        return {
            "weights": [value.tolist() for value in module.state_dict().values()],
            "draws": (torch.rand(1).item(), random.random(), np.random.rand()),
            "rows": rows,
            "files": sorted(contents(folder)),
            "written": (folder / "steps.txt").read_text(),
            "printed": (printed.count("step "), printed.count("Epoch 0: 100%") > 0),
        }

    assert run(tmp_path / "checked", [IsolationCheck(2)]) == run(tmp_path / "plain", [])


@pytest.mark.integration
def test_wandb_gets_each_value_once(tmp_path, monkeypatch):
    import wandb
    from wandb_files import OfflineRun, quiet_environment

    class Logging(Classifier):
        def training_step(self, batch, batch_idx):
            wandb.log({"global": batch_idx})
            self.logger.experiment.log({"experiment": batch_idx})
            return super().training_step(batch, batch_idx)

    for name, value in quiet_environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    logger = WandbLogger(save_dir=tmp_path, offline=True)
    trainer = silent_trainer(FedAvgStrategy(num_clients=3), logger=logger, callbacks=[IsolationCheck()], max_epochs=1)
    trainer.fit(Logging(), loaders(Noisy(), batch_size=10)[0])
    wandb.finish()
    (file,) = {path.resolve() for path in tmp_path.rglob("*.wandb")}
    for name in ("global", "experiment"):
        assert [row[name] for row in OfflineRun(file).rows if name in row] == [0, 0, 0, 1, 1, 1]


def test_changed_files_are_restored(in_tmp_path):
    for name in ("appended", "removed", "renamed", "replaced", "saved", "tree/inner/file", "moved/file"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(name)
    Path("link").symlink_to("appended")
    before, modified = contents(in_tmp_path), os.stat("appended").st_mtime_ns

    def work(send):
        with open("link", "a") as file:
            file.write("!")
        os.remove("link")
        os.remove("removed")
        os.replace("renamed", "replaced")
        os.rename("moved", "elsewhere")
        shutil.rmtree("tree")
        os.makedirs("new/inner")
        np.save("new/inner/array.npy", np.ones(2))
        torch.save(torch.ones(2), "saved")
        with closing(sqlite3.connect("database")) as database:
            database.execute("create table steps (loss)")
        send((Path("appended").read_text(), sorted(os.listdir())))

    result = run_forked(work, timeout=60)
    assert result.failure is None
    assert result.messages == [("appended!", ["appended", "database", "elsewhere", "new", "replaced", "saved"])]
    assert contents(in_tmp_path) == before
    assert Path("link").is_symlink() and os.stat("appended").st_mtime_ns == modified


def test_open_files_shared_memory_and_sockets_are_untouched(in_tmp_path):
    Path("data").write_bytes(b"abcd")
    shared, mapped = torch.ones(2).share_memory_(), np.memmap("mapped", np.uint8, "w+", shape=2)
    near, far = socket.socketpair()
    with near, far, open("data", "rb", 0) as read, open("data", "r+b", 0) as both, open("log", "ab", 0) as log:
        read.read(1)

        def work(send):
            both.write(b"x")
            log.write(b"x")
            os.write(near.fileno(), b"x")
            mapped[:] += 1
            send((read.read(2), both.read(1), shared.add_(1).tolist(), mapped.tolist()))

        assert run_forked(work, timeout=60).messages == [(b"bc", b"b", [2, 2], [1, 1])]
        near.send(b"y")
        assert (read.read(), both.read(), far.recv(2)) == (b"bcd", b"abcd", b"y")
    assert (shared.tolist(), mapped.tolist(), Path("log").read_bytes()) == ([1, 1], [0, 0], b"")


@pytest.mark.integration
def test_a_new_loader_may_get_the_address_of_an_inherited_one():
    iterator = iter(torch.utils.data.DataLoader(range(3), num_workers=1))

    def work(send):
        leave_inherited_workers()
        iterator.__del__()
        torch._C._set_worker_pids(id(iterator), ())  # as a new iterator at this address would

    assert run_forked(work, timeout=60).failure is None
    assert [int(each) for each in iterator] == [0, 1, 2]
