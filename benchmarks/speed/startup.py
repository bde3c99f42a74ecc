"""Seconds until the package is imported, and until the program has printed its help, against Lightning alone.

Each side is a process of its own, and the two take turns, so a busy machine slows both. CPU time, with its children's.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from resource import RUSAGE_CHILDREN, getrusage
from statistics import median

TASKS = {
    "import": ("import lightning", "import lightning_fed.data, lightning_fed.modules"),
    "--help": (
        "from lightning.pytorch.cli import LightningCLI; LightningCLI(args=['--help'])",
        "import sys, lightning_fed_command; sys.argv.append('--help'); lightning_fed_command.main()",
    ),
}


def cpu_seconds(program: str) -> float:
    before = getrusage(RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-c", program], stdout=subprocess.DEVNULL, check=True)
    after = getrusage(RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=10)
    repeats = parser.parse_args().repeats
    print("| what | Lightning, s | lightning_fed, s | ratio |\n| --- | --- | --- | --- |")
    for task, programs in TASKS.items():
        for program in programs:
            cpu_seconds(program)  # reads files and writes bytecode
        pairs = [[cpu_seconds(program) for program in programs] for _ in range(repeats)]
        plain, ours = (median(side) for side in zip(*pairs))
        ratios = [ours / plain for plain, ours in pairs]
        print(f"| {task} | {plain:.2f} | {ours:.2f} | {median(ratios):.2f} ({min(ratios):.2f} - {max(ratios):.2f}) |")


if __name__ == "__main__":
    main()
