"""A pytest plugin that assigns costly tests to later tiers, from two lists of test functions.

``costly_tests.txt`` moves unmarked tests to the integration tier. ``sampled_tests.txt`` says how many of a function's
integration or GPU cases CI runs; the others are slow.
"""

from collections import defaultdict
from pathlib import Path
from statistics import mean
from zlib import crc32

import pytest

COSTLY, SAMPLED = (Path(__file__).with_name(f"{name}_tests.txt") for name in ("costly", "sampled"))
HEADER = "# Written by `make costly-tests`: unmarked tests that run in the integration tier, with seconds per case.\n"
LIMIT = 0.2  # seconds per case


def function_of(nodeid):
    return nodeid.partition("[")[0].removeprefix("tests/")


def listed(path):
    """The number beside each test function in a list."""
    lines = [line.split() for line in path.read_text().splitlines() if line and not line.startswith("#")]
    return {name: float(number) for name, number in lines}


def write_costly(seconds):
    """``seconds`` has the mean duration of a case, by test function."""
    lines = [f"{name} {each:.1f}\n" for name, each in sorted(seconds.items()) if each > LIMIT]
    COSTLY.write_text(HEADER + "".join(lines))


def left_out(cases, count):
    """All but ``count`` cases. Those that stay have as many different values of each parameter as possible."""

    def values(case):
        return {*enumerate(case.name.partition("[")[2].removesuffix("]").split("-"))}

    rest, seen = sorted(cases, key=lambda case: crc32(case.name.encode())), set()
    for _ in range(min(count, len(cases))):
        rest.remove(chosen := max(rest, key=lambda case: len(values(case) - seen)))
        seen |= values(chosen)
    return rest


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
    costly, sampled = {} if config.getoption("record_costly") else listed(COSTLY), listed(SAMPLED)
    in_ci = defaultdict(list)
    for item in items:
        name, markers = function_of(item.nodeid), {marker.name for marker in item.iter_markers()}
        if name in costly and "essential" not in markers:
            item.add_marker(pytest.mark.integration)
            markers.add("integration")
        if name in sampled and markers & {"integration", "gpu"} and "slow" not in markers:
            in_ci[name].append(item)
    for name, cases in in_ci.items():
        for item in left_out(cases, int(sampled[name])):
            item.add_marker(pytest.mark.slow)
