"""Every registered strategy stays within the peak device memory that the memory guide gives for it."""

import gc
import math
import re
from collections import Counter
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from federations import samples
from gpu.emulation.device import sites
from gpu.processes import run_emulated
from gpu.training import STRATEGIES, Net, fit, strategy
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed.federation.exchange import compressed_channel, mixing

pytestmark = pytest.mark.gpu

GUIDE = Path(__file__).parents[2] / "docs/guides/memory.md"
CLIENTS = 4
SLACK = 0.5  # model copies, for activations and working buffers
BLOCK_BYTES = 2**15  # working buffers have a fixed size, so they are scaled down with the model


def documented_copies(name):
    (formula,) = re.findall(rf"^\| ([\d c+]+) \|.*`{name}`", GUIDE.read_text(), re.MULTILINE)
    terms = [term.split() for term in formula.replace("c", str(CLIENTS)).split("+")]
    return sum(math.prod(map(int, factors)) for factors in terms)


def wide_network(momentum):
    module = Net(norm=False, optimizer=partial(torch.optim.SGD, momentum=momentum))
    module.net[3] = nn.Sequential(nn.Linear(16, 128), *(nn.Linear(128, 128) for _ in range(4)), nn.Linear(128, 16))
    return module


@patch.multiple(mixing, GPU_BLOCK_BYTES=BLOCK_BYTES, TRAVEL_BYTES=BLOCK_BYTES)
@patch.multiple(compressed_channel, GPU_BLOCK_BYTES=BLOCK_BYTES)
def peak_copies(name, momentum=0.0, clients=CLIENTS):
    """The peak of two rounds in model copies, without the weights, gradients and momentum of plain training."""
    module, loader = partial(wide_network, momentum), DataLoader(samples(4 * clients), 2)
    gc.disable()  # freeing the tensors of an earlier test would hide new ones
    try:
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        fit(strategy(name, num_clients=clients), module=module, data=[loader], limit_val_batches=0)
    finally:
        gc.enable()
    size = sum(parameter.nbytes for parameter in module().parameters())
    return (torch.cuda.max_memory_allocated() - before) / size - 2 - bool(momentum)


def test_plain_lightning_is_the_baseline():
    assert run_emulated(peak_copies, "auto") == pytest.approx(0, abs=0.1)


@pytest.mark.parametrize("name", STRATEGIES)
def test_documented_peak(name):
    assert run_emulated(peak_copies, name) <= documented_copies(name) + SLACK


@pytest.mark.parametrize("name", ["fedavg", "gossip", "dfedsam"])
def test_optimizer_state_adds_one_copy_per_client(name):
    assert 0 < run_emulated(peak_copies, name, 0.5) - documented_copies(name) <= CLIENTS - 1 + SLACK


def offloaded(clients, steps):
    """The peak bytes on the device, and the transfers that rows and optimizer states make in one round."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before, loader = torch.cuda.memory_allocated(), DataLoader(samples(2 * steps * clients), 2)
    chosen = strategy("fedavg", num_clients=clients, rows_device="cpu")
    with sites() as seen:
        fit(chosen, module=partial(wide_network, 0.9), data=[loader], limit_val_batches=0, max_epochs=1)
    moves = Counter()
    for (kind, operation, place), count in seen.items():
        if kind == "ops" and "copy" in operation and re.search(r"\b(rows|training_states)\.py", place):
            moves[place] += count
    return torch.cuda.max_memory_allocated() - before, moves.total()


def test_offloading_moves_a_client_once_per_round_each_way():
    (few, moves), (many, more_moves) = run_emulated(offloaded, 10, 3), run_emulated(offloaded, 100, 3)
    assert many <= 1.1 * few
    assert more_moves - moves == 2 * 90
