"""The short examples of the manual.

Mark a block on any page to have it tested here: ``<!-- test: strategy -->`` for Python that defines ``strategy``, and
``<!-- test: config NAME -->`` for YAML that overrides ``configs/NAME.yaml``.
"""

import copy
from pathlib import Path

import pytest
import torch
import yaml
from documentation import ROOT, example, execute, marked
from federations import Classifier, clients, loaders, silent_trainer
from jsonargparse import ArgumentParser
from torch.nn.functional import mse_loss

from lightning_fed.callbacks import SharpnessAware
from lightning_fed.cli import FederatedCLI
from lightning_fed.comparison import compare
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("in_tmp_path")]
DOCS = ROOT / "docs"


def run(page, name, **given):
    return execute(DOCS / page, example(DOCS / page, name), **given)


def contains(resolved, given) -> bool:
    """Whether a resolved config has every value of the given one."""
    if isinstance(given, dict):
        resolved = {**resolved, **resolved.get("init_args", {})}  # a plain mapping may resolve to a class
        return all(contains(resolved[key], value) for key, value in given.items())
    if isinstance(given, list):
        return len(resolved) == len(given) and all(map(contains, resolved, given))
    return resolved == given


@pytest.mark.parametrize(("page", "name", "code"), marked("strategy"))
def test_strategies_train(page, name, code) -> None:
    def short_trainer(strategy, **_):
        return silent_trainer(strategy, max_epochs=1, limit_val_batches=0)

    names = execute(page, [code.replace("from lightning.pytorch import Trainer\n", "")], Trainer=short_trainer)
    strategy, module = names["strategy"], ImageClassifier("mlp")
    trainer = names.get("trainer") or short_trainer(strategy)
    trainer.fit(module, DigitsDataModule(num_clients=strategy.num_clients))
    assert strategy.round >= 1 and strategy.exchange.total_bytes > 0
    assert trainer.callback_metrics["train/loss"].isfinite()


@pytest.mark.parametrize(("page", "name", "code"), marked("config"))
def test_yaml_overrides_are_parsed(page, name, code, capsys) -> None:
    Path("override.yaml").write_text(code)
    base = ROOT / "configs" / f"{name.split()[1]}.yaml"
    with pytest.raises(SystemExit, match="0"):
        FederatedCLI(["--config", str(base), "--config", "override.yaml", "--print_config"], run=False)
    assert contains(yaml.safe_load(capsys.readouterr().out), yaml.safe_load(code))


def test_the_comparison_config_is_parsed() -> None:
    parser = ArgumentParser(exit_on_error=False)
    parser.add_function_arguments(compare)
    settings = parser.parse_string(*example(DOCS / "guides/comparing.md", "comparison", "yaml"))
    assert (ROOT / settings.base).is_file() and len(settings.variants) > 1


def test_an_own_module_learns_its_target() -> None:
    torch.manual_seed(0)
    module = run("guides/your-module.md", "own module")["module"]
    torch.testing.assert_close(module.net.weight.data, torch.ones(1, 4), rtol=0, atol=0.05)


def test_rounds_are_logged_to_wandb() -> None:
    trainer = run("guides/logging-and-wandb.md", "wandb")["trainer"]
    with trainer.loggers[1].experiment as logged:
        trainer.fit(Classifier(), *loaders(clients(4)))
        assert logged.summary["fed/round"] == 2
    assert list(Path("runs").rglob("labels.png"))


def test_curvature_without_a_trainer() -> None:
    """The second derivative of (3 w)^2 is 18."""
    given = {"net": torch.nn.Linear(1, 1, bias=False), "x": torch.tensor([[3.0]]), "y": torch.zeros(1, 1)}
    names = run("callbacks/loss-geometry.md", "curvature", loss=mse_loss, **given)
    assert [names["largest"], names["total"]] == pytest.approx([18, 18])


def test_manual_sam_equals_the_callback() -> None:
    names = run("guides/your-module.md", "own module")

    class Manual(names["Regression"]):
        automatic_optimization = False
        training_step = run("callbacks/sam.md", "manual")["training_step"]

        def loss(self, batch):
            return mse_loss(self.net(batch[0]), batch[1])

    automatic, manual = names["Regression"](), Manual()
    manual.net = copy.deepcopy(automatic.net)
    loader = torch.utils.data.DataLoader(names["loader"].dataset, batch_size=80)
    silent_trainer("auto", max_epochs=1, callbacks=[SharpnessAware(rho=0.05)]).fit(automatic, loader)
    silent_trainer("auto", max_epochs=1).fit(manual, loader)
    torch.testing.assert_close(manual.state_dict(), automatic.state_dict())
