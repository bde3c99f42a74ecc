"""A pytest plugin that moves the costly tests of ``make test`` to the integration tier, and records which they are."""

from collections import defaultdict
from pathlib import Path
from statistics import mean

import pytest

COSTLY = Path(__file__).with_name("costly_tests.txt")
HEADER = "# Written by `make costly-tests`: unmarked tests that run in the integration tier, with seconds per case.\n"
LIMIT = 0.25  # seconds per case


def function_of(nodeid):
    return nodeid.partition("[")[0].removeprefix("tests/")


def costly_tests():
    return {line.split()[0] for line in COSTLY.read_text().splitlines() if not line.startswith("#")}


def write_costly(seconds):
    """``seconds`` has the mean duration of a case, by test function."""
    lines = [f"{name} {each:.1f}\n" for name, each in sorted(seconds.items()) if each > LIMIT]
    COSTLY.write_text(HEADER + "".join(lines))


class Recorder:
    def __init__(self):
        self.seconds = defaultdict(lambda: defaultdict(float))

    def pytest_runtest_logreport(self, report):
        if "essential" not in report.keywords:
            self.seconds[function_of(report.nodeid)][report.nodeid] += report.duration

    def pytest_sessionfinish(self, exitstatus):
        if exitstatus == pytest.ExitCode.OK:
            write_costly({name: mean(cases.values()) for name, cases in self.seconds.items()})


def pytest_addoption(parser):
    parser.addoption("--record-costly", action="store_true", help=f"ignore {COSTLY.name}, and write it anew")


def pytest_configure(config):
    if config.getoption("record_costly") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    costly = set() if config.getoption("record_costly") else costly_tests()
    for item in items:
        if function_of(item.nodeid) in costly and not item.get_closest_marker("essential"):
            item.add_marker(pytest.mark.integration)
