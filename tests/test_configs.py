"""Every configuration runs: shortened where it fits a CPU, parsed where it needs data and GPUs."""

from __future__ import annotations

import copy
import math
from inspect import isabstract
from pathlib import Path

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import Logger

import lightning_fed
from lightning_fed import AsynchronousStrategy, FALDStrategy, ServerStrategy
from lightning_fed.cli import FederatedCLI
from lightning_fed.federation.strategy import FederatedStrategy

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")]

CONFIGS = Path(__file__).parents[1] / "configs"
SMALL = ("DigitsDataModule", "ModularArithmeticDataModule", "TextDataModule")
ON_A_CPU = sorted(path.name for path in CONFIGS.glob("*.yaml") if any(data in path.read_text() for data in SMALL))
# Those of generators are trained in test_fashion_generators.py.
REPRODUCTIONS = sorted(path for path in CONFIGS.glob("reproductions/*.yaml") if "Unshuffled" not in path.read_text())
TABLES = "table.yaml", "table_sites.yaml"  # see test_tabular_model and test_every_site
OTHERS = sorted({path.name for path in CONFIGS.glob("*.yaml")} - {*ON_A_CPU, *TABLES})

STRATEGIES = [getattr(lightning_fed, name) for name in lightning_fed.__all__ if name.endswith("Strategy")]
CONFIGURED = "".join(path.read_text() for path in CONFIGS.glob("**/*.yaml"))
OTHER_SERVERS = [
    strategy
    for strategy in STRATEGIES
    if issubclass(strategy, ServerStrategy) and not isabstract(strategy) and strategy.__name__ not in CONFIGURED
]
EPOCHS = {"fedbuff": 3, "pfedgate": 3}  # instead of one, after which their models are no better than the untrained one
# After one epoch only their clients have learned: grokking generalizes late, and the others' average is at chance.
BY_TRAINING_DATA = ("grokking.yaml", "fedbn.yaml", "modest-elastic.yaml")


class WithBaseline(FederatedCLI):
    """Keeps the untrained model. After one round accuracy is often near chance, so a fixed bound would say little."""

    def before_fit(self) -> None:
        self.untrained = copy.deepcopy(self.model)

    def after_fit(self) -> None:
        self.metrics = dict(self.trainer.callback_metrics)  # testing clears them
        super().after_fit()
        self.metrics |= self.trainer.callback_metrics

    def assert_has_learned(self, split: str, untrained_split: str) -> None:
        """The run's loss or accuracy is better than the untrained model's in plain Lightning, by more than rounding."""
        trainer = silent_trainer("auto")
        evaluate = trainer.test if untrained_split == "test" else trainer.validate
        before, after = evaluate(self.untrained, self.datamodule, verbose=False)[0], self.metrics
        loss, accuracy = (float(after[f"{split}/{name}"]) for name in ("loss", "acc"))
        assert math.isfinite(loss) and 0 < accuracy <= 1
        assert loss < before[f"{untrained_split}/loss"] - 1e-4 or accuracy > before[f"{untrained_split}/acc"] + 0.05


@pytest.mark.parametrize("name", ON_A_CPU)
def test_a_configuration_trains(name: str, in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if name != "quickstart.yaml":  # figures are still built, but rendering them takes longer than the training
        monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, path, **_: Path(path).touch())
    epochs = EPOCHS.get(Path(name).stem, 1)
    short = f"--trainer.max_epochs {epochs} --trainer.devices 1 --trainer.enable_model_summary false"
    logger = "--trainer.logger CSVLogger --trainer.logger.save_dir runs"
    cli = WithBaseline(["fit", "--config", str(CONFIGS / name), *short.split(), *logger.split()])
    if isinstance(cli.trainer.strategy, FederatedStrategy):
        assert cli.trainer.strategy.round >= 1
    if name in BY_TRAINING_DATA:
        cli.assert_has_learned("train", "val")
    else:
        cli.assert_has_learned("test", "test")
    assert not cli.config.fit.test_after_fit or math.isfinite(cli.metrics["test/loss"])


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("personalized/*.yaml")), ids=lambda path: path.stem)
def test_a_personalized_configuration_trains(path: Path, in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, path, **_: Path(path).touch())
    epochs = EPOCHS.get(path.stem, 1)
    cli = WithBaseline(["fit", f"--config={path}", f"--trainer.max_epochs={epochs}", "--trainer.accelerator=cpu"])
    assert cli.trainer.strategy.round == epochs
    cli.assert_has_learned("val", "val")


@pytest.mark.parametrize("name", OTHERS)
def test_a_configuration_for_gpus_is_valid(name: str, in_tmp_path: Path) -> None:
    cli = FederatedCLI(
        ["--config", str(CONFIGS / name), "--trainer.accelerator", "cpu", "--trainer.devices", "1"], run=False
    )
    assert isinstance(cli.trainer, Trainer) and all(isinstance(logger, Logger) for logger in cli.trainer.loggers)
    assert cli.trainer.strategy.num_clients == cli.datamodule.num_clients >= 100


@pytest.mark.parametrize("path", REPRODUCTIONS, ids=lambda path: path.stem)
def test_a_reproduction_trains(path: Path, in_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    count = 2000 if path.stem.startswith(("pfllib", "modest")) else 400  # enough for each of their clients
    samples = torch.randint(256, (count, 1, 28, 28), dtype=torch.uint8), torch.arange(count) % 10
    monkeypatch.setattr("lightning_fed.data.vision.read_published", lambda *_, **__: samples)
    short = ["--trainer.limit_train_batches", "2", "--trainer.limit_val_batches", "2"] if "pfllib" in path.stem else []
    short += ["--trainer.check_val_every_n_epoch", "1"]
    cli = FederatedCLI(["fit", "--config", str(path), "--trainer.max_epochs", "1", *short])
    assert cli.trainer.global_step >= 1 and cli.trainer.callback_metrics["val/loss"].isfinite()


@pytest.mark.parametrize("strategy", OTHER_SERVERS)
def test_a_server_without_a_configuration_takes_that_of_another(
    strategy: type[ServerStrategy], in_tmp_path: Path
) -> None:
    neighbour = "fedbuff.yaml" if issubclass(strategy, AsynchronousStrategy) else "fedavg.yaml"
    args = ["--config", str(CONFIGS / neighbour), "--trainer.strategy.class_path", strategy.__name__]
    everybody = ["--trainer.strategy.init_args.cohort_size", "null"] if strategy is FALDStrategy else []
    trainer = FederatedCLI([*args, *everybody, "--trainer.devices", "1"], run=False).trainer
    assert type(trainer.strategy) is strategy and trainer.strategy.num_clients == 20


def test_a_strategy_is_named_on_the_command_line(in_tmp_path: Path) -> None:
    strategy = "--trainer.strategy DFedSAMStrategy --trainer.strategy.rho 0.05 --trainer.strategy.topology torus"
    rest = "--trainer.strategy.num_clients 20 --trainer.accelerator cpu --trainer.devices 1"
    cli = FederatedCLI(
        [*strategy.split(), *rest.split(), "--model", "ImageClassifier", "--data", "DigitsDataModule"], run=False
    )
    assert cli.trainer.strategy.local_rules[0].rho == 0.05
    assert type(cli.trainer.strategy.topology).__name__ == "Torus"
