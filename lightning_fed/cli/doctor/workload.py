"""One FedAvg workload, trained by this package and by a plain PyTorch loop that shares no code with it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, FederatedStrategy
from lightning_fed._lightning import Callback, LightningModule, Trainer
from lightning_fed.cli.doctor.cluster import Cluster
from lightning_fed.data import FederatedDataset

AUTOCAST = {"16-mixed": torch.float16, "bf16-mixed": torch.bfloat16}


class Unavailable(Exception):
    """A check cannot run on this machine; the message says why."""


def require(condition: object, reason: str) -> None:
    """Skip the check unless the condition holds."""
    if not condition:
        raise Unavailable(reason)


def verify(condition: object, finding: str) -> str:
    """Return the finding, or fail the check with it."""
    if not condition:
        raise AssertionError(finding)
    return finding


def verify_close(what: str, actual: Tensor, expected: Tensor, tolerance: float) -> str:
    error = float((actual - expected).norm() / expected.norm())
    return verify(error <= tolerance, f"relative error of {what}: {error:.1e} (limit {tolerance:g})")


def flat_weights(module: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().cpu().flatten() for parameter in module.parameters()])


def mlp(width: int = 15, blocks: int = 1) -> nn.Sequential:
    """The default width is odd, so that parameters packed without padding are misaligned."""
    hidden = [nn.Linear(width, width) for _ in range(blocks)]
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), *hidden, nn.Linear(width, 3))


class Learner(LightningModule):
    """Trains a classifier with SGD and momentum."""

    def __init__(self, net: nn.Module, lr: float) -> None:
        super().__init__()
        self.net, self.lr = net, lr

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.5)


class History(Callback):
    """The clients' mean loss at each step, the time at which each round ended, and the change of the weights."""

    update: Tensor

    def __init__(self) -> None:
        self.losses: list[Tensor] = []
        self.times: list[float] = []

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, outputs: Any, batch: Any, _: int) -> None:
        self.losses.append(outputs["loss"])

    def on_train_epoch_end(self, trainer: Trainer | None, module: LightningModule) -> None:
        torch.get_device_module(module.device).synchronize()
        self.times.append(time.perf_counter())

    @property
    def round_seconds(self) -> float:
        """The fastest round after the first, which warms up."""
        return min(end - start for start, end in pairwise(self.times))

    def verify_losses(self, control: History, tolerance: float) -> str:
        return verify_close("the losses", torch.stack(self.losses).cpu(), torch.stack(control.losses).cpu(), tolerance)

    def verify_same(self, control: History, tolerance: float = 1e-3) -> str:
        update = verify_close("the update", self.update, control.update, tolerance)
        return f"{update}; {self.verify_losses(control, tolerance)}"


@dataclass(frozen=True)
class Workload:
    """Each client repeats one minibatch, so that the plain loop need not know the order of samples."""

    cluster: Cluster
    network: Callable[[], nn.Module] = mlp
    learner: Callable[[nn.Module, float], Any] = Learner
    shape: tuple[int, ...] = (6,)
    clients: int = 4
    batch_size: int = 8
    rounds: int = 2
    steps: int = 3
    lr: float = 0.1
    precision: str = "32-true"
    settings: dict[str, Any] = field(default_factory=dict)  # of the Trainer

    def build(self) -> tuple[Any, TensorDataset]:
        """The same module and data at every call."""
        torch.manual_seed(0)
        size = self.clients * self.batch_size
        data = TensorDataset(torch.randn(size, *self.shape), torch.randint(3, (size,)))
        return self.learner(self.network(), self.lr), data

    def trainer(self, strategy: FederatedStrategy | None, *callbacks: Callback) -> Trainer:
        off = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
        settings: dict[str, Any] = off | {"precision": self.precision, "max_epochs": self.rounds} | self.settings
        return self.cluster.trainer(strategy, callbacks=[*callbacks], **settings)

    def federated(
        self,
        *callbacks: Callback,
        kind: Callable[..., FederatedStrategy] = FedAvgStrategy,
        resume: str | None = None,
        **options: Any,
    ) -> History:
        """Train with the strategy ``kind(**options)``."""
        (module, data), history = self.build(), History()
        start = flat_weights(module)
        strategy = self.cluster.strategy(kind, num_clients=self.clients, **{"local_steps": self.steps, **options})
        shards = FederatedDataset(data, torch.arange(len(data)).view(self.clients, -1).tolist())
        loader = DataLoader(shards, self.batch_size // options.get("ranks_per_client", 1))
        self.trainer(strategy, history, *callbacks).fit(module, loader, ckpt_path=resume)
        history.update = flat_weights(module) - start
        return history

    def plain(self, mu: float = 0.0) -> History:
        """FedAvg, or FedProx if ``mu`` is positive, as a plain loop on one device."""
        (module, data), history, device = self.build(), History(), self.cluster.accelerator
        start, parameters = flat_weights(module), [*module.to(device).parameters()]
        for _ in range(self.rounds):
            server = [parameter.detach().clone() for parameter in parameters]
            mean, losses = [*map(torch.zeros_like, server)], torch.zeros(self.steps, device=device)
            for batch in DataLoader(data, self.batch_size):
                optimizer = module.configure_optimizers()
                for step in range(self.steps):
                    optimizer.zero_grad()
                    with torch.autocast(device, AUTOCAST.get(self.precision), enabled=self.precision in AUTOCAST):
                        loss = module.training_step([part.to(device, non_blocking=True) for part in batch], step)
                    losses[step] += loss.detach() / self.clients
                    if mu:
                        loss = loss + mu / 2 * sum((y - x).square().sum() for y, x in zip(parameters, server))
                    loss.backward()
                    optimizer.step()
                with torch.no_grad():
                    torch._foreach_add_(mean, parameters, alpha=1 / self.clients)
                    torch._foreach_copy_(parameters, server)
            with torch.no_grad():
                torch._foreach_copy_(parameters, mean)
            history.losses.extend(losses)
            history.on_train_epoch_end(None, module)
        history.update = flat_weights(module) - start
        return history
