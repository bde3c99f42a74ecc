"""Whether a long fit grows: memory, live objects, open files, threads, and the time that a round takes."""

from __future__ import annotations

import ctypes
import gc
import mmap
import sys
import tempfile
import threading
import time
from functools import partial

import numpy as np
import psutil
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from scipy import stats
from torch.utils.data import DataLoader

from benchmarks.fault_tolerance.chaos_ranks import Place, Ranks
from benchmarks.fault_tolerance.chaos_run import ELASTIC, STRATEGIES, Run, module_of, shards, strategy_of, trainer_of

SAVE_EVERY_ROUNDS, WARM_UP_ROUNDS = 100, 20
BLOCK = 50  # rounds from one look to the next
SECONDS = 6 * 3600.0
ELASTIC_RANKS = 2
# What is looked at, and the smallest growth over half of the run that counts: resident memory comes in pages, and a
# machine that does other things as well is now faster, now slower.
MEMORY, SECONDS_A_ROUND = "resident memory, bytes", "time of a round, s"
SMALLEST = {
    MEMORY: mmap.PAGESIZE,
    "allocated by C, bytes": mmap.PAGESIZE,
    "blocks allocated by Python": 50.0,
    "live objects": 50.0,
    "open files": 1.0,
    "child processes": 1.0,
    "threads": 1.0,
    "keys in the store": 1.0,
    SECONDS_A_ROUND: 0.0,
}
SMALLEST_SHARE = 0.05  # of the time of a round
RUNS = {name: {"strategy": name} for name in STRATEGIES} | {
    f"elastic {name}": {"strategy": name, "elastic": True, "ranks": ELASTIC_RANKS} for name in ELASTIC
}


class Heap(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = [("counts", ctypes.c_size_t * 10)]


LIBC, MAPPED, IN_USE = ctypes.CDLL(None), 4, 7


def allocated() -> float:
    """Bytes that malloc has given out, NaN without glibc. Resident memory also counts the gaps between them."""
    if not hasattr(LIBC, "mallinfo2"):
        return np.nan
    LIBC.mallinfo2.restype = Heap
    counts = LIBC.mallinfo2().counts
    return counts[MAPPED] + counts[IN_USE]


def held() -> dict[str, float]:
    """What this process has of the system's things."""
    gc.collect()
    process = psutil.Process()
    return {
        MEMORY: process.memory_info().rss,
        "allocated by C, bytes": allocated(),
        "blocks allocated by Python": sys.getallocatedblocks(),
        "live objects": len(gc.get_objects()),
        "open files": process.num_fds(),
        "child processes": len(process.children(recursive=True)),
        "threads": threading.active_count(),
    }


class Meter(Callback):
    """Looks at the end of each block of rounds.

    Attributes:
        looks: a row for each, a column for each quantity of ``SMALLEST``. It has its memory from the start, or that
            would be seen to grow.
    """

    def __init__(self, rounds: int) -> None:
        self.looks = np.full((rounds // BLOCK, len(SMALLEST)), np.nan)
        self._since = time.perf_counter()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if (trainer.current_epoch + 1) % BLOCK:
            return
        seconds = (time.perf_counter() - self._since) / BLOCK
        peers = getattr(trainer.strategy, "peers", None)
        keys = 0 if peers is None else peers.network.store.client.num_keys()
        look = {**held(), "keys in the store": keys, SECONDS_A_ROUND: seconds}
        self.looks[trainer.current_epoch // BLOCK] = [look[quantity] for quantity in SMALLEST]
        self._since = time.perf_counter()


def fit_for_long(run: Run) -> tuple[dict[str, float], dict[str, float], np.ndarray]:
    """A short fit, to have everything imported, then a long one; what is held after each, and during the long one."""
    after = []
    for epochs in (WARM_UP_ROUNDS, run.epochs):
        seed_everything(0, verbose=False)
        meter = Meter(epochs)
        save = ModelCheckpoint(run.folder, "{epoch}", save_last=True, every_n_epochs=SAVE_EVERY_ROUNDS)
        trainer = trainer_of(run, strategy_of(run, local_steps=1), meter, save, max_epochs=epochs)
        data, held_out = shards()
        trainer.fit(module_of(run), DataLoader(data, 12, shuffle=True), DataLoader(held_out, 64))
        del trainer
        after.append(held())
    return after[0], after[1], meter.looks


def growth(values: np.ndarray) -> tuple[float, float]:
    """Growth in 1,000 rounds over the second half of a run, and half the width of its 95 % confidence interval."""
    second = values[len(values) // 2 :]
    line = stats.linregress(np.arange(len(second)) * BLOCK / 1000, second)
    return float(line.slope), float(line.stderr * stats.t.ppf(0.975, len(second) - 2))


def measure_soak(names: list[str], rounds: int) -> int:
    """Print a table, and return how many quantities grow."""
    print("| strategy | rounds | | at half | at the end | growth in 1,000 rounds, 95 % | after the fit | verdict |")
    print("|---|---|---|---|---|---|---|---|", flush=True)
    failed = 0
    for name in names:
        with tempfile.TemporaryDirectory(prefix="chaos-") as folder:
            run = Run(folder=folder, epochs=rounds, **RUNS[name])
            with Ranks(run.ranks, partial(fit_for_long, run), store=Place() if run.elastic else None) as ranks:
                end = ranks.ends(SECONDS)[0]
        if end.value is None:
            raise RuntimeError(end.error)
        short, long, looks = end.value
        for values, (quantity, smallest) in zip(looks.T, SMALLEST.items()):
            slope, error = growth(values)
            least = (smallest or SMALLEST_SHARE * values.mean()) / (rounds / 2000)
            stays = quantity in ("open files", "child processes", "threads") and long[quantity] > short[quantity]
            grows = slope - error > least or stays
            failed += grows
            after = f"{short[quantity]:,.0f} -> {long[quantity]:,.0f}" if quantity in short else ""
            numbers = f"{values[len(values) // 2]:,.6g} | {values[-1]:,.6g} | {slope:,.3g} +- {error:.2g}"
            verdict = "grows" if grows else "flat"
            print(f"| {name} | {rounds:,} | {quantity} | {numbers} | {after} | {verdict} |", flush=True)
    return failed
