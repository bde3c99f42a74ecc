"""examples/sites, with ranks that start faster than those of `make demo-sites`."""

import runpy
import sys

import pytest
from documentation import ROOT
from site_runs import run_sites

EXAMPLE = ROOT / "examples/sites"


def train(site):
    sys.argv = ["train.py"]
    runpy.run_path(str(EXAMPLE / "train.py"), run_name="__main__")


@pytest.mark.integration
def test_the_sites_of_the_demo_equal_their_simulation(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    demo = runpy.run_path(str(EXAMPLE / "demo.py"))
    del sys.modules["train"]
    sites = [tmp_path / f"site{site}" for site in range(3)]
    demo["write_data"](sites)
    run_sites((1, 1, 1), tmp_path, train)
    for name in ("fedavg", "dfedsam", "modest", "econtrol"):
        accuracy, difference = demo["compare"](name, sites, tmp_path / "simulation")
        assert accuracy > 0.85 and difference <= 1e-6, name
