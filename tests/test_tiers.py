"""Every test belongs to one tier, and CI runs all tiers but the slow one."""

import re
import subprocess
from functools import cache
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
from gpu.training import ONE_PER_FAMILY
from tiers import COSTLY, SAMPLED, left_out, listed

TESTS = Path(__file__).parent
ROOT = TESTS.parent
TIERS = "test", "test-integration", "test-gpu", "test-slow"


@cache
def selections(target):
    """The marker expressions of the pytest commands that a target runs."""
    command = ["make", "--dry-run", "--old-file", ".venv/installed", target]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return re.findall(r'bin/pytest .*-m "([^"]+)"$', printed, re.MULTILINE)


@cache
def defined_tests():
    files = {path: path.read_text() for path in TESTS.rglob("*.py")}
    names = {path: re.findall(r"^def (test_\w+)", text, re.MULTILINE) for path, text in files.items()}
    return [(path, name) for path in names for name in names[path]]


@pytest.mark.parametrize(("integration", "gpu", "slow"), product([False, True], repeat=3))
def test_any_markers_select_exactly_one_tier(integration, gpu, slow):
    markers = {"integration": integration, "gpu": gpu, "slow": slow}
    tiers = [tier for tier in TIERS for expression in selections(tier) if eval(expression, markers)]
    assert tiers == ["test-slow" if slow else "test-gpu" if gpu else "test-integration" if integration else "test"]


def test_ci_runs_all_tiers_but_the_slow_one():
    calls = re.findall(r"^make ([a-z -]+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert {*" ".join(calls).split()} >= {*TIERS[:-1], "docs", "demo"}


def test_pytest_finds_every_test():
    tests = defined_tests()
    assert [(path, name) for path, name in tests if not path.name.startswith("test_")] == []
    assert len({*tests}) == len(tests), "a test hides another of the same name"


@pytest.mark.parametrize("file", [COSTLY, SAMPLED], ids=lambda file: file.stem)
def test_the_listed_tests_exist(file):
    defined = {f"{path.relative_to(TESTS).as_posix()}::{name}" for path, name in defined_tests()}
    assert listed(file).keys() - defined == set()


def test_a_sample_of_a_grid_has_every_value():
    grid = [SimpleNamespace(name=f"test[{a}-{b}]", values=(a, b)) for a, b in product(range(4), range(3))]
    kept = [case.values for case in grid if case not in left_out(grid, 4)]
    assert len(kept) == 4 and [len({*axis}) for axis in zip(*kept)] == [4, 3]


def test_every_family_of_the_manual_has_a_strategy_in_ci():
    table = (ROOT / "docs/strategies/choosing.md").read_text().partition("| Family |")[2].partition("\n\n")[0]
    families = [names for row in table.splitlines() if (names := re.findall(r'`"([\w-]+)"`', row))]
    assert len(families) > 10 and [names for names in families if not {*names} & {*ONE_PER_FAMILY}] == []
