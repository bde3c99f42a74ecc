"""``doctor --full``: the list of checks, the processes that isolate them, and the Markdown report."""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import NamedTuple

from torch.multiprocessing.spawn import ProcessException

from lightning_fed._lightning import LightningEnvironment
from lightning_fed.cli.doctor import device_checks, performance, rank_checks
from lightning_fed.cli.doctor.cluster import Cluster, SingleProcess
from lightning_fed.cli.doctor.processes import run_processes
from lightning_fed.cli.doctor.workload import Unavailable
from lightning_fed.federation.exchange.process_groups import destroy_groups

TIMEOUTS_PER_CHECK = 10


class HardwareCheck(NamedTuple):
    """``run`` returns its finding, raises ``Unavailable`` to be skipped, or raises anything else to fail."""

    run: Callable[[Cluster], str]
    ranks: int = 1
    needs_gpu: bool = False


class Verdict(NamedTuple):
    status: str
    finding: str
    log: str = ""


CHECKS = {
    "32-true": HardwareCheck(partial(device_checks.check_precision, precision="32-true")),
    "16-mixed": HardwareCheck(partial(device_checks.check_precision, precision="16-mixed"), needs_gpu=True),
    "bf16-mixed": HardwareCheck(partial(device_checks.check_precision, precision="bf16-mixed")),
    "compiled module": HardwareCheck(device_checks.check_compiled),
    "CUDA graphs": HardwareCheck(partial(device_checks.check_compiled, mode="reduce-overhead"), needs_gpu=True),
    "reused outputs": HardwareCheck(device_checks.check_reused_outputs),
    "replaced storage": HardwareCheck(device_checks.check_replaced_storage),
    "alignment": HardwareCheck(device_checks.check_alignment),
    "W&B resume": HardwareCheck(device_checks.check_wandb),
    "skipped layers": HardwareCheck(rank_checks.check_skipped_layers, ranks=2),
    "sharded bf16-mixed": HardwareCheck(rank_checks.check_sharded_precision, ranks=2),
    "sharded timeout": HardwareCheck(rank_checks.check_sharded_timeout, ranks=2),
    "sharded saving": HardwareCheck(rank_checks.check_sharded_saving, ranks=2, needs_gpu=True),
    "DP-SGD noise": HardwareCheck(performance.check_private_noise, needs_gpu=True),
    "RandK indices": HardwareCheck(performance.check_random_indices, needs_gpu=True),
    "RNN dropout": HardwareCheck(performance.time_rnn_dropout, needs_gpu=True),
    "ResNet-18 sequential": HardwareCheck(performance.check_speed),
    "ResNet-18 vectorized": HardwareCheck(partial(performance.check_speed, vectorized=True)),
    "ResNet-18 memory": HardwareCheck(performance.check_memory, needs_gpu=True),
}


def run_checks(checks: Mapping[str, HardwareCheck], cluster: Cluster, header: str, path: Path, verbose: bool) -> int:
    """Returns the exit code. The report is rewritten after each check, so an interrupted run leaves one too."""
    verdicts: dict[str, Verdict] = {}
    for name, check in checks.items():
        print(f"{name + ':':<23}", end="", flush=True)
        status, finding, log = verdicts[name] = run_isolated(check, cluster)
        print(f"{status}, {finding}", *([log] if verbose else []), sep="\n", flush=True)
        path.write_text(markdown(header, verdicts, len(checks)), encoding="utf-8")
    print(f"{summary(verdicts, len(checks))} Report: {path}")
    return int(any(verdict.status == "FAILED" for verdict in verdicts.values()))


def run_isolated(check: HardwareCheck, cluster: Cluster) -> Verdict:
    """Run a check in new processes, so that a crash, a hang or a CUDA error cannot affect the next one."""
    if check.needs_gpu and cluster.accelerator == "cpu":
        return Verdict("skipped", "needs a GPU")
    if check.ranks > cluster.devices:
        return Verdict("skipped", f"needs --devices {check.ranks} or more")
    environment = LightningEnvironment if check.ranks > 1 else SingleProcess
    cluster = replace(cluster, environment=environment, devices=check.ranks)
    with tempfile.TemporaryDirectory(prefix="doctor-") as directory:
        log, result = Path(directory, "log"), Path(directory, "result")
        log.touch()
        try:
            arguments = check, cluster, LightningEnvironment().main_port, log, result
            run_processes(run_rank, arguments, check.ranks, start_method(cluster))
        except ProcessException as error:
            output = log.read_text(errors="replace")
            cause = "timed out; raise --timeout if it was only slow" if "Timeout (" in output else error.msg
            return Verdict("FAILED", cause.strip().splitlines()[-1], output + error.msg)
        status, finding = result.read_text().split(" ", 1)
        return Verdict(status, finding, log.read_text(errors="replace"))


def start_method(cluster: Cluster) -> str:
    """A fork server saves the imports of each check, but CUDA would fail if one of them had initialized it."""
    if cluster.accelerator != "cpu" or sys.platform != "linux":
        return "spawn"
    multiprocessing.set_forkserver_preload([__name__, "timm"])
    return "forkserver"


def run_rank(rank: int, check: HardwareCheck, cluster: Cluster, port: int, log: Path, result: Path) -> None:
    with log.open("a") as output:
        for descriptor in (1, 2):
            os.dup2(output.fileno(), descriptor)
    faulthandler.enable()
    faulthandler.dump_traceback_later(TIMEOUTS_PER_CHECK * cluster.timeout, exit=True)
    os.environ["WANDB_ERROR_REPORTING"] = "false"
    try:
        outcome = f"ok {check.run(cluster.join(rank, port) if check.ranks > 1 else cluster)}"
    except Unavailable as reason:
        outcome = f"skipped {reason}"
    destroy_groups()
    if rank == 0:
        result.write_text(outcome)


def summary(verdicts: Mapping[str, Verdict], total: int) -> str:
    counts = Counter(verdict.status for verdict in verdicts.values())
    return f"Of {total} checks, {counts['ok']} passed, {counts['FAILED']} failed and {counts['skipped']} were skipped."


def markdown(header: str, verdicts: Mapping[str, Verdict], total: int) -> str:
    table, logs = ["| Check | Result | Finding |", "|---|---|---|"], []
    for name, (status, finding, log) in verdicts.items():
        cell = finding.strip().replace("|", r"\|").replace("\n", "<br>")
        table.append(f"| {name} | {status} | {cell} |")
        if status == "FAILED":
            logs += [f"## {name}", indent(log.strip(), "    ")]
    parts = ["# lightning-fed doctor", indent(header, "    "), summary(verdicts, total), "\n".join(table), *logs]
    return "\n\n".join(parts) + "\n"
