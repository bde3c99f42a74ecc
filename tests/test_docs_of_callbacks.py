"""The examples of the pages on callbacks, losses, metrics and optimizers run as they are written."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import yaml
from documentation import ROOT, example, execute
from federations import Classifier, clients, loaders, samples, silent_trainer
from lightning.pytorch import Trainer

from lightning_fed.callbacks import GeometryReport, Grokfast, SharpnessMonitor
from lightning_fed.cli import FederatedCLI
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ALDRKL, EquiangularHead, SpectralDecoupling

DOCS = ROOT / "docs"


def test_the_callbacks_of_the_readme_train_together(in_tmp_path: Path) -> None:
    trainer: Trainer = execute(ROOT / "README.md", example(ROOT / "README.md", "callbacks"))["trainer"]
    trainer.fit_loop.max_epochs = 5
    trainer.fit(Classifier(), *loaders(clients(4)))
    assert {"sharpness/top_eigenvalue", "nc/nc1", "sam/sharpness"} <= set(trainer.callback_metrics)
    assert list(in_tmp_path.rglob("geometry.png"))


@pytest.mark.integration
def test_the_examples_of_sharpness_aware_minimization_train(in_tmp_path: Path) -> None:
    names = execute(DOCS / "callbacks/sam.md", example(DOCS / "callbacks/sam.md", "sharpness"))
    for trainer in (names["trainer"], names["federated"]):
        trainer.fit(Classifier(), *loaders(clients(4)))
        assert trainer.callback_metrics["sam/fallbacks"] == 0 and trainer.callback_metrics["sam/rho"] in (0.05, 0.1)
    assert names["trainer"].callback_metrics["sam/sharpness"] > 0


@pytest.mark.integration
def test_the_example_of_schedule_free_optimizers_trains(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "extras/optimizers.md", example(DOCS / "extras/optimizers.md", "schedule_free"))["trainer"]
    assert trainer.callback_metrics["val/acc"] > 0.9


@pytest.mark.integration
def test_the_example_of_local_learning_trains(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "extras/local-learning.md", example(DOCS / "extras/local-learning.md", "local_learning"))[
        "trainer"
    ]
    assert trainer.callback_metrics["val/acc"] > 0.85


@pytest.mark.integration
def test_forward_gradients_and_binary_layers_train(in_tmp_path: Path) -> None:
    module = execute(DOCS / "extras/local-learning.md", example(DOCS / "extras/local-learning.md", "forward_gradient"))[
        "module"
    ]
    Trainer(max_epochs=1, accelerator="cpu", devices=1).fit(module, DigitsDataModule(num_clients=1, batch_size=64))
    trainer = execute(DOCS / "extras/binary-networks.md", example(DOCS / "extras/binary-networks.md", "binary"))[
        "trainer"
    ]
    assert trainer.callback_metrics["val/acc"] > 0.8


@pytest.mark.integration
def test_the_example_of_the_losss_geometry_trains(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "callbacks/loss-geometry.md", example(DOCS / "callbacks/loss-geometry.md", "geometry"))[
        "trainer"
    ]
    metrics = trainer.callback_metrics
    assert metrics["sharpness/top_eigenvalue"] > 1 and 0 < metrics["sharpness/stability"] < 3
    assert list(in_tmp_path.rglob("geometry.png")) and list(in_tmp_path.rglob("gram.png"))


@pytest.mark.integration
def test_the_monitors_of_the_page_are_drawn(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "callbacks/monitors.md", example(DOCS / "callbacks/monitors.md", "monitors"))["trainer"]
    trainer.fit(Classifier(), *loaders(clients(4)))
    assert {"coherence/noise_scale", "health/update_ratio", "spectrum/outliers"} <= set(trainer.callback_metrics)
    assert list(in_tmp_path.rglob("geometry.png"))


@pytest.mark.integration
def test_the_curvature_of_one_class_is_measured() -> None:
    monitor = execute(DOCS / "callbacks/monitors.md", example(DOCS / "callbacks/monitors.md", "one class"))["monitor"]
    silent_trainer("auto", callbacks=[monitor], max_epochs=1).fit(Classifier(), *loaders(samples(60)))
    assert set(dict(monitor.curves["smallest"])) == {0, 1}


@pytest.mark.parametrize("name", ["neural_collapse", "neural_collapse_metrics", "equiangular_head"])
@pytest.mark.integration
def test_the_examples_of_neural_collapse_run(name: str, in_tmp_path: Path) -> None:
    names = execute(DOCS / "callbacks/neural-collapse.md", example(DOCS / "callbacks/neural-collapse.md", name))
    if name == "neural_collapse":
        nc1, metrics = dict(names["monitor"].curves["nc1"]), names["trainer"].callback_metrics
        assert nc1[5] < nc1[1] and metrics["nc/nc1"] < metrics["nc/model.layer1/nc1"]  # falls with time and depth
    elif name == "neural_collapse_metrics":
        features, labels = names["features"], names["labels"]
        means = torch.stack([features[labels == label].mean(dim=0) for label in range(10)])
        torch.testing.assert_close(names["moments"].means, means, check_dtype=False, rtol=0, atol=1e-6)
        differs = torch.cdist(features, means).argmin(dim=1) != names["head"](features).argmax(dim=1)
        assert float(names["nearest"].compute()) == pytest.approx(float(differs.float().mean()))
    else:
        assert isinstance(names["model"].model.get_classifier(), EquiangularHead)
        assert names["model"](torch.randn(2, 1, 8, 8)).shape == (2, 10)


@pytest.mark.integration
def test_the_settings_of_the_monitors_are_read(in_tmp_path: Path) -> None:
    (block,) = example(DOCS / "callbacks/loss-geometry.md", "geometry", "yaml")
    Path("config.yaml").write_text(block)
    classes = ["--model", "ImageClassifier", "--data", "DigitsDataModule", "--trainer.accelerator", "cpu"]
    trainer = FederatedCLI(["--config", "config.yaml", *classes], run=False).trainer
    (monitor,) = [callback for callback in trainer.callbacks if isinstance(callback, SharpnessMonitor)]
    assert (monitor.every_n_epochs, monitor.batch_size) == (5, 512)
    assert any(isinstance(callback, GeometryReport) for callback in trainer.callbacks)


@pytest.mark.integration
def test_the_examples_of_losses_train(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "extras/losses.md", example(DOCS / "extras/losses.md", "losses"))["trainer"]
    assert trainer.callback_metrics["val/acc"] > 0.9
    module = execute(DOCS / "extras/losses.md", example(DOCS / "extras/losses.md", "mesa"))["Regularized"]()
    Trainer(max_epochs=1, accelerator="cpu", devices=1, limit_train_batches=2).fit(module, DigitsDataModule(1))
    assert module.loss.average is not None


@pytest.mark.integration
def test_the_settings_of_losses_are_read(in_tmp_path: Path) -> None:
    (block,) = example(DOCS / "extras/losses.md", "losses", "yaml")
    Path("config.yaml").write_text(block)
    arguments = ["--config", "config.yaml", "--data", "DigitsDataModule", "--trainer.accelerator", "cpu"]
    loss = FederatedCLI(arguments, run=False).model.loss
    assert isinstance(loss, SpectralDecoupling) and loss.lamb == 2 and isinstance(loss.loss, ALDRKL)


@pytest.mark.integration
def test_the_example_of_grokfast_filters_gradients(in_tmp_path: Path) -> None:
    page = DOCS / "callbacks/grokfast.md"
    trainer = execute(page, [example(page, "grokking")[0].replace("max_epochs=12", "max_epochs=1")])["trainer"]
    assert trainer.global_step == 100 and trainer.callback_metrics["grokfast/slow_ratio"] > 0


@pytest.mark.slow
def test_the_example_of_grokking_generalizes(in_tmp_path: Path) -> None:
    trainer = execute(DOCS / "callbacks/grokfast.md", example(DOCS / "callbacks/grokfast.md", "grokking"))["trainer"]
    assert trainer.callback_metrics["val/acc"] > 0.95


@pytest.mark.integration
def test_the_settings_of_grokking_are_read(in_tmp_path: Path) -> None:
    (block,) = example(DOCS / "callbacks/grokfast.md", "grokking", "yaml")
    Path("config.yaml").write_text(yaml.safe_dump({"trainer": {"accelerator": "cpu", **yaml.safe_load(block)}}))
    classes = ["--model", "ModularClassifier", "--data", "ModularArithmeticDataModule"]
    trainer = FederatedCLI(["--config", "config.yaml", *classes], run=False).trainer
    grokfast = next(callback for callback in trainer.callbacks if isinstance(callback, Grokfast))
    assert (grokfast.filter, grokfast.window, grokfast.stop_monitor) == ("ma", 100, "val/acc")
