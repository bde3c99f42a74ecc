"""The same problem as a user would train it: a LightningModule, a DataLoader and a Trainer; and what its rounds show.

Shapes: P = numbers in a row, B = numbers in float buffers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed._lightning import Callback, DoublePrecision, LightningEnvironment, LightningModule, Trainer
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.testing.client_state import State, state_of
from lightning_fed.testing.problem import (
    BATCH,
    CLASSES,
    FEATURES,
    HIDDEN,
    LAYERS,
    ROUNDS,
    SHIFT,
    Problem,
    batch_statistics,
    first_statistics,
    heterogeneous_data,
)

NORMALIZED = FEATURES + 1


@dataclass
class Round:
    """What a federation shows when a round has ended.

    Attributes:
        turns: how often each client has done its local work in each phase, int64 ``[phases, N]``.
        model: the consensus model, ``[P]``.
        rows: of each client that has one at present, ``[P]``.
        buffers: the float buffers of the consensus model, ``[B]``.
        own_buffers: those of each client that has a row, ``[B]``.
        total_bytes: what clients and server have sent so far.
        counted: the turns that advance the clients' positions in their data.
        state: the clients' other models and the algorithm's declared tensors.
    """

    turns: np.ndarray
    model: np.ndarray
    rows: dict[int, np.ndarray]
    buffers: np.ndarray
    own_buffers: dict[int, np.ndarray]
    total_bytes: int
    counted: np.ndarray
    state: State


@dataclass
class Run:
    """One training.

    Attributes:
        rounds: those that it ran, by their number.
        checkpoints: the files that it has written, and where each stands.
        auxiliary: the algorithm's auxiliary parameters at the start of the run.
        epochs_per_turn: passes over a client's data in each of its turns.
    """

    rounds: dict[int, Round] = field(default_factory=dict)
    checkpoints: dict[str, Path] = field(default_factory=dict)
    auxiliary: dict[str, np.ndarray] = field(default_factory=dict)
    epochs_per_turn: int = 1

    def to_plain(self) -> dict[str, Any]:
        """What JSON can hold, to the bit."""
        rounds = {round: vars(seen) for round, seen in self.rounds.items()}
        checkpoints = {place: str(path) for place, path in self.checkpoints.items()}
        return dict(plain({**vars(self), "rounds": rounds, "checkpoints": checkpoints}))

    @classmethod
    def from_plain(cls, saved: dict[str, Any]) -> Run:
        """Inverse of :meth:`to_plain`."""
        fields = restored(saved)
        rounds = {round: Round(**seen) for round, seen in fields.pop("rounds").items()}
        return cls(rounds, {place: Path(path) for place, path in fields.pop("checkpoints").items()}, **fields)


def plain(value: Any) -> Any:
    """Nested dictionaries of arrays as JSON values that keep the types of their keys."""
    if isinstance(value, dict):
        return {"items": [[key, plain(inner)] for key, inner in value.items()]}
    return value.tolist() if isinstance(value, np.ndarray) else value


def restored(value: Any) -> Any:
    """Inverse of :func:`plain`."""
    if isinstance(value, dict):
        return {key: restored(inner) for key, inner in value["items"]}
    return np.array(value) if isinstance(value, list) else value


class TwoLayers(LightningModule):
    """The network and loss of a :class:`Problem`.

    Args:
        layer_rates: the learning rates of the first and of the second layer.
        start: the model at the beginning, ``[P]``.
        norm: normalize the inputs by BatchNorm, whose statistics then depend on samples alone.
        momentum: of SGD.
    """

    def __init__(self, layer_rates: tuple[float, float], start: np.ndarray, norm: bool, momentum: float = 0.0) -> None:
        super().__init__()
        self.rates, self.momentum = layer_rates, momentum
        self.norm = nn.BatchNorm1d(NORMALIZED, affine=False) if norm else nn.Identity()
        self.first, self.second = nn.Linear(FEATURES, HIDDEN), nn.Linear(HIDDEN, CLASSES)
        self.double()
        for buffer, value in zip(self.norm.buffers(), first_statistics().reshape(2, -1)):
            buffer.copy_(torch.from_numpy(value))
        nn.utils.vector_to_parameters(torch.from_numpy(start), self.parameters())

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        inputs, labels = batch
        inputs = self.norm(inputs)[:, :FEATURES]
        return nn.functional.cross_entropy(self.second(torch.tanh(self.first(inputs))), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if self.rates[0] == self.rates[1]:
            return torch.optim.SGD(self.parameters(), lr=self.rates[0], momentum=self.momentum)
        layers = zip((self.first, self.second), self.rates)
        groups = [{"params": layer.parameters(), "lr": rate} for layer, rate in layers]
        return torch.optim.SGD(groups, momentum=self.momentum)


def name_of_number(index: int) -> str:
    """Which parameter a number of a row belongs to, with its place there: ``first.weight[2, 1]``."""
    module = TwoLayers((0.0, 0.0), np.zeros(sum(LAYERS)), norm=False)
    for name, parameter in module.named_parameters():
        if index < parameter.numel():
            place = ", ".join(str(int(axis)) for axis in np.unravel_index(index, parameter.shape))
            return f"{name}[{place}]"
        index -= parameter.numel()
    return f"auxiliary parameter element {index}"


class Record(Callback):
    """Notes what each round shows, and saves checkpoints after one round and in the middle of another."""

    def __init__(self, directory: Path | None) -> None:
        self.run = Run()
        self.directory = directory
        self.turns = np.empty(0, dtype=np.int64)

    def on_fit_start(self, trainer: Trainer, module: LightningModule) -> None:
        assert isinstance(trainer.strategy, FederatedStrategy)
        self.run.epochs_per_turn = trainer.strategy.federation.epochs_per_turn
        named = getattr(module, AUXILIARY, nn.Identity()).named_parameters()
        self.run.auxiliary = {name: parameter.detach().numpy().copy() for name, parameter in named}

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        assert isinstance(trainer.strategy, FederatedStrategy)
        self.turns = trainer.strategy.federation.turns_in(trainer.strategy.round)

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *arguments: Any) -> None:
        if trainer.current_epoch == 3 and not trainer.is_last_batch:
            assert isinstance(trainer.strategy, FederatedStrategy)
            phase = trainer.strategy.federation.phases[trainer.strategy.joint_batch.phase]
            is_special = phase.model != MAIN or phase.after_mix
            self._save(trainer, "inside round 3" + " in a phase for personal models" * is_special)

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        strategy = trainer.strategy
        assert isinstance(strategy, FederatedStrategy)
        state = strategy.lightning_module_state_dict()
        parameters = [state.pop(name).flatten() for name, _ in module.named_parameters() if name in state]
        buffers = [value.flatten() for value in state.values() if value.is_floating_point()]
        rows, own_buffers = (matrix.matrix.numpy().copy() for matrix in (strategy.bank.rows, strategy.bank.buffers))
        present = strategy.exchange.present.tolist()
        self.run.rounds[trainer.current_epoch] = Round(
            turns=self.turns,
            model=torch.cat(parameters).numpy(),
            rows=dict(zip(present, rows, strict=True)),
            buffers=torch.cat(buffers).numpy() if buffers else np.empty(0),
            own_buffers=dict(zip(present, own_buffers, strict=True)),
            total_bytes=int(strategy.exchange.total_bytes),
            counted=strategy.federation.counted_turns(self.turns),
            state=state_of(strategy, module),
        )
        if trainer.current_epoch == 1:
            self._save(trainer, "after round 1")

    def _save(self, trainer: Trainer, place: str) -> None:
        if self.directory is not None and place not in self.run.checkpoints:
            self.run.checkpoints[place] = self.directory / f"{place}.ckpt"
            trainer.save_checkpoint(self.run.checkpoints[place], weights_only=False)


class Float64(DoublePrecision):
    """``precision="64-true"`` for data that is float64 already: converting it takes a tenth of a fit."""

    def convert_input(self, data: Any) -> Any:
        return data


def train(
    strategy: FederatedStrategy,
    layer_rates: tuple[float, float],
    norm: bool = False,
    ranks: int = 1,
    save_to: Path | None = None,
    resume: Path | None = None,
    *,
    momentum: float = 0.0,
) -> Run:
    """Train a strategy on the problem; on several ranks, each of them calls this.

    Args:
        strategy: a new one.
        layer_rates: the learning rates of the first and of the second layer.
        norm: with BatchNorm.
        ranks: how many there are.
        save_to: where to write checkpoints; by default none are written.
        resume: go on from this checkpoint. Seed and initial model are then others, as on the next morning.
        momentum: of the clients' SGD.

    Returns:
        the rounds as this rank has seen them.
    """
    torch.manual_seed(0 if resume is None else 1)
    start = Problem().start + (0 if resume is None else 1)
    record = Record(save_to)
    trainer = Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=ranks,
        plugins=[LightningEnvironment(), Float64()],  # whatever cluster this process may be on
        max_epochs=ROUNDS,
        callbacks=[record],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(TwoLayers(layer_rates, start, norm, momentum), loader(norm), ckpt_path=resume)
    return record.run


def loader(norm: bool) -> DataLoader[Any]:
    """The clients' samples in the order of the shards; those for BatchNorm are shifted, and have a constant beside."""
    inputs, labels, shards = heterogeneous_data()
    if norm:
        inputs = np.pad(inputs, ((0, 0), (0, 1))) + SHIFT
    dataset = TensorDataset(torch.from_numpy(inputs), torch.from_numpy(labels))
    dataset.client_indices = shards  # type: ignore[attr-defined]
    return DataLoader(dataset, BATCH, shuffle=False)


def bounds_of_statistics(problem: Problem) -> list[tuple[np.ndarray, np.ndarray]]:
    """Between what any average of the clients' BatchNorm statistics lies after each round; both ``[2 normalized]``.

    Statistics move towards those of a client's minibatches, wherever they begin. So the smallest and the largest that a
    client can reach follow from those that it can have got since its last round, whatever the weights of the averages.
    """
    bounds = [(first_statistics(),) * 2]
    last = np.zeros(problem.num_clients, dtype=np.int64)
    for round in range(problem.rounds):
        cohort = problem.cohort(round)
        reached = [bounds[-1]] if len(cohort) < problem.num_clients else []  # absent clients may keep theirs
        for client in cohort:
            ends = hull(bounds[last[client] :])
            for phase in range(problem.phases):
                for inputs, _ in problem.minibatches(client, round, phase):
                    seen = batch_statistics(inputs)
                    ends = 0.9 * ends[0] + 0.1 * seen, 0.9 * ends[1] + 0.1 * seen
            reached.append(ends)
            last[client] = round
        bounds.append(hull(reached))
    return bounds[1:]


def hull(bounds: list[tuple[np.ndarray, np.ndarray]]) -> tuple[np.ndarray, np.ndarray]:
    """Around several bounds."""
    return np.min([low for low, _ in bounds], axis=0), np.max([high for _, high in bounds], axis=0)
