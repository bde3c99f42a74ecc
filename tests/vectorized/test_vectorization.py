"""What cannot be vectorized trains sequentially, after one warning with the reason."""

from __future__ import annotations

import random
from contextlib import nullcontext
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import CLASSES, FEATURES, Classifier, all_rows, clients, loaders, silent_trainer
from torch import Tensor, nn
from vectorized_runs import falls_back

from lightning_fed import GossipStrategy
from lightning_fed.features.vectorized.clients_per_step import CANDIDATES, ClientsPerStep
from lightning_fed.features.vectorized.refusals import check_optimizer
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.federation.steps.vectorizable import CannotVectorize


class Plain(pl.LightningModule):
    """Two layers, and whatever a test puts between them."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(FEATURES, 8), nn.Linear(8, CLASSES)

    def between(self, hidden: Tensor) -> Tensor:
        return hidden.relu()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        features, labels = batch
        return nn.functional.cross_entropy(self.second(self.between(self.first(features))), labels)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Branches(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden.relu() if hidden.mean() > 0 else hidden.tanh()


class Items(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden * hidden.abs().max().item()


class Masks(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden * hidden[hidden > 0].mean()


class Keeps(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        self.last_hidden = hidden.detach()
        return hidden.relu()


class Adds(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(8), persistent=False)

    def between(self, hidden: Tensor) -> Tensor:
        self.total += hidden.detach().mean(0)
        return hidden.relu()


class DrawsInPython(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden * random.random()


class DrawsInNumPy(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden * np.random.rand()


class FillsAnEmptyTensor(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return hidden + torch.empty(8).normal_()


class Appends(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.kept: list[Tensor] = []

    def between(self, hidden: Tensor) -> Tensor:
        self.kept.append(hidden.detach().mean())
        return hidden.relu()


class AppendsNumbers(Appends):
    def between(self, hidden: Tensor) -> Tensor:
        self.kept.append(torch.tensor(1.0))
        return hidden.relu()


class Counts(Plain):
    calls = 0

    def between(self, hidden: Tensor) -> Tensor:
        self.calls += 1
        return hidden.relu()


class CountsInBuffer(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros(()), persistent=False)

    def between(self, hidden: Tensor) -> Tensor:
        self.calls += 1
        return hidden.relu()


class ReplacesShared(CountsInBuffer):
    def between(self, hidden: Tensor) -> Tensor:
        self.calls = self.calls + hidden.detach().mean()
        return hidden.relu()


class Checkpoints(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        return torch.utils.checkpoint.checkpoint(torch.tanh, hidden, use_reentrant=False)


class LogsWithTensor(Plain):
    def between(self, hidden: Tensor) -> Tensor:
        self.log("mean", hidden.mean(), on_epoch=True, batch_size=(hidden > 0).sum())  # type: ignore[arg-type]
        return hidden.relu()


class MixesClients(Plain):
    """Leaves vmap by the back door, and takes the mean over clients."""

    share = 0.5

    def between(self, hidden: Tensor) -> Tensor:
        functorch: Any = torch._C._functorch
        if not functorch.is_batchedtensor(hidden):
            return hidden
        return hidden - functorch.get_unwrapped(hidden).mean() * self.share


def fit(module: Any, clients_per_step: Any = 3, rounds: int = 2, **settings: Any) -> GossipStrategy:
    pl.seed_everything(1, verbose=False)
    trainer = settings.pop("trainer", {})
    strategy = GossipStrategy(num_clients=6, clients_per_step=clients_per_step, **settings)
    silent_trainer(strategy, max_epochs=rounds, **trainer).fit(module(), loaders(clients(6))[0])
    return strategy


STEPS = {
    Branches: "calls `__bool__`, which fails under vmap: .*data-dependent",
    Adds: "changes a tensor in place",
    DrawsInPython: "draws from Python's `random`",
    DrawsInNumPy: "draws from `numpy.random`",
    FillsAnEmptyTensor: r"normal_ fills a tensor that was made inside the step",
    Checkpoints: "Checkpoints.training_step|the vectorized step fails",
    LogsWithTensor: "batch_size=...\\) a tensor",
    MixesClients: r"the gradient of client 0 differs by .*%.* mixes the vectorized clients",
}


@pytest.mark.parametrize("module", STEPS)
def test_a_step_that_cannot_be_vectorized_is_named_and_nothing_is_lost(module: type[pl.LightningModule]) -> None:
    with falls_back(rf"^clients_per_step=3 .*(?:{STEPS[module]})"):
        fallen = fit(module, rounds=1)
    np.testing.assert_array_equal(all_rows(fallen), all_rows(fit(module, 1, rounds=1)))


@pytest.mark.integration
@pytest.mark.parametrize("setting", ["auto", "heuristic"])
def test_auto_falls_back_on_single_clients(setting) -> None:
    with falls_back(f'^clients_per_step="{setting}"'):
        fallen = fit(Branches, setting)
    np.testing.assert_array_equal(all_rows(fallen), all_rows(fit(Branches, 1)))


@pytest.mark.parametrize(
    "module", [Items, Masks, Keeps, Appends, AppendsNumbers, Counts, CountsInBuffer, ReplacesShared, Classifier]
)
def test_steps_with_parts_that_run_per_client(module):
    with nullcontext() if module is Classifier else falls_back():
        together, alone = (fit(module, number, rounds=1, trainer={"precision": "64-true"}) for number in (3, 1))
    assert module is not Classifier or together.fit.joint_step._vectorized._is_tried
    np.testing.assert_allclose(all_rows(together), all_rows(alone), rtol=0, atol=1e-10)


def test_auto_keeps_a_write_that_a_sequential_step_has_made_per_client():
    with falls_back("each client has its own `total`"):
        together, alone = (fit(Adds, number, rounds=1, trainer={"precision": "64-true"}) for number in ("auto", 1))
    torch.testing.assert_close(together.lightning_module.total, alone.lightning_module.total, rtol=0, atol=1e-10)


def test_minibatches_of_one_sample_are_sequential_under_batch_norm():
    class Norms(Plain):
        def __init__(self):
            super().__init__()
            self.norm = nn.BatchNorm1d(2)

        def between(self, hidden):
            assert len(hidden) > 1 or not torch._C._functorch.is_batchedtensor(hidden)
            return self.norm(hidden.unflatten(1, (2, 4))).flatten(1)

    strategy = GossipStrategy(num_clients=6, clients_per_step=3)
    silent_trainer(strategy, max_epochs=2).fit(Norms(), loaders(clients(6, 5, 0))[0])
    assert strategy.fit.joint_step._vectorized._is_tried


def test_what_a_step_has_kept_is_what_single_clients_keep() -> None:
    kept = []
    for clients_per_step in (1, "auto"):
        torch.manual_seed(0)
        module = Appends()
        fit(lambda module=module: module, clients_per_step, trainer={"precision": "64-true"})
        kept.append(torch.stack(module.kept))
    torch.testing.assert_close(*kept, rtol=0, atol=1e-14)


def test_double_precision_is_compared_as_such() -> None:
    class MixesLittle(MixesClients):
        share = 0.001

    with falls_back("mixes the vectorized clients"):
        fit(MixesLittle, trainer={"precision": "64-true"})


@pytest.mark.filterwarnings("ignore:.*has returned None")
def test_the_first_wave_that_tells_something_is_compared() -> None:
    class MixesLater(MixesClients):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            loss = super().training_step(batch, batch_idx)
            return loss if self.current_epoch else None

    with falls_back("mixes the vectorized clients"):
        fit(MixesLater)


class NormsAndDraws(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(8)

    def between(self, hidden: Tensor) -> Tensor:
        return self.norm(hidden).relu() * random.random()


def test_rows_that_were_copied_are_restored_too() -> None:
    with falls_back("draws from"):
        fallen, alone = (fit(NormsAndDraws, number, rounds=1, rows_device="cpu").bank for number in (3, 1))
    for rows, expected in zip(fallen.matrices, alone.matrices):
        assert torch.equal(rows.matrix, expected.matrix)


def test_objects_that_cannot_be_compared_are_named() -> None:
    class Named(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            return super().training_step(batch["pair"], batch_idx)

    def collate(samples: Any) -> dict[str, Any]:
        return {"pair": torch.utils.data.default_collate(samples), "weights": np.ones(3)}

    loader = torch.utils.data.DataLoader(clients(6), 4, collate_fn=collate)
    with falls_back("the minibatches hold ndarray objects"):
        silent_trainer(GossipStrategy(num_clients=6, clients_per_step=3)).fit(Named(), loader)


class Watches(pl.Callback):
    def on_after_backward(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        pass


class ByHand(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        optimizer.step()


class Rule(LocalRule):
    def after_backward(self, gradient: Any) -> None:
        pass


class Momentless(torch.optim.SGD):
    """Divides a gradient by its norm, as LARS does."""

    def step(self, closure: Any = None) -> Any:
        with torch.no_grad():
            for group in self.param_groups:
                for parameter in group["params"]:
                    if parameter.grad is not None:
                        parameter.grad.div_(parameter.grad.norm())
        return super().step(closure)


class CountsInGroups(torch.optim.SGD):
    def __init__(self, parameters: Any) -> None:
        super().__init__([{"params": list(parameters), "steps": 0}], lr=0.1)

    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["steps"] += 1
        return super().step(closure)


def hooked(parameters: Any) -> torch.optim.Optimizer:
    optimizer = torch.optim.SGD(parameters, lr=0.1)
    optimizer.register_step_post_hook(lambda *_: None)
    return optimizer


class WithOptimizer(Plain):
    def __init__(self, make: Any) -> None:
        super().__init__()
        self.make = make

    def configure_optimizers(self) -> Any:
        return self.make(self.parameters())


SETTINGS: list[tuple[Any, dict[str, Any], str]] = [
    (ByHand, {}, "ByHand has automatic_optimization=False"),
    (Plain, {"trainer": {"callbacks": [Watches()]}}, "Watches.on_after_backward needs access to the local step"),
    (Plain, {"local_rule": Rule()}, "Rule is a local rule for single clients"),
    (
        lambda: WithOptimizer(lambda p: Momentless(p, lr=0.1)),
        {},
        "the optimizer Momentless is not elementwise",
    ),
    (lambda: WithOptimizer(torch.optim.LBFGS), {}, "the optimizer LBFGS fails on stacked client parameters"),
    (lambda: WithOptimizer(torch.optim.Adafactor), {}, "the optimizer Adafactor is not elementwise"),
    (lambda: WithOptimizer(lambda p: torch.optim.Adam(p, fused=True)), {}, "the optimizer Adam is not elementwise"),
    (lambda: WithOptimizer(CountsInGroups), {}, "the optimizer CountsInGroups changes 'steps' in its param_groups"),
    (lambda: WithOptimizer(hooked), {}, "the optimizer SGD has hooks"),
    (lambda: torch.compile(Plain(), backend="eager"), {}, "is compiled"),
]


@pytest.mark.integration
@pytest.mark.parametrize(("module", "settings", "message"), SETTINGS)
def test_settings_are_refused_before_the_first_step(module: Any, settings: dict[str, Any], message: str) -> None:
    with falls_back(rf"^clients_per_step=3 .*{message}"):
        assert fit(module, rounds=1, **settings).round == 1


@pytest.mark.parametrize("value", [0, -2])
def test_a_number_below_one_is_refused(value: int) -> None:
    with pytest.raises(ValueError, match=f"clients_per_step={value} must be at least 1"):
        GossipStrategy(clients_per_step=value)


ELEMENTWISE = ["Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "ASGD", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD"]


@pytest.mark.parametrize("name", ELEMENTWISE)
def test_optimizers_that_work_entry_by_entry_pass(name: str) -> None:
    module = Plain()
    optimizer = getattr(torch.optim, name)(module.parameters(), lr=0.01)
    before = [parameter.clone() for parameter in module.parameters()]
    check_optimizer(optimizer)
    assert all(map(torch.equal, before, module.parameters()))
    assert all(float(state["step"]) == 0 for state in optimizer.state.values())


def test_an_optimizer_is_tried_whatever_its_rate_is_at_the_start() -> None:
    optimizer = Momentless(Plain().parameters(), lr=0.0)
    torch.optim.lr_scheduler.LinearLR(optimizer)
    with pytest.raises(CannotVectorize, match="is not elementwise"):
        check_optimizer(optimizer)


def test_auto_keeps_the_fastest(monkeypatch: pytest.MonkeyPatch) -> None:
    choice = ClientsPerStep("auto", torch.device("cpu"))
    seconds = {1: 1.0, 8: 0.25, 32: 0.5}
    now = [0.0]
    monkeypatch.setattr(choice, "_now", lambda: now[0])
    tried = []
    while not choice.is_decided:
        tried.append(number := choice.begin(20))
        now[0] += seconds[number] * (10 if len(tried) < 4 else 1)  # the first steps warm up
        choice.end(20)
    assert set(tried) == {1, 8, 32} and CANDIDATES[:3] == (1, 8, 32)  # 128 would be one wave, as 32 is
    assert choice.begin(20) == 8


def test_auto_trains_what_single_clients_train(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO"):
        strategy = fit(Plain, "auto", rounds=6, trainer={"precision": "64-true"})
    alone = fit(Plain, 1, rounds=6, trainer={"precision": "64-true"})
    np.testing.assert_allclose(all_rows(strategy), all_rows(alone), rtol=0, atol=1e-10)
    assert 'clients_per_step="auto" selected' in caplog.text


def test_auto_resumes_with_its_choice(tmp_path, monkeypatch):
    def run(module, rounds, path=None):
        pl.seed_everything(1, verbose=False)
        trainer = silent_trainer(GossipStrategy(num_clients=6, clients_per_step="auto"), max_epochs=rounds)
        trainer.fit(module(), loaders(clients(6, 8, 0))[0], ckpt_path=path)
        return trainer

    monkeypatch.setattr(ClientsPerStep, "_now", lambda self: self._begin + 1 / self._number)
    whole = run(Plain, 7).strategy
    run(Plain, 5).save_checkpoint(path := tmp_path / "five.ckpt")
    monkeypatch.setattr(ClientsPerStep, "_now", lambda self: pytest.fail("timed again"))
    resumed = run(Plain, 7, path).strategy
    assert resumed.fit.joint_step.clients_per_step.selected == 8
    np.testing.assert_array_equal(all_rows(resumed), all_rows(whole))
    with falls_back():
        run(Branches, 6, path)


@pytest.mark.parametrize(
    ("num_clients", "clients_per_step", "callbacks", "hints"),
    [(8, 1, [], 1), (4, 1, [], 0), (8, 4, [], 0), (8, 1, [Watches()], 0)],
)
def test_a_sequential_fit_suggests_auto_once(num_clients, clients_per_step, callbacks, hints, monkeypatch, caplog):
    monkeypatch.setattr("lightning_fed.federation.steps.vectorizable.HINT_STEPS", 2)
    strategy = GossipStrategy(num_clients=num_clients, clients_per_step=clients_per_step)
    with caplog.at_level("INFO"):
        silent_trainer(strategy, max_epochs=2, callbacks=callbacks).fit(Plain(), loaders(clients(num_clients, 8, 0))[0])
    assert len({id(record) for record in caplog.records if "often train faster" in record.message}) == hints
