"""Federations with one GPU per rank: in a process group, and fault-tolerant."""

import os
import signal

import lightning.pytorch as pl
import numpy as np
import pytest
from elastic_ranks import ElasticRanks
from gpu.emulation import device
from gpu.processes import emulate, needs_emulation, run_gpu_ranks
from gpu.training import FAMILIES_OR_ALL, SaveAfter, cpu_reference, fit, result, strategy

pytestmark = pytest.mark.gpu

RESUMED = ["scaffold", "dfedsam", "econtrol", "modest"]


def weights(trainer):
    """The first layer with its adapters, and the validation loss for strategies without a global model."""
    found = result(trainer)
    return np.concatenate([found[name].numpy().ravel() for name in found if name.startswith(("net.0.", "val/loss"))])


def assert_only_own_device_was_used():
    if device.is_installed():
        assert device.counts()["touched"] == 1 << int(os.environ["LOCAL_RANK"])


def train_all(names, folder):
    found = []
    for name in names:
        callbacks = [SaveAfter(folder / f"{name}.ckpt")] if name in RESUMED else []
        found.append((name, weights(fit(strategy(name), devices=2, callbacks=callbacks))))
    for name in RESUMED:
        found.append((name, weights(fit(strategy(name, rows_device="cpu"), devices=2, resume=folder / f"{name}.ckpt"))))
    assert_only_own_device_was_used()
    return found


@FAMILIES_OR_ALL
def test_every_strategy_on_two_gpus_matches_one_cpu(names, tmp_path):
    first, second = run_gpu_ranks(2, train_all, names, tmp_path)
    np.testing.assert_equal(first, second)
    for name, found in first:
        np.testing.assert_allclose(found, weights(cpu_reference(name)), rtol=0, atol=1e-4, err_msg=name)


class KillSecondRank(pl.Callback):
    def on_train_epoch_start(self, trainer, module):
        if trainer.global_rank == 1 and trainer.current_epoch == 1:
            os.kill(os.getpid(), signal.SIGKILL)


def train_fault_tolerant(is_emulated, names, callbacks):
    if is_emulated:
        emulate()
    found = {}
    for name in names:
        trainer = fit(strategy(name, on_peer_loss="drop", ping_timeout=5.0), devices=2, callbacks=[*callbacks])
        found[name] = trainer.strategy.round, weights(trainer)
    assert_only_own_device_was_used()
    return found


def test_fault_tolerant_ranks_match_one_cpu():
    names = ["fedavg", "gossip", "dfedsam", "modest"]
    with ElasticRanks(2, train_fault_tolerant, needs_emulation(2), names, []) as ranks:
        results = ranks.results(300)
    for name in names:
        np.testing.assert_array_equal(results[0][name][1], results[1][name][1])
        if name != "modest":  # its aggregators take whichever models arrive first
            np.testing.assert_allclose(results[0][name][1], weights(cpu_reference(name)), rtol=0, atol=1e-4)


@pytest.mark.parametrize("name", ["fedavg", "gossip"])
def test_training_survives_a_killed_rank(name):
    with ElasticRanks(2, train_fault_tolerant, needs_emulation(2), [name], [KillSecondRank()]) as ranks:
        results = ranks.results(300)
    assert list(results) == [0] and results[0][name][0] == 2
