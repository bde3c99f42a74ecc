"""Rank-to-rank bandwidth, measured with the point-to-point calls that gossip uses."""

from __future__ import annotations

import time
from itertools import combinations

import torch
import torch.distributed as dist

from lightning_fed.federation.exchange.collective import begin
from lightning_fed.federation.exchange.process_groups import communication_device

ALL_PAIRS_UP_TO = 8  # ranks; larger jobs measure a ring
REPETITIONS = 4  # the fastest counts; the first also opens the connection


def measure_bandwidth(device: torch.device, message_bytes: int) -> dict[tuple[int, int], float]:
    """Bytes per second and direction for pairs of ranks, one pair at a time; collective."""
    rank, size, device = dist.get_rank(), dist.get_world_size(), communication_device(device)
    ring = [(first, (first + 1) % size) for first in range(size)]
    rates = {}
    for pair in combinations(range(size), 2) if size <= ALL_PAIRS_UP_TO else ring:
        seconds = torch.zeros(1, device=device)
        if rank in pair:
            seconds += min(time_swap(sum(pair) - rank, device, message_bytes) for _ in range(REPETITIONS))
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        rates[pair] = message_bytes / seconds.item()
    return rates


def time_swap(peer: int, device: torch.device, message_bytes: int) -> float:
    """Seconds to send one message to a peer and receive one from it.

    Raises:
        RuntimeError: if the received message is corrupted.
    """
    sent = torch.full((message_bytes,), 1 + dist.get_rank() % 255, dtype=torch.uint8, device=device)
    received = torch.zeros_like(sent)
    synchronize = torch.get_device_module(device).synchronize
    synchronize()
    start = time.perf_counter()
    begin([dist.P2POp(dist.irecv, received, peer), dist.P2POp(dist.isend, sent, peer)])()
    synchronize()
    seconds = time.perf_counter() - start
    if not (received == 1 + peer % 255).all():
        raise RuntimeError(f"The message from rank {peer} arrived corrupted. With NCCL, try NCCL_P2P_DISABLE=1.")
    return seconds
