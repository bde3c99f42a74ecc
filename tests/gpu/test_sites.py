"""A site with two GPUs and NCCL, next to a site with a CPU."""

import atexit
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from gpu.emulation import nccl
from gpu.processes import emulate, needs_emulation
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from site_runs import Net, distance, named, run_sites, trainer_of, training_loader, validation_loader, weights_of

from lightning_fed.features.sites.subgroups import abort_groups

pytestmark = pytest.mark.gpu
NAMES = {"raise": ["fedavg", "gossip", "econtrol", "co2"], "drop": ["diloco", "gossip", "modest"]}


def fit(site, name, mode, on_gpus, *callbacks):
    devices = {"accelerator": "gpu", "devices": 2} if on_gpus else {}
    trainer = trainer_of(named(name, data="own", on_peer_loss=mode), callbacks=callbacks, **devices)
    trainer.fit(Net(norm=True), training_loader(site), validation_loader(site))
    return trainer


def train(site, mode, gpu_site=None, is_emulated=False):
    if site == gpu_site and is_emulated:
        emulate()
        nccl.install()
    weights = []
    for name in NAMES[mode]:
        trainer = fit(site, name, mode, site == gpu_site, ModelCheckpoint(name, monitor="val/loss"))
        weights.append(weights_of(trainer.lightning_module))
    ranks, calls = trainer.strategy.federation.ranks.site, len(nccl.log)
    assert dist.get_backend(ranks.group) == "nccl" if site == gpu_site else not calls
    assert ranks.of_first(lambda: torch.ones(2, device=ranks.device)).tolist() == [1, 1]
    assert len(nccl.log) == calls, "ranks must not wait for other sites in an NCCL collective"

    with mock.patch.object(atexit, "register") as register, pytest.raises(ZeroDivisionError):
        fit(site, "fedavg", mode, site == gpu_site, LambdaCallback(on_train_end=lambda *_: 1 / 0))
    assert (mock.call(abort_groups) in register.call_args_list) == (site == gpu_site)
    if site == gpu_site:
        abort_groups()
        assert not dist.is_initialized()
    return weights, nccl.log


@pytest.mark.parametrize("mode", NAMES)
def test_sites_follow_the_rules_of_nccl_and_match_cpus(mode, tmp_path_factory):
    expected, _ = run_sites((2, 1), tmp_path_factory.mktemp("cpu"), train, mode)[0]
    found, logs = zip(*run_sites((2, 1), tmp_path_factory.mktemp("gpu"), train, mode, 0, needs_emulation(2)))
    nccl.replay(logs)
    for weights in found:
        assert max(map(distance, weights, expected)) < 1e-4
