"""The package follows the program's choice of ``lightning.pytorch`` or ``pytorch_lightning``."""

import ast
import inspect
import os
import pkgutil
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from ranks import SEARCH_PATH

from lightning_fed import FedAvgStrategy, _lightning
from lightning_fed._lightning import choice
from lightning_fed._lightning.choice import STANDALONE, UNIFIED, VARIABLE
from lightning_fed.callbacks import Grokfast
from lightning_fed.modules import ImageClassifier

HUB = Path(_lightning.__file__)


def test_no_other_source_file_imports_lightning():
    statement = re.compile(r"^\s*(from|import) (lightning|pytorch_lightning|lightning_fabric)\b", re.MULTILINE)
    assert [path for path in HUB.parents[1].rglob("*.py") if statement.search(path.read_text())] == [HUB]


def test_both_packages_provide_the_same_names():
    (choice,) = [node for node in ast.parse(HUB.read_text()).body if isinstance(node, ast.If)]
    unified, standalone = (
        {alias.name: node.module for node in branch if isinstance(node, ast.ImportFrom) for alias in node.names}
        for branch in (choice.body, choice.orelse)
    )
    assert standalone == {
        name: module.replace(UNIFIED, STANDALONE).replace("lightning.fabric", "lightning_fabric")
        for name, module in unified.items()
    }
    assert [name for name, module in standalone.items() if not hasattr(import_module(module), name)] == []


def test_lightning_still_has_the_private_attributes():
    missing = []
    for path, names in _lightning.PRIVATE_ATTRIBUTES.items():
        owner = pkgutil.resolve_name(f"{UNIFIED}.{path}")
        source = "".join(inspect.getsource(cls) for cls in owner.__mro__ if cls.__module__.startswith("lightning."))
        defined = {*dir(owner), *re.findall(r"self\.(\w+)", source)}
        missing += [f"{path}.{name}" for name in names.split() if name not in defined]
    assert missing == []


OLD, NEW = "import pytorch_lightning as pl\n", "import lightning as L\n"
CHOOSE = "from _lightning_choice import choose_package; print(choose_package())\n"
FILES = {
    "site-packages/_lightning_choice.py": Path(choice.__file__).read_text(),
    "site-packages/lightning/__init__.py": "Trainer = LightningModule = object",
    "site-packages/pytorch_lightning/__init__.py": "Trainer = LightningModule = object",
    "site-packages/library/__init__.py": OLD + NEW,
    "site-packages/library-1.dist-info/METADATA": "Name: library\nRequires-Dist: pytorch-lightning>=2\n",
    "project/__init__.py": "from .model import Net",
    "project/model.py": OLD + "class Net(pl.LightningModule): ...",
    "helper.py": NEW + "trainer = L.Trainer()",
    "fit.yaml": "model: project.Net\nlogger: lightning.pytorch.loggers.CSVLogger",
    "compare.yaml": "base: [fit.yaml]",
}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "arguments", "expected"),
    [
        (CHOOSE, [], UNIFIED),
        (OLD + CHOOSE, [], STANDALONE),
        (CHOOSE + "from pytorch_lightning import Trainer", [], STANDALONE),
        (CHOOSE + "import project", [], STANDALONE),
        (CHOOSE + "import library", [], STANDALONE),
        ("import library\n" + CHOOSE, [], STANDALONE),
        ("import library\n" + CHOOSE + NEW, [], UNIFIED),
        (OLD + CHOOSE + NEW, [], UNIFIED),
        (OLD + CHOOSE + "import project, helper", [], UNIFIED),
        (NEW + CHOOSE + OLD + "pl.Trainer()", [], STANDALONE),
        (f"if False: import lightning as pl\nelse: {OLD}{CHOOSE}pl.Trainer()", [], STANDALONE),
        (f"{CHOOSE}try: {OLD}except ImportError: {NEW}", [], STANDALONE),
        (f"import os; os.environ[{VARIABLE!r}] = {STANDALONE!r}\n{CHOOSE}{NEW}L.Trainer()", [], STANDALONE),
        (CHOOSE, ["--model=project.Net"], STANDALONE),
        (CHOOSE, ["--config", "compare.yaml"], STANDALONE),
    ],
)
def test_the_choice_with_stand_ins_for_lightning(tmp_path, program, arguments, expected):
    for name, text in {**FILES, "main.py": program}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for start in (["main.py"], ["-c", program]):
        assert run(tmp_path, tmp_path / "site-packages", "-S", *start, *arguments).strip() == expected


def run(folder, path, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(path)}
    result = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True, timeout=600
    )
    assert result.returncode == 0, result.stderr[-3000:]
    return result.stdout


def test_an_unknown_package_is_rejected(monkeypatch):
    monkeypatch.setenv(VARIABLE, "pl")
    with pytest.raises(ValueError, match=f"{VARIABLE}='pl' must be"):
        choice.choose_package()


def test_a_mismatch_names_the_fix():
    other, fix = import_module(STANDALONE), f"{VARIABLE}={STANDALONE}"
    for options in ({"strategy": "fedavg"}, {"strategy": FedAvgStrategy()}, {"callbacks": [Grokfast()]}):
        with pytest.raises(ValueError, match=fix):
            other.Trainer(**options)
    plain = other.Trainer(strategy="ddp", accelerator="cpu", logger=False)
    with pytest.raises(ValueError, match=fix):
        plain.fit(ImageClassifier(model="mlp", num_classes=10, image_size=8))


PROGRAM = """
import sys

import torch
from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, MoDeSTStrategy
from lightning_fed.callbacks import Grokfast
from lightning_fed.cli import FederatedCLI
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier
from pytorch_lightning import Trainer, seed_everything

def fit(strategy, devices=1, clients=4):
    seed_everything(0)
    module = ImageClassifier(model="mlp", num_classes=10, image_size=8)
    start = torch.nn.utils.parameters_to_vector(module.parameters())
    options = dict(accelerator="cpu", max_epochs=1, limit_train_batches=2, logger=False, callbacks=[Grokfast()])
    Trainer(strategy=strategy, devices=devices, **options).fit(module, DigitsDataModule(num_clients=clients))
    update = torch.nn.utils.parameters_to_vector(module.parameters()) - start
    assert update.norm() > 0
    return update

if __name__ == "__main__":
    fit("fedavg", clients=1)
    fit(DFedSAMStrategy(num_clients=4))
    fit(EControlStrategy(num_clients=4))
    fit(MoDeSTStrategy(num_clients=4, sample_size=2))
    cli = FederatedCLI(["fit", "--config=fit.yaml"])
    best = cli.trainer.checkpoint_callback.best_model_path
    resumed = FederatedCLI(["fit", "--config=fit.yaml", "--trainer.max_epochs=2", f"--ckpt_path={best}"])
    assert isinstance(resumed.trainer, Trainer) and resumed.trainer.strategy.round == 2
    alone = fit(FedAvgStrategy(num_clients=4))
    torch.testing.assert_close(fit(FedAvgStrategy(num_clients=4, start_method="spawn"), devices=2), alone)
    assert "lightning" not in sys.modules
    print("all checked")
"""
CONFIG = """
model: {class_path: ImageClassifier, init_args: {model: mlp, num_classes: 10, image_size: 8}}
data: {class_path: DigitsDataModule, init_args: {num_clients: 4}}
trainer:
  accelerator: cpu
  max_epochs: 1
  strategy: {class_path: FedAvgStrategy, init_args: {num_clients: 4, local_steps: 2}}
  logger: {class_path: lightning.pytorch.loggers.CSVLogger, init_args: {save_dir: runs}}
"""


@pytest.mark.integration
def test_a_pytorch_lightning_program_with_sorted_imports(tmp_path):
    (tmp_path / "main.py").write_text(PROGRAM)
    (tmp_path / "fit.yaml").write_text(CONFIG)
    assert "all checked" in run(tmp_path, SEARCH_PATH, "main.py")
