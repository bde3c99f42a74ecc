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

from lightning_fed._lightning import Callback, LightningEnvironment, LightningModule, Trainer
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.testing.problem import BATCH, CLASSES, FEATURES, HIDDEN, LAYERS, ROUNDS, Problem, heterogeneous_data

# BatchNorm's inputs are far from where its statistics begin, so that what is no average of the clients' shows. Beside
# them it sees one number that is SHIFT in all samples, whose statistics any average leaves as they are.
SHIFT = 5.0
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
    """

    turns: np.ndarray
    model: np.ndarray
    rows: dict[int, np.ndarray]
    buffers: np.ndarray
    own_buffers: dict[int, np.ndarray]
    total_bytes: int


@dataclass
class Run:
    """One training.

    Attributes:
        rounds: those that it ran, by their number.
        checkpoints: the files that it has written, and where each stands.
    """

    rounds: dict[int, Round] = field(default_factory=dict)
    checkpoints: dict[str, Path] = field(default_factory=dict)

    def to_plain(self) -> dict[str, Any]:
        """What JSON can hold, to the bit."""
        rounds = [
            {
                "round": round,
                "turns": seen.turns.tolist(),
                "model": seen.model.tolist(),
                "clients": [*seen.rows],
                "rows": [row.tolist() for row in seen.rows.values()],
                "buffers": seen.buffers.tolist(),
                "own_buffers": [row.tolist() for row in seen.own_buffers.values()],
                "total_bytes": seen.total_bytes,
            }
            for round, seen in self.rounds.items()
        ]
        return {"rounds": rounds, "checkpoints": {place: str(path) for place, path in self.checkpoints.items()}}

    @classmethod
    def from_plain(cls, plain: dict[str, Any]) -> Run:
        """Inverse of :meth:`to_plain`."""
        rounds = {
            seen["round"]: Round(
                turns=np.array(seen["turns"]),
                model=np.array(seen["model"]),
                rows=dict(zip(seen["clients"], map(np.array, seen["rows"]))),
                buffers=np.array(seen["buffers"]),
                own_buffers=dict(zip(seen["clients"], map(np.array, seen["own_buffers"]))),
                total_bytes=seen["total_bytes"],
            )
            for seen in plain["rounds"]
        }
        return cls(rounds, {place: Path(path) for place, path in plain["checkpoints"].items()})


class TwoLayers(LightningModule):
    """The network and loss of a :class:`Problem`.

    Args:
        layer_rates: the learning rates of the first and of the second layer.
        start: the model at the beginning, ``[P]``.
        norm: normalize the inputs by BatchNorm, whose statistics then depend on samples alone.
    """

    def __init__(self, layer_rates: tuple[float, float], start: np.ndarray, norm: bool) -> None:
        super().__init__()
        self.rates = layer_rates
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
            return torch.optim.SGD(self.parameters(), lr=self.rates[0])
        layers = zip((self.first, self.second), self.rates)
        return torch.optim.SGD([{"params": layer.parameters(), "lr": rate} for layer, rate in layers])


def name_of_number(index: int) -> str:
    """Which parameter a number of a row belongs to, with its place there: ``first.weight[2, 1]``."""
    module = TwoLayers((0.0, 0.0), np.zeros(sum(LAYERS)), norm=False)
    for name, parameter in module.named_parameters():
        if index < parameter.numel():
            place = ", ".join(str(int(axis)) for axis in np.unravel_index(index, parameter.shape))
            return f"{name}[{place}]"
        index -= parameter.numel()
    raise IndexError(f"a row has no number {index} beyond its last")


class Record(Callback):
    """Notes what each round shows, and saves checkpoints after one round and in the middle of another."""

    def __init__(self, directory: Path | None) -> None:
        self.run = Run()
        self.directory = directory
        self.turns = np.empty(0, dtype=np.int64)

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        assert isinstance(trainer.strategy, FederatedStrategy)
        self.turns = trainer.strategy.federation.turns_in(trainer.strategy.round)

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *arguments: Any) -> None:
        if trainer.current_epoch == 3 and not trainer.is_last_batch:
            self._save(trainer, "inside round 3")

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        strategy = trainer.strategy
        assert isinstance(strategy, FederatedStrategy)
        state = strategy.lightning_module_state_dict()
        parameters = [state.pop(name).flatten() for name, _ in module.named_parameters()]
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
        )
        if trainer.current_epoch == 1:
            self._save(trainer, "after round 1")

    def _save(self, trainer: Trainer, place: str) -> None:
        if self.directory is not None and place not in self.run.checkpoints:
            self.run.checkpoints[place] = self.directory / f"{place}.ckpt"
            trainer.save_checkpoint(self.run.checkpoints[place], weights_only=False)


def train(
    strategy: FederatedStrategy,
    layer_rates: tuple[float, float],
    norm: bool = False,
    ranks: int = 1,
    save_to: Path | None = None,
    resume: Path | None = None,
) -> Run:
    """Train a strategy on the problem; on several ranks, each of them calls this.

    Args:
        strategy: a new one.
        layer_rates: the learning rates of the first and of the second layer.
        norm: with BatchNorm.
        ranks: how many there are.
        save_to: where to write checkpoints; by default none are written.
        resume: go on from this checkpoint. Seed and initial model are then others, as on the next morning.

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
        plugins=[LightningEnvironment()],  # whatever cluster this process may be on
        precision="64-true",
        max_epochs=ROUNDS,
        callbacks=[record],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(TwoLayers(layer_rates, start, norm), loader(norm), ckpt_path=resume)
    return record.run


def loader(norm: bool) -> DataLoader[Any]:
    """The clients' samples in the order of the shards; those for BatchNorm are shifted, and have a constant beside."""
    inputs, labels, shards = heterogeneous_data()
    if norm:
        inputs = np.pad(inputs, ((0, 0), (0, 1))) + SHIFT
    dataset = TensorDataset(torch.from_numpy(inputs), torch.from_numpy(labels))
    dataset.client_indices = shards  # type: ignore[attr-defined]
    return DataLoader(dataset, BATCH, shuffle=False)


def first_statistics() -> np.ndarray:
    """BatchNorm's means and variances at the beginning, ``[2 normalized]``: 0 and 1, but the constant's own."""
    return np.concatenate([np.zeros(FEATURES), [SHIFT], np.ones(FEATURES), [0.0]])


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
                    inputs = np.pad(inputs, ((0, 0), (0, 1))) + SHIFT
                    seen = np.concatenate([inputs.mean(axis=0), inputs.var(axis=0, ddof=1)])
                    ends = 0.9 * ends[0] + 0.1 * seen, 0.9 * ends[1] + 0.1 * seen
            reached.append(ends)
            last[client] = round
        bounds.append(hull(reached))
    return bounds[1:]


def hull(bounds: list[tuple[np.ndarray, np.ndarray]]) -> tuple[np.ndarray, np.ndarray]:
    """Around several bounds."""
    return np.min([low for low, _ in bounds], axis=0), np.max([high for _, high in bounds], axis=0)
