"""Optimizers of other libraries, chosen by the YAML in docs/extras/optimizers.md; clients' states do not mix."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import timm.optim
import torch
import yaml
from clients_apart import BATCH, SAMPLES, assert_apart
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback
from module_zoo import FEATURES, Net
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import ScheduleFree
from lightning_fed.cli import FederatedCLI
from lightning_fed.federation.strategy import FederatedStrategy

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/extras/optimizers.md").read_text()
BLOCKS = re.findall(r"<!-- test: optimizer (\w+) -->\n```yaml\n(.*?)```", PAGE, re.DOTALL)
ROWS = re.findall(r"^\| [^|`]+ \| (`[^|]+`) \| (exactly|not exactly) \| (separate|unsupported) \|", PAGE, re.MULTILINE)
TABLE = [(path, *verdicts) for paths, *verdicts in ROWS for path in re.findall(r"`([\w.]+)`", paths)]
SHORT = "--trainer.max_epochs 1 --trainer.devices 1 --trainer.logger false --trainer.enable_model_summary false"


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
@pytest.mark.parametrize("number", range(3))
def test_the_optimizer_of_the_page_trains(number: int, in_tmp_path: Path) -> None:
    assert len(BLOCKS) == 3
    config, block = BLOCKS[number]
    Path("optimizer.yaml").write_text(block)
    configs = ["--config", str(ROOT / "configs" / f"{config}.yaml"), "--config", "optimizer.yaml"]
    quiet = ["--trainer.callbacks", "null", "--trainer.enable_checkpointing", "false", "--test_after_fit", "false"]
    cli = FederatedCLI(["fit", *configs, *SHORT.split(), *quiet])
    given, (optimizer,) = yaml.safe_load(block), cli.trainer.optimizers
    assert type(optimizer).__name__ == given["optimizer"]["class_path"].split(".")[-1]
    assert ("lr_scheduler" in given) == bool(cli.trainer.lr_scheduler_configs)
    assert 0 < cli.trainer.callback_metrics["train/loss"] < 10
    if isinstance(strategy := cli.trainer.strategy, FederatedStrategy):
        assert strategy.optimizer_state_policy == "keep"


@pytest.mark.parametrize("make", [torch.optim.AdamW, timm.optim.Adopt, timm.optim.NAdamW, timm.optim.Lion])
def test_each_client_counts_its_own_steps(make: Any) -> None:
    """The optimizers that the page calls right for any number of clients; Lion counts none."""

    class Chosen(Classifier):
        def configure_optimizers(self) -> torch.optim.Optimizer:
            return make(self.parameters(), lr=0.01)

    class Counts(Callback):
        def on_before_optimizer_step(self, *_: Any) -> None:
            done[strategy.bank.bound] += 1

    strategy, done = FedAvgStrategy(num_clients=4, optimizer_state="keep"), Counter[Any]()
    silent_trainer(strategy, max_epochs=2, callbacks=[Counts()]).fit(Chosen(), *loaders(clients(4)))
    assert len(set(done.values())) > 1
    for client, steps in done.items():
        (state,) = strategy.bank.training.of(client)
        counts = {int(of_one["step"]) for of_one in state.values() if "step" in of_one}
        assert counts == (set() if make is timm.optim.Lion else {steps})
    assert "step" not in make([torch.zeros(1, requires_grad=True)]).param_groups[0]


# -------------------------------------------------------------------------------------------------------- the table


class Trained(Net):
    """By an optimizer of the table, some of which want the gradient's graph."""

    def backward(self, loss: Tensor, *_: Any, **__: Any) -> None:
        loss.backward(create_graph="hessian" in type(self.trainer.optimizers[0]).__name__.lower())


class Generators(Callback):
    """Keeps the state of torch's generator before the second epoch's first step, for another fit to go on from."""

    def __init__(self, state: Tensor | None = None) -> None:
        self.state, self._is_given = state, state is not None

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        if trainer.global_step == SAMPLES // BATCH:
            if self._is_given:
                torch.set_rng_state(self.state)
            self.state = torch.get_rng_state()


def goes_on_exactly(make: Callable[[], Net], callbacks: list[Callback], folder: Path) -> bool:
    """Whether a fit of two epochs ends where one does that was saved and resumed after the first."""
    x = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))

    def fit(epochs: int, generators: Generators, **fitting: Any) -> tuple[Any, Tensor]:
        torch.manual_seed(0)
        module, trainer = make(), silent_trainer("auto", max_epochs=epochs, callbacks=[*callbacks, generators])
        trainer.fit(module, DataLoader(TensorDataset(x, x.sum(dim=1, keepdim=True)), BATCH), **fitting)
        return trainer, torch.nn.utils.parameters_to_vector(module.parameters())

    _, whole = fit(2, generators := Generators())
    fit(1, Generators())[0].save_checkpoint(folder / "half.ckpt")
    _, resumed = fit(2, Generators(generators.state), ckpt_path=folder / "half.ckpt", weights_only=False)
    return torch.equal(whole, resumed)


def test_the_table_is_read() -> None:
    assert len(ROWS) == PAGE.count("exactly |") and len(TABLE) == len(set(TABLE)) > 20


@pytest.mark.integration
@pytest.mark.parametrize(("path", "resumes", "state"), TABLE)
def test_an_optimizer_of_the_table(path: str, resumes: str, state: str, tmp_path: Path) -> None:
    library, name = path.rsplit(".", 1)
    kind = getattr(import_module(library), name)

    def make() -> Net:
        return Trained(lambda parameters: kind(parameters, lr=0.01))

    assert goes_on_exactly(make, [ScheduleFree()] if state == "unsupported" else [], tmp_path) == (resumes == "exactly")
    if state == "unsupported":
        with pytest.raises(ValueError, match=rf"{name} uses different weights for training and evaluation"):
            assert_apart(make)
    else:
        assert_apart(make)
