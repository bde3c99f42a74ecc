"""Adapts the strategy's launcher, which encloses a whole Trainer call, also what precedes and follows all hooks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial, partialmethod
from typing import Any, Protocol, cast

import torch.distributed as dist
from torchmetrics import Metric

from lightning_fed._lightning import PACKAGE, Trainer, _Launcher
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks, metrics_within
from lightning_fed.federation.exchange.single_rank_group import has_single_rank_group, init_single_rank_group
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.trainer.checkpoint_folders import adapt_connector

DATA_CONNECTOR = sys.modules[f"{PACKAGE}.trainer.connectors.data_connector"]
RESULTS = "lightning_fed"  # among those that forked or spawned ranks return


class Launched(Protocol):
    federation: Federation

    def _select_features(self) -> None: ...
    def _worker_results(self) -> dict[str, Any]: ...
    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None: ...


@dataclass
class TrainerCall:
    """A whole call of ``fit``, ``validate``, ``test`` or ``predict`` in one process."""

    trainer: Trainer
    federation: Federation

    def run(self, call: Callable[[], Any]) -> Any:
        with Patches() as patches:
            adapt_connector(self.trainer, patches)
            patches.set(Metric, "__hash__", partialmethod(hash_of_metric, Metric.__hash__))
            return call()


def hash_of_metric(metric: Metric, of_state: Callable[[Metric], int]) -> int:
    """``modules()`` hashes each layer. The engine calls it within epochs, when a state may hold lists or arrays."""
    try:
        return of_state(metric)
    except TypeError:
        return id(metric)


class InProcessLauncher(_Launcher):
    """For a strategy that has no processes to start."""

    @property
    def is_interactive_compatible(self) -> bool:
        return True

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    def kill(self, signum: int) -> None:
        """There is no other process to signal."""


class SingleRankLauncher(InProcessLauncher):
    """Gives a single rank a default process group during each Trainer call, as ``DDPStrategy`` does."""

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        if dist.is_initialized():  # the user's group, or that of an enclosing Trainer call
            return function(*args, **kwargs)
        with ExitStack() as stack:
            stack.enter_context(replaceable_group())
            # Synchronizing stacks or concatenates a metric's states, which code for one device does not expect.
            stack.enter_context(metrics_within(Ranks()))
            # Around `prepare_data`, Lightning would create a gloo group, which listens on the network.
            stack.enter_context(Patch(DATA_CONNECTOR, "_InfiniteBarrier", nullcontext))
            return function(*args, **kwargs)


@contextmanager
def replaceable_group() -> Iterator[None]:
    """Inside, there is a single-rank group. A hook may replace it with its own, which then stays."""
    init_process_group, is_replaced = dist.init_process_group, False

    def replace(*args: Any, **kwargs: Any) -> None:
        nonlocal is_replaced
        if has_single_rank_group():
            destroy_groups()
        is_replaced = True
        init_process_group(*args, **kwargs)

    try:
        init_single_rank_group()
        with Patch(dist, "init_process_group", replace):
            yield
    finally:
        if not is_replaced or has_single_rank_group():
            destroy_groups()
            if ignite := sys.modules.get("ignite.distributed"):  # whose metrics would go on using the group
                ignite.sync()


def adapted(launcher: Any) -> Any:
    """Make a launcher patch the Trainer in each process, and return the strategy's results from its processes.

    It keeps its class, which Lightning checks.
    """
    launcher.launch = partial(launch, launcher)
    if hasattr(launcher, "get_extra_results"):
        launcher.get_extra_results = partial(collect_results, launcher)
        launcher.update_main_process_results = partial(take_results, launcher)
    return launcher


def launch(launcher: _Launcher, function: Any, *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
    function = function if trainer is None else partial(run, trainer, function)  # `spawn` pickles it
    return type(launcher).launch(launcher, function, *args, trainer=trainer, **kwargs)


def run(trainer: Trainer, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    strategy = cast(Launched, trainer.strategy)
    strategy._select_features()
    return strategy.federation.class_for(TrainerCall)(trainer, strategy.federation).run(
        partial(function, *args, **kwargs)
    )


def collect_results(launcher: Any, trainer: Trainer) -> dict[str, Any]:
    strategy = cast(Launched, trainer.strategy)
    return {**type(launcher).get_extra_results(launcher, trainer), RESULTS: strategy._worker_results()}


def take_results(launcher: Any, trainer: Trainer, extra: dict[str, Any]) -> None:
    strategy = cast(Launched, trainer.strategy)
    type(launcher).update_main_process_results(launcher, trainer, extra)
    strategy._take_worker_results(trainer, extra[RESULTS])
