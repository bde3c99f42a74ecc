"""Numbers, arrays and windows in a module's attributes are each client's own while it trains; lists gather results."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from clients_apart import BATCH, SAMPLES, Apart, assert_apart, assert_as_alone
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders, FederatedDataset

KINDS: dict[str, tuple[Callable[[], Any], Callable[[Any, float], Any]]] = {
    "number": (lambda: 0.0, lambda kept, loss: 0.9 * kept + 0.1 * loss),
    "deque": (lambda: deque(maxlen=3), lambda kept, loss: kept.append(loss)),
    "dictionary": (lambda: {"mean": torch.zeros(())}, lambda kept, loss: kept["mean"].mul_(0.9).add_(0.1 * loss)),
    "array": (lambda: np.zeros(1), lambda kept, loss: np.add(0.9 * kept, 0.1 * loss, out=kept)),
}


def numbers_in(kept: Any) -> list[float]:
    inner = kept.values() if isinstance(kept, dict) else kept if np.iterable(kept) else None
    return [float(kept)] if inner is None else [number for value in inner for number in numbers_in(value)]


class Remembers(Net):
    """Earlier losses weight later ones."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        make, self.update = KINDS[kind]
        self.net.kept = make()  # in a part of the module, where only a comparison of the whole finds it
        self.steps = 0

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        self.steps += 1
        result = self.update(self.net.kept, float(loss))
        self.net.kept = result if isinstance(result, float) else self.net.kept
        return loss * (1 + sum(numbers_in(self.net.kept))) / self.steps


@pytest.mark.parametrize("kind", KINDS)
def test_what_is_kept_is_each_clients_own(kind: str) -> None:
    assert_apart(lambda: Remembers(kind))
    assert_as_alone(lambda: Remembers(kind))


def fit(make: Callable[[], Net], epochs: int, checkpoint: Path | None = None, **settings: Any) -> Tensor:
    x = torch.randn(3 * SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))
    shards = [range(SAMPLES * client, SAMPLES * (client + 1)) for client in range(3)]
    data = FederatedDataset(TensorDataset(x, x.sum(dim=1, keepdim=True)), shards)
    torch.manual_seed(0)
    strategy = Apart(num_clients=3, optimizer_state="keep")
    trainer = silent_trainer(strategy, max_epochs=epochs, **settings)
    trainer.fit(make(), DataLoader(data, BATCH), ckpt_path=checkpoint)
    if checkpoint is None:
        trainer.save_checkpoint(settings["default_root_dir"] / "round.ckpt")
    return strategy.bank.rows.matrix.clone()


@pytest.mark.parametrize("kind", KINDS)
def test_it_is_resumed(kind: str, tmp_path: Path) -> None:
    whole = fit(lambda: Remembers(kind), 2, default_root_dir=tmp_path)
    fit(lambda: Remembers(kind), 1, default_root_dir=tmp_path)
    resumed = fit(lambda: Remembers(kind), 2, tmp_path / "round.ckpt")
    assert torch.equal(resumed, whole)


class GathersResults(Net):
    """As Lightning's own examples do since version 2: a list for the epoch's end, and sums for a mean."""

    def __init__(self) -> None:
        super().__init__()
        self.outputs: list[Tensor] = []
        self.total, self.count = 0.0, 0
        self.calls, self.found = 0, []

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        self.outputs.append(loss)
        self.calls += 1
        self.total, self.count = self.total + loss.item(), self.count + 1
        return loss

    def on_train_epoch_end(self) -> None:
        self.found.append((len(self.outputs), float(torch.stack(self.outputs).mean()), self.total / self.count))
        self.outputs.clear()
        self.total, self.count = 0.0, 0


def test_an_epochs_end_sees_the_results_of_all_clients(tmp_path: Path) -> None:
    module = GathersResults()
    fit(lambda: module, 3, default_root_dir=tmp_path)
    for number, mean, by_sums in module.found:
        assert number == 3 * SAMPLES // BATCH
        assert mean == pytest.approx(by_sums, rel=1e-5)
    assert module.found[0][1] > module.found[1][1] > module.found[2][1]
    assert module.calls == 3 * number


class Labelled(Tensor):
    def __deepcopy__(self, memo: Any) -> Tensor:
        raise AttributeError("results of arithmetic have no labels")


class KeepsLabelled(Net):
    kept: Any = None

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        assert self.kept is None or (type(self.kept) is Labelled and self.kept.labels == ["loss"])
        weight = 1.0 if self.kept is None else self.kept.item()
        self.kept = loss.detach().as_subclass(Labelled)
        self.kept.labels = ["loss"]
        return loss * weight


def test_a_tensor_subclass_resumes_with_its_attributes(tmp_path: Path) -> None:
    x = torch.randn(24, FEATURES)

    def fit(epochs: int, **resume: Any) -> Tensor:
        torch.manual_seed(0)
        trainer, module = silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=epochs), KeepsLabelled()
        trainer.fit(module, DataLoader(TensorDataset(x, x[:, :1]), 4), **resume)
        trainer.save_checkpoint(tmp_path / f"{epochs}.ckpt")
        return torch.nn.utils.parameters_to_vector(module.parameters())

    fit(1)
    assert torch.equal(fit(2, ckpt_path=tmp_path / "1.ckpt"), fit(2))


class Dice(np.random.Generator):
    """Like gym's generator, it has methods of its own and cannot be pickled."""

    def roll(self):
        return float(self.integers(1, self.sides))

    def __reduce__(self):
        raise ValueError("not a known BitGenerator module")


def test_each_client_has_its_own_generator_of_a_subclass():
    class Rolls(Net):
        def training_step(self, batch, batch_idx):
            return self.dice.roll() * super().training_step(batch, batch_idx)

    def weights(strategy, data):
        torch.manual_seed(0)
        module = Rolls()
        module.dice = Dice(np.random.PCG64(0))
        module.dice.sides = 4
        silent_trainer(strategy, max_epochs=1).fit(module, data)
        return torch.nn.utils.parameters_to_vector(module.parameters())

    loader = DataLoader(TensorDataset(torch.randn(16, FEATURES), torch.arange(16) % 2), 4)
    torch.testing.assert_close(weights(FedAvgStrategy(), ClientLoaders([loader] * 3)), weights("auto", loader))


@pytest.mark.parametrize("clients", [1, 3])
def test_a_total_in_the_extra_state_gets_a_warning(clients, recwarn):
    class Counts(Net):
        steps = 0

        def on_train_batch_end(self, *_):
            self.steps += 1

        def get_extra_state(self):
            return self.steps

    loader = DataLoader(TensorDataset(torch.randn(16, FEATURES), torch.arange(16) % 2), 4)
    silent_trainer(FedAvgStrategy(), max_epochs=1).fit(module := Counts(), ClientLoaders([loader] * clients))
    assert module.state_dict()["_extra_state"] == 4 * clients
    assert any("get_extra_state may save it" in str(each.message) for each in recwarn) == (clients > 1)


@pytest.mark.parametrize(
    ("update", "clients", "warns"),
    [
        (lambda n, batch, index: batch[0].shape[1], 3, True),
        (lambda n, batch, index: 2 if index > 1 else n, 3, True),
        (lambda n, batch, index: batch[0].shape[1], 1, False),
        (lambda n, batch, index: n + len(batch[0]), 3, False),
        (lambda n, batch, index: n + int(batch[1].sum()), 3, False),
    ],
    ids=["size", "phase", "one client", "samples", "positives"],
)
def test_a_total_of_what_steps_may_have_assigned_gets_a_warning(update, clients, warns, recwarn):
    class Assigns(Net):
        n = 0

        def on_train_batch_start(self, batch, batch_idx):
            self.n = update(self.n, batch, batch_idx)

    data = [TensorDataset(torch.randn(16, FEATURES), (torch.arange(16) <= client).long()) for client in range(clients)]
    silent_trainer(FedAvgStrategy(), max_epochs=1).fit(Assigns(), ClientLoaders([DataLoader(each, 4) for each in data]))
    assert any("integers are added up like counts" in str(each.message) for each in recwarn) == warns


def test_a_module_may_hold_a_dictionary_that_defines_addition():
    class Settings(dict):
        def __radd__(self, other):
            raise TypeError("only dictionaries can be merged")

    class Counts(Net):
        def on_train_batch_end(self, *_):
            self.settings["steps"] += 1

    module, loader = Counts(), DataLoader(TensorDataset(torch.randn(16, FEATURES), torch.arange(16) % 2), 4)
    module.settings = Settings(steps=0)
    silent_trainer(FedAvgStrategy(), max_epochs=1).fit(module, ClientLoaders([loader] * 2))
    assert module.settings == {"steps": 8}
