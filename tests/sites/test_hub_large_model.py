"""A model of 1 GB passes through a hub that never holds it."""

import re
import resource
from pathlib import Path

import psutil
import pytest
import torch
from hub_runs import HubSites
from hubs import running_hub
from lightning.pytorch import LightningModule
from site_runs import named, trainer_of
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BLOCKS, BLOCK_SIZE = 50, 5_000_000


class Large(LightningModule):
    """A step adds the sample times the block's number to each weight."""

    def __init__(self):
        super().__init__()
        self.blocks = torch.nn.ParameterList(torch.zeros(BLOCK_SIZE) for _ in range(BLOCKS))

    def training_step(self, batch, batch_idx):
        return -batch.sum() * sum(number * block.sum() for number, block in enumerate(self.blocks, 1))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def fit(site):
    module = Large()
    trainer_of(named("fedavg", data="own"), epochs=1).fit(module, DataLoader(torch.tensor([site + 1.0])))
    ranges = [tuple(map(float, block.detach().aminmax())) for block in module.blocks]
    return ranges, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def test_a_model_of_one_gigabyte_needs_little_memory_and_no_storage_at_the_hub(tmp_path):
    if psutil.virtual_memory().available < 16e9:
        pytest.skip("needs 16 GB of free memory")
    with running_hub(tmp_path, ["north", "south"]) as hub, HubSites(hub, tmp_path, fit) as sites:
        ranges, site_peaks = zip(*sites.results(timeout=900))
        peak = 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{hub.server.process.pid}/status").read_text())[1])
        on_disk = sum(file.stat().st_size for file in hub.directory.rglob("*") if file.is_file())
        print(
            f"hub: {peak / 1e6:.0f} MB of memory, {on_disk / 1e3:.0f} kB on disk; site: {max(site_peaks) / 1e9:.1f} GB"
        )
        assert hub.stored_bytes() == 0 and on_disk < 1e6 and peak < 250e6
    assert ranges[0] == ranges[1] == [(1.5 * number, 1.5 * number) for number in range(1, BLOCKS + 1)]
