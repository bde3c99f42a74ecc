"""Checkpoints of ranks that share no disk: each disk gets a complete one, and all resume from the same."""

import errno
import os
import random
import shutil
import signal
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from site_runs import (
    Net,
    Sites,
    error_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)

from lightning_fed import client_models, newest_complete_checkpoint
from lightning_fed.federation.checkpoints import durable_files

pytestmark = pytest.mark.integration
PERSONAL = {"own_parameters": "head.*", "float_buffers": "local"}
ONLY_LAST = {"save_top_k": 0, "every_n_train_steps": 5}  # at the end of each round of two sites


class Start(Callback):
    """Notes the round in which training starts."""

    round = None

    def on_train_start(self, trainer, module):
        self.round = trainer.strategy.round


def fit(site, epochs, resume="last", name="dfedsam", folder="checkpoints", callbacks=(), saving=None, **options):
    options = {"data": "own", "optimizer_state": "keep", "timeout": 30.0, **options}
    keep = ModelCheckpoint(folder, **{"save_last": True, **(saving or {})})
    if options["data"] == "shared":  # one path on every node, where Lightning would make it absolute
        keep.dirpath, site = folder, 2
    module, start = Net(norm=True, dropout=0.2, momentum=0.5), Start()
    trainer = trainer_of(named(name, **options), epochs, [keep, start, *callbacks])
    path = newest_complete_checkpoint(folder) if resume == "newest" else resume
    trainer.fit(module, training_loader(site), validation_loader(site), ckpt_path=path)
    return weights_of(module), start.round


def whole_and_resumed(site, cases):
    results = []
    for number, options in enumerate(cases):
        folder = f"{options.pop('root', '.')}/{number}"
        whole = fit(site, 2, None, folder=f"{folder}-whole", **options)
        fit(site, 1, None, folder=folder, **options)
        results.append((whole, fit(site, 2, ("last", "newest")[number % 2], folder=folder, **options)))
    return results


def test_resuming_from_own_disks_is_exact(tmp_path):
    cases = [
        {"name": "fedavg", **PERSONAL},
        {"name": "dfedsam"},
        {"name": "modest"},
        {"name": "diloco"},
        {"name": "fedavg", "root": str(tmp_path), **PERSONAL},  # one folder for all
        {"name": "gossip", "data": "shared", "num_clients": 3},
    ]
    for rank in run_sites((1, 1, 1), tmp_path, whole_and_resumed, cases):
        for ((whole, _), (resumed, start)), case in zip(rank, cases):
            assert resumed == whole and start == 1, case
    for site in range(3):
        folder = tmp_path / f"site{site}" / "1"
        assert sorted(path.suffix[:11] for path in folder.iterdir()) == [".ckpt"] * 2 + [".federation"] * 2
        assert list(client_models(folder / "last.ckpt")) == [site]


@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_sites_of_several_ranks_resume_exactly(on_peer_loss, tmp_path):
    cases = [{"name": "diloco", **PERSONAL}, {"name": "dfedsam", "root": str(tmp_path)}]
    cases = [case | {"on_peer_loss": on_peer_loss} for case in cases]
    for rank in run_sites((2, 1), tmp_path, whole_and_resumed, cases):
        assert all(resumed == whole and start == 1 for (whole, _), (resumed, start) in rank)


def best_of_default_folder(site, root):
    module, keep = Net(), ModelCheckpoint(monitor="val/loss", mode="max")
    trainer = trainer_of(named("fedavg", data="own", **PERSONAL), 3, [keep], logger=CSVLogger(root or Path.cwd()))
    first = {}
    module.on_validation_end = lambda: first or first.update(weights_of(module))
    trainer.fit(module, training_loader(site), validation_loader(site))
    trainer.test(module, validation_loader(site), ckpt_path="best", verbose=False)
    return keep.best_model_path, weights_of(module) == first


@pytest.mark.parametrize("is_common", [False, True])
def test_best_is_each_sites_own_model_of_the_best_round(is_common, tmp_path):
    ranks = run_sites((1, 1), tmp_path, best_of_default_folder, tmp_path if is_common else None)
    for site, (path, is_first_model) in enumerate(ranks):
        root = tmp_path if is_common else tmp_path / f"site{site}"
        assert Path(path) == root / "lightning_logs/version_0/checkpoints/epoch=0-step=5.ckpt" and is_first_model


def fail_while_saving(site, epochs, nth, failure):
    """Site 1 fails at the nth time that it writes or commits ``last.ckpt``."""
    method, calls = "commit" if failure == "kill" else "__init__", []
    original = getattr(durable_files.StagedFile, method)

    def failing(self, *args):
        path = self.path if failure == "kill" else Path(args[1])
        if site == 1 and path.suffix == ".ckpt" and not calls.append(1) and len(calls) == nth:
            if failure == "kill":
                time.sleep(0.5)  # in which the others commit theirs
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError(errno.ENOSPC, "No space left on device")
        original(self, *args)

    setattr(durable_files.StagedFile, method, failing)
    return error_of(fit, site, epochs, saving=ONLY_LAST)


def fit_last_only(site, epochs):
    return fit(site, epochs, saving=ONLY_LAST)


def test_kills_between_the_commits_of_two_disks(tmp_path):
    (tmp_path / "whole").mkdir()
    whole = run_sites((1, 1), tmp_path / "whole", fit_last_only, 4)
    for nth in (1, 3, 1):  # in the first save, in a later one, and in that one again
        run_sites((1, 1), tmp_path, fail_while_saving, 4, nth, "kill")
    assert run_sites((1, 1), tmp_path, fit_last_only, 4) == [(weights, 2) for weights, _ in whole]
    assert not any(tmp_path.glob("site*/checkpoints/*.previous"))


def test_a_full_disk_is_named_and_loses_nothing(tmp_path):
    for error in run_sites((1, 1), tmp_path, fail_while_saving, 4, 3, "full"):
        assert error.startswith("OSError") and "site 1 (rank 1): OSError: [Errno 28]" in error
    assert [start for _, start in run_sites((1, 1), tmp_path, fit_last_only, 4)] == [2, 2]


def try_to_resume(site):
    return error_of(fit_last_only, site, 4)


def test_a_lost_disk_never_restarts_the_run(tmp_path):
    run_sites((1, 1), tmp_path, fit_last_only, 2)
    shutil.rmtree(tmp_path / "site1/checkpoints")
    for error in run_sites((1, 1), tmp_path, try_to_resume):
        assert "No checkpoint is complete on all disks" in error and "'site 1 (rank 1)': []" in error
    with pytest.raises(ValueError, match=r"has only clients .0.*needs clients .0, 1."):
        trainer = trainer_of(named("dfedsam", num_clients=2, optimizer_state="keep"), 4)
        trainer.fit(Net(norm=True), training_loader(0), ckpt_path=tmp_path / "site0/checkpoints/last.ckpt")


def fit_and_report(site, epochs):
    store, rank = torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"])), os.environ["RANK"]

    class Report(Callback):
        def on_train_start(self, trainer, module):
            store.set(f"began/{rank}", str(trainer.global_step))

        def on_train_batch_start(self, trainer, module, batch, index):
            store.set(f"step/{trainer.global_step}/{rank}", "")

    try:
        return fit(site, epochs, "newest" if site else "last", callbacks=[Report()], saving={"every_n_train_steps": 2})
    except RuntimeError:  # another site was killed
        return None


@pytest.mark.slow
def test_thirty_kills_at_random_moments(tmp_path):
    sizes, epochs, draw = (1, 1, 2), 50, random.Random(0)
    (tmp_path / "whole").mkdir()
    whole = run_sites(sizes, tmp_path / "whole", fit_and_report, epochs)
    starts, saved, while_saving = [], 0, 0
    for kill in range(30):
        with Sites(sizes, tmp_path, fit_and_report, epochs) as sites:
            starts.append(int(sites.await_key("began/0", timeout=120)))
            assert {int(sites.await_key(f"began/{rank}")) for rank in range(4)} == {starts[-1]}
            assert starts[-1] >= saved
            step = starts[-1] + draw.randrange(8)
            sites.await_key(f"step/{step}/3")  # the last site is the largest, so it takes every step
            saved = step - step % 2
            time.sleep(draw.uniform(0, 0.05))
            while kill % 2 and not any(tmp_path.glob("site*/checkpoints/*.writing")):
                time.sleep(0.001)
            sites.kill(draw.randrange(4))
        while_saving += any(tmp_path.glob("site*/checkpoints/*/unfinished"))
    print(f"resumed at steps {starts}; {while_saving} kills left an unfinished save")
    assert while_saving >= 10
    assert [weights for weights, _ in run_sites(sizes, tmp_path, fit_and_report, epochs)] == [w for w, _ in whole]
