"""A plain fit needs no optional feature, and imports the rest of the package only on first use."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[1]
MAX_IMPORTED_LINES = 35_000  # state the reason for a rise in its commit

PLAIN_FIT = f"""
import sys
from pathlib import Path

import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_fed

assert Path(lightning_fed.__file__).is_relative_to(Path.cwd())


def fit(epochs, checkpoint=None):
    trainer = pl.Trainer(strategy=lightning_fed.FedAvgStrategy(num_clients=2), max_epochs=epochs, accelerator="cpu")
    trainer.fit(BoringModel(), ckpt_path=checkpoint)
    assert trainer.current_epoch == epochs
    return trainer.checkpoint_callback.best_model_path


checkpoint = fit(1)
files = [Path(module.__file__) for name, module in sys.modules.items() if name.startswith("lightning_fed")]
lines = sum(len(file.read_bytes().splitlines()) for file in files)
assert lines <= {MAX_IMPORTED_LINES}, lines
assert Path(checkpoint).is_file()
fit(2, checkpoint)
assert "lightning_fed.features" not in sys.modules
"""

FIRST_USES = """
from jsonargparse import ArgumentParser
from lightning.pytorch.strategies import Strategy, StrategyRegistry

assert lightning_fed.files.idx.__name__ == "lightning_fed.files.idx"
assert not hasattr(lightning_fed.strategies, "missing")
assert StrategyRegistry["scaffold"].get("description") == lightning_fed.ScaffoldStrategy.__doc__.splitlines()[0]
assert type(lightning_fed.strategies.gossip.gossip.GossipStrategy(method="tracking")).__name__ == "DSGTStrategy"

assert "lightning_fed.strategies.gossip.dfedsam" not in sys.modules
parser = ArgumentParser()
parser.add_argument("--strategy", type=Strategy)
config = parser.parse_args(["--strategy=DFedSAMStrategy", "--strategy.topology=Ring"]).strategy
assert config.class_path == "lightning_fed.DFedSAMStrategy"
assert config.init_args.topology.class_path == "lightning_fed.topology.Ring"
lightning_fed.DFedSAMStrategy(method="tracking")  # creates a class of the same name
assert parser.parse_args(["--strategy=DFedSAMStrategy"]).strategy.class_path == config.class_path
assert {*lightning_fed.__all__} <= {*dir(lightning_fed)}
"""


def copy_package(folder: Path, features: tuple[str, ...] = ()) -> None:
    """Copy the package, and delete all features but these."""
    package = shutil.copytree(ROOT / "lightning_fed", folder / "lightning_fed")
    shutil.copytree(ROOT / "lightning_fed_command", folder / "lightning_fed_command")
    for feature in (package / "features").iterdir():
        if feature.is_dir() and feature.name not in features:
            shutil.rmtree(feature)


def run(folder: Path, program: str, *arguments: str) -> None:
    (folder / "program.py").write_text(program)
    command, environment = [sys.executable, "program.py", *arguments], os.environ | {"PYTHONPATH": str(folder)}
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr


def test_plain_fit_resume_and_first_uses_without_any_feature(tmp_path: Path) -> None:
    copy_package(tmp_path)
    run(tmp_path, PLAIN_FIT + FIRST_USES)


@pytest.mark.parametrize(
    ("features", "options"),
    [
        (("vectorized", "wandb_logging"), ()),
        ((), ("--trainer.strategy.clients_per_step=1", "--trainer.logger=true", "--trainer.devices=1")),
    ],
    ids=["as shipped", "without any feature"],
)
def test_quickstart_needs_only_the_features_that_it_selects(
    tmp_path: Path, features: tuple[str, ...], options: tuple[str, ...]
) -> None:
    copy_package(tmp_path, features)
    arguments = ["fit", f"--config={ROOT / 'configs/quickstart.yaml'}", "--trainer.max_epochs=1", *options]
    run(tmp_path, "from lightning_fed_command import main\n\nmain()\n", *arguments)
    assert any(tmp_path.rglob("last.ckpt"))
