"""The scripts and the notebook of examples/ run as they are; Lightning reads from the environment to do it shortly."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import nbformat
import pytest
import torch
from documentation import ROOT
from federations import silent_trainer
from lightning.pytorch import LightningModule, Trainer
from nbclient import NotebookClient
from ranks import SEARCH_PATH
from sklearn.datasets import load_digits
from torchvision.transforms.functional import to_pil_image

EXAMPLES = ROOT / "examples"


@pytest.fixture
def short(in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Each `fit` and each evaluation ends after two batches."""
    monkeypatch.setenv("PL_TRAINER_FAST_DEV_RUN", "2")
    return in_tmp_path


def run(script: str, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> dict[str, Any]:
    monkeypatch.setattr(sys, "argv", [script, *arguments])
    return runpy.run_path(str(EXAMPLES / script), run_name="__main__")


@pytest.mark.integration
@pytest.mark.parametrize("script", ["own_module.py", "callbacks_alone.py", "timm_network.py", "lora.py"])
def test_a_script_runs(script: str, short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fit, initial = Trainer.fit, {}

    def fit_and_remember(trainer: Trainer, module: LightningModule, *data: Any) -> None:
        initial.update({name: value.detach().clone() for name, value in module.named_parameters()})
        fit(trainer, module, *data)

    monkeypatch.setattr(Trainer, "fit", fit_and_remember)
    trainer = run(script, monkeypatch)["trainer"]
    weights = dict(trainer.lightning_module.named_parameters())
    changed = {name for name, value in weights.items() if not torch.equal(value, initial[name])}
    assert trainer.global_step == 2 and all(value.isfinite().all() for value in weights.values())
    assert changed and all(weights[name].requires_grad for name in changed)
    assert script == "callbacks_alone.py" or trainer.strategy.exchange.total_bytes > 0


@pytest.mark.integration
def test_own_images_become_a_generator_for_diffusers(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = short / "pictures" / "train" / "digits"
    folder.mkdir(parents=True)
    for number, image in enumerate(load_digits().images[:8]):
        to_pil_image((image * 15).astype("uint8")).resize((40, 32)).save(folder / f"{number}.png")
    run("own_images.py", monkeypatch, "pictures")
    assert (short / "image.png").is_file()


@pytest.mark.integration
def test_torchrun_starts_two_processes(short: Path) -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    done = subprocess.run(
        [*command, str(EXAMPLES / "two_processes.py")],
        env={**os.environ, "PYTHONPATH": SEARCH_PATH},
        timeout=600,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    output = done.stdout + done.stderr
    assert "Starting with 2 processes" in output and "`max_steps=2` reached" in output, output


@pytest.mark.integration
def test_the_notebook_trains_on_one_device_and_on_two(in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", SEARCH_PATH)
    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", as_version=4)
    NotebookClient(notebook, timeout=300, resources={"metadata": {"path": str(in_tmp_path)}}).execute()
    accuracies = [float(cell.outputs[-1].data["text/plain"]) for cell in notebook.cells if cell.cell_type == "code"]
    assert len(accuracies) == 2 and min(accuracies) > 0.8


def test_consensus_based_optimization_follows_its_equations_and_finds_the_minimum(in_tmp_path: Path) -> None:
    names = runpy.run_path(str(EXAMPLES / "consensus_optimization.py"), run_name="__main__")
    assert names["module"].x.abs().max() < 0.05

    class ThreeParticles(names["ConsensusOptimization"]):
        def setup_algorithm(self, rows, exchange):
            rows[:, 0] = torch.tensor([-2, 0.5, 3])

    class Parabola(names["Rastrigin"]):
        def training_step(self, batch):
            return (self.x[0] - 1) ** 2

    strategy = ThreeParticles(alpha=2, drift=0.2, noise=0, num_clients=3)
    silent_trainer(strategy, precision="64-true").fit(Parabola(), torch.utils.data.DataLoader(torch.zeros(3)))
    x = torch.tensor([-2, 0.5, 3], dtype=torch.float64)
    for _ in range(3):
        weights = torch.exp(-2 * (x - 1) ** 2)
        x = x - 0.2 * (x - weights @ x / weights.sum())
    assert strategy.bank.rows.matrix[:, 0].tolist() == pytest.approx(x.tolist(), abs=1e-10)
    assert x.tolist() == pytest.approx([-0.733384, 0.546616, 1.826616], abs=5e-7)


def test_each_example_is_tested_and_fits_a_screen() -> None:
    tests = Path(__file__).read_text()
    for path in (path for path in EXAMPLES.iterdir() if path.suffix in (".py", ".ipynb")):
        assert f'"{path.name}"' in tests, f"{path.name} is not run here"
        assert path.suffix != ".py" or len(path.read_text().splitlines()) <= 45
