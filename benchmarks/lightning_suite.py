"""Lightning's own tests, with one of our strategies in the place of the one that it chooses for one CPU device.

Prints the tests that fail only with our strategy, grouped by error (docs/reference/lightning-compatibility.md). Needs
a checkout of Lightning's repository at the installed release, and what its tests import: pytest-timeout, cloudpickle,
pytest-rerunfailures, pandas, tensorboard, tensorboardX.

    python -m benchmarks.lightning_suite CHECKOUT OUTCOMES --strategy FedAvgStrategy --tests trainer loops

OUTCOMES is a folder for what became of each test. Run again, the script goes on after the last one.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

Outcomes = dict[str, dict[str, Any]]  # of each test: how it ended, its error, and whether Lightning chose a strategy

LIGHTNINGS = "Lightning"


class Recorder:
    """Plugin of a run of pytest: swaps the strategy, and writes down what becomes of each test.

    Args:
        strategy: the name of ours; or :data:`LIGHTNINGS`, to swap nothing.
        outcomes: the file, one line of JSON for each test that begins or ends. Those that are in it are not run again.
        only: tests that are run; None for all.
    """

    def __init__(self, strategy: str, outcomes: Path, only: set[str] | None) -> None:
        self.strategy, self.outcomes, self.only = strategy, outcomes, only
        self.test, self.was_asked = "", False

    def pytest_configure(self) -> None:
        from lightning.pytorch.strategies import SingleDeviceStrategy
        from lightning.pytorch.strategies.launchers import _MultiProcessingLauncher, _SubprocessScriptLauncher
        from lightning.pytorch.trainer.connectors.accelerator_connector import _AcceleratorConnector

        import lightning_fed

        lightnings_choice = _AcceleratorConnector._choose_strategy

        def choose(connector: _AcceleratorConnector) -> Any:
            chosen = lightnings_choice(connector)
            if type(chosen) is not SingleDeviceStrategy or chosen.root_device.type != "cpu":
                return chosen
            self.was_asked = True
            self._write(self.test, "ended the process", "")  # until it is known to have ended otherwise
            return chosen if self.strategy == LIGHTNINGS else getattr(lightning_fed, self.strategy)(num_clients=1)

        def skip(launcher: Any, *args: Any, **kwargs: Any) -> None:
            pytest.skip("trains in several processes, for which it names a strategy itself")

        _AcceleratorConnector._choose_strategy = choose  # type: ignore[method-assign]
        for launcher in (_MultiProcessingLauncher, _SubprocessScriptLauncher):
            launcher.launch = skip  # type: ignore[method-assign]

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        wanted = {item.nodeid for item in items} if self.only is None else self.only
        wanted = wanted - read(self.outcomes).keys()
        items[:] = [item for item in items if item.nodeid in wanted]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.test, self.was_asked = nodeid, False
        self._write(nodeid, "ended the process", "")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or report.outcome != "passed":
            crash = getattr(report.longrepr, "reprcrash", None)
            self._write(report.nodeid, report.outcome, crash.message if crash else str(report.longrepr or ""))

    def _write(self, test: str, outcome: str, error: str) -> None:
        with self.outcomes.open("a") as file:
            entry = {"test": test, "outcome": outcome, "error": error, "chosen": self.was_asked}
            file.write(json.dumps(entry) + "\n")


def read(outcomes: Path) -> Outcomes:
    """The last word on each test."""
    lines = outcomes.read_text().splitlines() if outcomes.exists() else []
    return {entry["test"]: entry for entry in map(json.loads, lines)}


def run(checkout: Path, tests: Sequence[str], strategy: str, outcomes: Path, only: set[str] | None = None) -> Outcomes:
    """Run files or folders below the checkout's ``tests/tests_pytorch``, in a process of its own that may die."""
    while True:
        before = len(read(outcomes))
        request = json.dumps([strategy, str(outcomes.resolve()), None if only is None else sorted(only)])
        command = [sys.executable, __file__, "--inside", *tests]
        subprocess.run(command, cwd=checkout / "tests", input=request, text=True, stdout=subprocess.DEVNULL)
        if len(read(outcomes)) == before:
            return read(outcomes)


def run_inside(tests: Sequence[str]) -> None:
    """The other end of :func:`run`."""
    strategy, outcomes, only = json.load(sys.stdin)
    with tempfile.TemporaryDirectory() as scratch:
        options = ["-q", "-p", "no:cacheprovider", "--continue-on-collection-errors", "--timeout=60"]
        recorder = Recorder(strategy, Path(outcomes), None if only is None else set(only))
        arguments = [*options, f"--basetemp={scratch}/tests", *(f"tests_pytorch/{test}" for test in tests)]
        pytest.main(arguments, plugins=[recorder])


def by_error(outcomes: Outcomes, tests: set[str]) -> dict[str, list[str]]:
    """Tests by the first line of their error, the most frequent first."""
    found = defaultdict(list)
    for test in sorted(tests):
        found[(outcomes[test]["error"] or outcomes[test]["outcome"]).split("\n")[0]].append(test)
    return dict(sorted(found.items(), key=lambda item: -len(item[1])))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("outcomes", type=Path)
    parser.add_argument("--strategy", default="FedAvgStrategy")
    parser.add_argument("--tests", nargs="+", default=["."], help="below tests/tests_pytorch")
    options = parser.parse_args()
    options.outcomes.mkdir(parents=True, exist_ok=True)
    ours = run(options.checkout, options.tests, options.strategy, options.outcomes / f"{options.strategy}.jsonl")
    chosen = {test for test, entry in ours.items() if entry["chosen"]}
    failed = {test for test in chosen if ours[test]["outcome"] not in ("passed", "skipped")}
    plain = run(options.checkout, options.tests, LIGHTNINGS, options.outcomes / f"{LIGHTNINGS}.jsonl", failed)
    differ = {test for test in failed if plain[test]["outcome"] == "passed"}
    print(f"In {len(chosen)} of {len(ours)} tests Lightning chooses a strategy. With {options.strategy} in its place")
    print(f"{len(failed)} of them fail; {len(differ)} of these pass without it.\n")
    print("| tests | first of them | error |\n| --- | --- | --- |")
    for error, tests in by_error(ours, differ).items():
        print(f"| {len(tests)} | {tests[0]} | {error.replace('|', '/')} |")


if __name__ == "__main__":
    if "--inside" in sys.argv:
        run_inside(sys.argv[2:])
    else:
        main()
