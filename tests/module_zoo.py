"""Modules that keep something between steps, in each of the ways that people use."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

FEATURES = 4


class Net(pl.LightningModule):
    def __init__(self, optimizer: Callable[..., Any] | None = None) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(FEATURES, 8), nn.Tanh(), nn.Linear(8, 1))
        self.optimizer = optimizer

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return (self(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self) -> Any:
        parameters = [parameter for parameter in self.parameters() if parameter.requires_grad]
        return self.optimizer(parameters) if self.optimizer else torch.optim.SGD(parameters, lr=0.01)


# ---------------------------------------------------------------------------------------------------------- modules


class Teacher(Net):
    """BYOL, DINO, mean teachers: frozen weights follow the trained ones, and training looks at them."""

    def __init__(self) -> None:
        super().__init__()
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx) + (self(batch[0]) - self.teacher(batch[0])).square().mean()
        self.follow()
        return loss

    def follow(self) -> None:
        with torch.no_grad():
            for slow, fast in zip(self.teacher.parameters(), self.net.parameters()):
                slow.lerp_(fast, 0.3)


class TeacherByData(Teacher):
    def follow(self) -> None:
        for slow, fast in zip(self.teacher.parameters(), self.net.parameters()):
            slow.data.mul_(0.7).add_(fast.data, alpha=0.3)


class TeacherByAssignment(Teacher):
    def follow(self) -> None:
        for slow, fast in zip(self.teacher.parameters(), self.net.parameters()):
            slow.data = 0.7 * slow.data + 0.3 * fast.data


class TeacherAfterTheBatch(Teacher):
    def follow(self) -> None:
        pass

    def on_train_batch_end(self, *_: Any) -> None:
        super().follow()


class Queue(Net):
    """MoCo's queue of earlier features, saved or not, and how far it is filled."""

    persistent = True

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("queue", torch.zeros(12, FEATURES), persistent=self.persistent)
        self.register_buffer("filled", torch.zeros((), dtype=torch.int32), persistent=self.persistent)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx) + (self(self.queue) * (self.filled > 0)).square().mean()
        self.queue = torch.cat([batch[0], self.queue])[:12]
        self.filled += len(batch[0])
        return loss


class UnsavedQueue(Queue):
    persistent = False


class GrowingBank(Net):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("bank", torch.zeros(1, FEATURES), persistent=False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.bank = torch.cat([self.bank, batch[0]])
        return super().training_step(batch, batch_idx) + self(self.bank).square().mean()


class Remembering(Net):
    """A buffer that begins as none."""

    memory: Tensor | None

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("memory", None, persistent=False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x = batch[0] if self.memory is None else batch[0] + self.memory
        self.memory = 0.1 * batch[0].mean(dim=0)
        return super().training_step([x, batch[1]], batch_idx)


class Graph(Net):
    """A sparse buffer, as networks on graphs have one; here it follows the data."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("adjacency", torch.eye(FEATURES).to_sparse())

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.adjacency = (0.9 * self.adjacency.to_dense() + 0.1 * batch[0].T @ batch[0]).to_sparse()
        return super().training_step([batch[0] @ self.adjacency, batch[1]], batch_idx)


class Recurrent(Net):
    """The state of a recurrent network goes on from minibatch to minibatch, in an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.LSTMCell(FEATURES, 8)
        self.state: Any = None

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        h, c = self.cell(batch[0], self.state)
        self.state = h.detach(), c.detach()
        return (self.net[2](h) - batch[1]).square().mean()


class Gated(Net):
    """Recurrent layers keep a list of their weights."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.GRU(1, FEATURES, batch_first=True)
        self.by_name = {"first": self.net[0].weight}

    def forward(self, x: Tensor) -> Tensor:
        return self.net(self.layer(x.unsqueeze(-1))[0][:, -1]) + self.by_name["first"].square().mean()


class State(NamedTuple):
    h: Tensor
    c: Tensor


@dataclass
class Memory:
    h: Tensor
    c: Tensor

    def __iter__(self) -> Iterator[Tensor]:
        return iter((self.h, self.c))


class RecurrentByName(Recurrent):
    """The same, in a container of the user's own."""

    make: Callable[..., Any] = State

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.state = None if self.state is None else tuple(self.state)
        loss = super().training_step(batch, batch_idx)
        self.state = type(self).make(*self.state)
        return loss


class RecurrentRecord(RecurrentByName):
    make = Memory


class RecurrentList(RecurrentByName):
    @staticmethod
    def make(*state: Tensor) -> list[Tensor]:
        return [*state]


class RevIN(Net):
    """Statistics of the last batch are kept to undo a normalization."""

    def forward(self, x: Tensor) -> Tensor:
        self.mean = x.mean().detach()
        return self.net(x - self.mean) + self.mean


class Center(Net):
    """DINO's running mean of outputs: a plain tensor that is written in place."""

    def __init__(self) -> None:
        super().__init__()
        self.center = torch.zeros(1)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        outputs = self(batch[0]) - self.center
        self.center.mul_(0.5).add_(outputs.detach().mean())
        return (outputs - batch[1]).square().mean()


class Shadow(Net):
    """An average of weights by hand, in a dictionary."""

    def __init__(self) -> None:
        super().__init__()
        self.shadow = {name: value.detach().clone() for name, value in self.net.named_parameters()}

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        near = [(value - self.shadow[name]).square().sum() for name, value in self.net.named_parameters()]
        return super().training_step(batch, batch_idx) + torch.stack(near).sum()

    def on_train_batch_end(self, *_: Any) -> None:
        for name, value in self.net.named_parameters():
            self.shadow[name] = 0.5 * self.shadow[name] + 0.5 * value.detach()


class ShadowInAList(Net):
    """The same in a list, written in place."""

    def __init__(self) -> None:
        super().__init__()
        self.shadow = [value.detach().clone() for value in self.net.parameters()]

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        near = [(value - slow).square().sum() for value, slow in zip(self.net.parameters(), self.shadow)]
        return super().training_step(batch, batch_idx) + torch.stack(near).sum()

    def on_train_batch_end(self, *_: Any) -> None:
        for slow, value in zip(self.shadow, self.net.parameters()):
            slow.lerp_(value.detach(), 0.5)


class Target(Teacher):
    """Deep Q-learning's target network: copied now and then, first in the middle of a round."""

    def follow(self) -> None:
        if self.global_step == 9:
            self.teacher.load_state_dict(self.net.state_dict())


class Codebook(Net):
    """Vector quantization whose codes are moving averages."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("codes", torch.randn(3, FEATURES))
        self.register_buffer("counts", torch.ones(3))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        near = torch.cdist(batch[0], self.codes).argmin(dim=1)
        for code in near.unique():
            self.counts[code] = 0.9 * self.counts[code] + 0.1 * (near == code).sum()
            self.codes[code] = 0.9 * self.codes[code] + 0.1 * batch[0][near == code].mean(dim=0)
        return (self(self.codes[near]) - batch[1]).square().mean()


class Normed(Net):
    def __init__(self) -> None:
        super().__init__()
        self.net[0] = parametrizations.spectral_norm(self.net[0])
        self.net[2] = parametrizations.weight_norm(self.net[2])


class Tied(Net):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(FEATURES, FEATURES, bias=False), nn.Linear(FEATURES, FEATURES, bias=False)
        self.b.weight = self.a.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.net(self.b(torch.tanh(self.a(x))))


class Recomputed(Net):
    def forward(self, x: Tensor) -> Tensor:
        return checkpoint(self.net, x.requires_grad_(), use_reentrant=False)


class Adapted(Net):
    """LoRA: two thin matrices beside a frozen one."""

    def __init__(self) -> None:
        super().__init__()
        self.net.requires_grad_(False)
        self.down, self.up = nn.Linear(FEATURES, 2, bias=False), nn.Linear(2, 1, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x) + self.up(self.down(x))


class Adversaries(Net):
    """Two optimizers that take turns, stepped by hand."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.critic = nn.Linear(1, 1)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        for optimizer, sign in zip(self.optimizers(), (1, -1)):
            optimizer.zero_grad()
            self.manual_backward(sign * self.critic(self(batch[0]) - batch[1]).tanh().mean())
            optimizer.step()

    def configure_optimizers(self) -> Any:
        return [torch.optim.Adam(self.net.parameters(), 0.01), torch.optim.Adam(self.critic.parameters(), 0.01)]


class Warmup(Net):
    """A rate by hand, at each step of each client."""

    def optimizer_step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
        for group in optimizer.param_groups:
            group["lr"] = 0.001 * (batch_idx + 1)
        optimizer.step(closure=closure)


class ReplayBuffer:
    def __init__(self) -> None:
        self.samples: list[Tensor] = []
        self.ring, self.position = torch.full((64, FEATURES), torch.nan), 0

    def mix(self, x: Tensor) -> Tensor:
        self.samples.append(x[0].clone())
        self.ring[self.position % 64] = x[-1]
        self.position += 1
        return x + torch.stack(self.samples).mean(dim=0) + self.ring[: self.position].mean(dim=0)


class Replaying(Net):
    """A plain object that holds earlier samples, and a second reference to it."""

    def __init__(self) -> None:
        super().__init__()
        self.pools = [ReplayBuffer()]
        self.mix = self.pools[0].mix

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step([self.mix(batch[0]), batch[1]], batch_idx)


class Schedule:
    __slots__ = ("steps",)

    def __init__(self) -> None:
        self.steps = 0


class Scheduled(Net):
    """Numbers in a plain object, a dictionary and a sliding window weight the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.state: dict[str, Any] = {"schedule": Schedule(), "window": []}

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss, state = super().training_step(batch, batch_idx), self.state
        state["schedule"].steps += 1
        state["mean"] = 0.5 * state.get("mean", 0.0) + 0.5 * loss.item()
        state["window"].append(loss.item())
        del state["window"][:-3]
        return loss * state["schedule"].steps / (1 + state["mean"] + max(state["window"]))


MODULES = [
    Net, Teacher, TeacherByData, TeacherByAssignment, TeacherAfterTheBatch, Target, Queue, UnsavedQueue, GrowingBank,
    Remembering, Graph, Gated, Recurrent, RecurrentByName, RecurrentRecord, RecurrentList, Center, Shadow,
    ShadowInAList, RevIN, Codebook, Normed, Tied, Recomputed, Adapted, Adversaries, Warmup, Replaying, Scheduled,
]  # fmt: skip
