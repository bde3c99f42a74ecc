"""Arguments, process start-up and report of ``lightning-fed doctor``."""

from __future__ import annotations

import argparse
import logging
import os
import platform
import sys
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch.multiprocessing import ProcessExitedException

import lightning_fed
from lightning_fed._lightning import LightningEnvironment, lightning
from lightning_fed.checks import check_counts, check_seconds, given
from lightning_fed.cli.doctor.bandwidth import measure_bandwidth
from lightning_fed.cli.doctor.cluster import Cluster, SingleProcess, launched_cluster
from lightning_fed.cli.doctor.processes import run_processes
from lightning_fed.cli.doctor.training import STRATEGIES, compare, fit, resumed_fit, weights_of
from lightning_fed.cli.errors import ConciseParser
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks


def main(argv: list[str]) -> int:
    """Run the checks; returns 0 if all pass and 1 otherwise."""
    parser = ConciseParser(
        "lightning-fed doctor",
        description="Check training, resuming and bandwidth on this node, or under torchrun or srun.",
    )
    add = parser.add_argument
    add("--accelerator", choices=["auto", "cpu", "gpu", "cuda"], default="auto", help="default: GPUs if present")
    add("--devices", type=int, help="ranks per node (default: the launcher's, else one per GPU, else 1)")
    add("--backend", help="process group backend (default: nccl on GPUs, gloo on CPUs)")
    add("--dir", help="directory for temporary checkpoints (default on several nodes: the current one)")
    add("--timeout", type=float, default=120.0, help="seconds to wait for another rank (default: 120)")
    add("--megabytes", type=int, default=32, help="message size of the bandwidth test (default: 32)")
    add("--verbose", action="store_true", help="show Lightning's messages and the traceback of a failure")
    add("--full", action="store_true", help="also check precisions, compilation, sharding, speed and memory (slow)")
    add("--report", type=Path, help="Markdown file that --full writes (default: doctor-report.md)")
    options = parser.parse_args(argv)
    try:
        cluster = choose_cluster(options)
        report = choose_report(options, cluster)
    except ValueError as error:
        parser.error(str(error))
    if cluster.rank == 0:
        print(describe_environment(cluster), flush=True)
    if report is not None:
        from lightning_fed.cli.doctor.full import CHECKS, HardwareCheck, run_checks

        checks = {"basic checks": HardwareCheck(partial(run_basic_checks, options), cluster.devices), **CHECKS}
        return run_checks(checks, cluster, describe_environment(cluster), report, options.verbose)
    if cluster.environment is not LightningEnvironment:
        return Doctor(cluster, options).run()
    try:
        run_processes(run_local_rank, (cluster, options, LightningEnvironment().main_port), cluster.devices)
    except ProcessExitedException as error:
        print(f"FAILED: {error}", file=sys.stderr)
        return 1
    return 0


def choose_cluster(options: argparse.Namespace) -> Cluster:
    """Combine the options with the launcher's ranks and the devices present.

    Raises:
        ValueError: if they contradict each other.
    """
    check_counts(megabytes=options.megabytes, **given(devices=options.devices))
    check_seconds(timeout=options.timeout)
    if options.dir is not None and not os.path.isdir(options.dir):
        raise ValueError(f"--dir {options.dir} is not a directory. Create it, or choose another one.")
    gpus = torch.cuda.device_count()
    on_gpus = gpus > 0 if options.accelerator == "auto" else options.accelerator != "cpu"
    devices = options.devices or (max(gpus, 1) if on_gpus else 1)
    cluster = launched_cluster() or Cluster(LightningEnvironment if devices > 1 else SingleProcess, devices)
    if options.devices not in (None, cluster.devices):
        raise ValueError(f"The launcher has started {cluster.devices} ranks per node, not {devices}. Omit --devices.")
    if on_gpus and cluster.devices > gpus:
        raise ValueError(
            f"{cluster.devices} GPU(s) needed, but torch {torch.__version__} sees {gpus}. Check the driver and "
            "CUDA_VISIBLE_DEVICES, start fewer ranks, or pass --accelerator cpu."
        )
    accelerator, backend = ("cuda", "nccl") if on_gpus else ("cpu", "gloo")
    return replace(cluster, accelerator=accelerator, backend=options.backend or backend, timeout=options.timeout)


def choose_report(options: argparse.Namespace, cluster: Cluster) -> Path | None:
    """The file that ``--full`` writes, or None without that option.

    Raises:
        ValueError: if the file cannot be written, or a launcher has started the command.
    """
    if not options.full:
        if options.report is not None:
            raise ValueError("Only --full writes a report. Add --full, or omit --report.")
        return None
    if cluster.environment not in (SingleProcess, LightningEnvironment):
        raise ValueError("--full starts its own ranks on one node. Run it without torchrun, or with srun --ntasks 1.")
    path = options.report or Path("doctor-report.md")
    try:
        path.open("a").close()
    except OSError as error:
        raise ValueError(f"Cannot write {path}: {error.strerror}. Choose another file with --report.") from error
    return path


def run_local_rank(rank: int, cluster: Cluster, options: argparse.Namespace, port: int) -> None:
    sys.exit(Doctor(cluster.join(rank, port), options).run())


def run_basic_checks(options: argparse.Namespace, cluster: Cluster) -> str:
    """The checks that run without ``--full``, as one of its checks."""
    doctor = Doctor(cluster, options)
    doctor.check()
    return "\n  ".join([f"on {cluster.devices} rank(s)", *doctor.lines])


def format_line(title: str, text: str) -> str:
    return f"{title + ':':<18}{text}"


def describe_environment(cluster: Cluster) -> str:
    facts = {
        "python": f"{platform.python_version()} on {platform.platform()}",
        **{package.__name__: package.__version__ for package in (lightning_fed, lightning, torch)},
        "CUDA": f"{torch.version.cuda or 'not in this torch build'}, {torch.cuda.device_count()} GPU(s) visible",
        "NCCL": ".".join(map(str, torch.cuda.nccl.version())) if dist.is_nccl_available() else "not available",
        "devices": f"{cluster.devices} x {cluster.accelerator} on {cluster.num_nodes} node(s)",
        "backend": str(cluster.backend) if cluster.world_size > 1 else "none (one rank)",
    }
    return "\n".join(format_line(*fact) for fact in facts.items())


def describe(device: torch.device) -> str:
    if device.type != "cuda":
        return f"{platform.node()}, {device}"
    card = torch.cuda.get_device_properties(device)
    return f"{platform.node()}, {device}, {card.name}, {card.total_memory / 2**30:.0f} GiB"


@contextmanager
def quiet() -> Iterator[None]:
    """Hide Lightning's advice, which concerns the test model."""
    level = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(level)


class Doctor:
    """The checks of one rank. They stop at the first failure, after which the ranks may be out of step."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.cluster, self.options = cluster, options
        self.stage = "CPU reference"
        self.lines: list[str] = []

    def check(self) -> None:
        """Raises at the first failure."""
        with nullcontext() if self.options.verbose else quiet():
            self._check_network(self._check_training())

    def run(self) -> int:
        """Returns the exit code."""
        try:
            self.check()
            self.stage = "shutdown"
            destroy_groups()
        except Exception as error:
            if self.options.verbose:
                traceback.print_exc()
            where = f"{self.stage} on rank {self.cluster.rank} ({platform.node()})"
            print(f"FAILED: {where}: {type(error).__name__}: {error}", file=sys.stderr, flush=True)
            return 1
        self._report("result", "all checks passed")
        return 0

    def _check_training(self) -> torch.device:
        """Returns the device on which this rank has trained."""
        cluster, clients = self.cluster, max(4, 2 * self.cluster.world_size)
        directory = self.options.dir or (os.getcwd() if cluster.num_nodes > 1 else None)
        # Computed first: once a process group exists, Lightning uses it in every Trainer.
        references = {name: weights_of(fit(name, Cluster(), clients)) for name in STRATEGIES}
        for name, reference in references.items():
            self.stage = f"{name} fit"
            trainer = fit(name, cluster, clients)
            self._report(self.stage, f"ok, {compare(weights_of(trainer), reference, 'one CPU process')}")
            self.stage = f"{name} resume"
            resumed = weights_of(resumed_fit(name, cluster, clients, directory))
            self._report(self.stage, f"ok, {compare(resumed, weights_of(trainer), 'the uninterrupted run')}")
        return trainer.strategy.root_device

    def _check_network(self, device: torch.device) -> None:
        self.stage = "bandwidth"
        ranks = Ranks(self.cluster.rank, self.cluster.world_size, device)
        for rank, description in enumerate(ranks.gather_plain(describe(device))):
            self._report(f"rank {rank}", description)
        if ranks.world_size == 1:
            self._report("bandwidth", "not measured (one rank)")
            return
        for (one, other), rate in measure_bandwidth(device, self.options.megabytes * 10**6).items():
            self._report("bandwidth", f"rank {one} <-> {other}: {rate / 1e9:.3g} GB/s per direction")

    def _report(self, title: str, text: str) -> None:
        if self.cluster.rank == 0:
            self.lines.append(format_line(title, text))
            print(self.lines[-1], flush=True)
