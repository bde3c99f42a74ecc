"""The public API of every release is still there."""

import json
from importlib import import_module

import pytest
from compat.api_snapshot import ROOT, SNAPSHOTS, breaks, describe, describe_functions, resolve

from lightning_fed.compat.api.moved import MOVED

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated")

# Where 4a2a8ab contradicts 9fc7b35. The later release wins, and docs/upgrading.md lists each of these.
CONTRADICTIONS = {
    "EControlStrategy": ["positions"],
    "FedAvgStrategy": ["positions"],
    "GossipStrategy": ["positions"],
    "GenerativeMetrics": ["positions"],
    "SharpnessAware": ["positions"],
    "FDistill": ["positions"],
    "load_denoiser": ["positions"],
    "NeuralCollapseMonitor": ["default every_n_epochs"],
    "SharpnessMonitor": ["default every_n_epochs", "default num_batches"],
    "fixed_settings": ["kind"],
    "setup_algorithm": ["removed bank", "required rows"],
}
# Arguments of 9fc7b35 that keep their position under a new name.
RENAMED = {"time_embedding": "parametrisation", "class_labels": "condition", "block_KB": "block_LB", "bank": "rows"}


@pytest.mark.parametrize("release", sorted(file.stem for file in SNAPSHOTS.glob("*.json")))
def test_names_and_signatures_of_a_release_are_kept(release):
    broken = {}
    for path, old in json.loads((SNAPSHOTS / f"{release}.json").read_text()).items():
        try:
            new = describe(resolve(path))
        except (ImportError, AttributeError, KeyError):
            broken[path] = ["removed"]
            continue
        excused = []
        if release == "9fc7b35":
            excused = CONTRADICTIONS.get(path.replace(":", ".").rpartition(".")[2], [])
            if old and new:
                old["positional"] = [n if n in new["positional"] else RENAMED.get(n, n) for n in old["positional"]]
        if found := [change for change in breaks(old, new) if change not in excused]:
            broken[path] = found
    assert not broken, f"Keep these working through lightning_fed/compat/api/: {broken}"


def test_the_upgrade_page_lists_every_contradiction():
    page = (ROOT / "docs/upgrading.md").read_text()
    assert [name for name in CONTRADICTIONS if f"`{name}" not in page] == []


def test_every_moved_module_can_be_imported():
    for old, new in MOVED.items():
        assert all(import_module(f"lightning_fed.{path}") for path in [old, *new.split()])


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (lambda a, b=1, *, c=2: None, []),
        (lambda a: None, ["removed b", "positions"]),
        (lambda a, c=2, b=1: None, ["positions"]),
        (lambda a, b=2: None, ["default b"]),
        (lambda a, b: None, ["required b"]),
        (lambda a, b=1, *, c: None, ["required c"]),
    ],
)
def test_breaking_changes_are_detected(changed, expected):
    assert breaks(describe_functions([lambda a, b=1: None]), describe_functions([changed])) == expected
