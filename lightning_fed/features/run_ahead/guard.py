"""Detects and undoes the effects of steps that would make the order of clients visible."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import numpy as np
from torch import Tensor
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities.data import dim_zero_sum

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.data.federated_dataset import unwrapped
from lightning_fed.federation.clients.callback_numbers import OUTSIDE
from lightning_fed.federation.clients.values import ABSENT
from lightning_fed.federation.plan.loader import JointDataset
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.module_state.interception import forbid_lasting_hooks, forbid_output
from lightning_fed.module_state.outside_state import LARGE, OutsideState, Watch, watch_of_entries, watch_of_names
from lightning_fed.module_state.shared_values import checksum_of
from lightning_fed.module_state.snapshot import Snapshot
from lightning_fed.step_watchers.gradient_reads import notice_gradient_reads

COPIED_BYTES = 2**24  # of the tensors and arrays outside the module; larger ones are probably constant data


class NeedsUsualOrder(RuntimeError):
    """A step does more than train its client, call ``self.log`` and count in metrics."""


class Guard:
    """Serves one round, before whose first step it is created."""

    def __init__(self, local: LocalStep, dataset: JointDataset) -> None:
        self._local, self._own, self._dataset = local, local.bank.own, dataset
        trainer: Any = local.module.trainer
        self._own.begin_group()
        graph = self._own.detector.graph
        known = {*(id(place.store) for place in graph.stores), *(id(leaf) for _, leaf in graph.leaves)}
        others = [unwrapped(dataset.data_of_user), dataset.collate_of_user, *trainer.callbacks, trainer.datamodule]
        self._outside = outside = OutsideState(local.module, others, known | {*map(id, self._own.detector.in_rows)})
        outside.include(graph.nodes.values(), ())
        self._places = {*self._own.places}
        self._values = {client: dict(values) for client, values in self._own._of.items()}
        has_hooks = any(each._backward_hooks or each._post_accumulate_grad_hooks for each in local.bank.parameters)
        has_logger = any(id(x) in outside.seen for y in trainer.loggers for x in (y, vars(y).get("_experiment") or y))
        self.has_failed = bool(outside.iterators) or has_hooks or has_logger or not self._has_plain_values()

        self._watches = [*outside.watches, *(watch_of_names("", each) for each, _ in local.schedulers.attributes())]
        self._watches += [watch_of_names("", vars(each)) for each in local.federation.rules]
        self._watches.append(watch_of_entries("", trainer.callbacks))
        stores = [vars(trainer), *(group for each in trainer.optimizers for group in each.param_groups)]
        self._of_steps = [(watch := watch_of_names("", store), watch.read()) for store in stores]
        self._flags = local.flags.read()
        parts = (part for each in outside.metrics.values() for part in each.modules())
        self._metrics, self._states = [each for each in parts if isinstance(each, Metric)], Snapshot()
        for metric in outside.metrics.values():
            self._states.add(metric)
        budget = COPIED_BYTES
        for value in outside.seen.values():
            if id(value) in outside.tensors or (type(value) is np.ndarray and value.flags.writeable):
                if is_copied := (size := value.itemsize * math.prod(value.shape)) <= budget:
                    self._states.add(value.data if isinstance(value, Tensor) else value)
                    budget -= size
                self._watches += [watch_of_tensor(value, is_copied)] if isinstance(value, Tensor) else []
        collections = (each for each in outside.metrics.values() if isinstance(each, MetricCollection))
        self._members = {id(part) for each in collections for part in each._modules.values()}  # it reads their states
        self._is_in_metric = self.was_asked_to_stop = False

    def refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        self.has_failed = True  # the step may catch the error
        raise NeedsUsualOrder

    @contextmanager
    def enforced(self) -> Iterator[None]:
        """Around some steps, which must leave no other effect."""
        trainer, before = self._local.module.trainer, [watch.read() for watch in self._watches]
        try:
            with Patches() as patches:
                forbid_output(patches, self._outside.files.values(), self.refuse)
                forbid_lasting_hooks(patches, self.refuse)
                patches.set(self._local, "follow_changes", self._check_step)
                notice_gradient_reads(self._local, self.refuse, patches)  # the usual order drops them
                patches.wrap(self._dataset, "collated_with_seed", self._load_alone)
                patches.set(self._local.logs, "own_values", self.refuse)  # for `trainer.callback_metrics`
                patches.set(trainer.strategy, "lightning_module_state_dict", self.refuse)
                for name in ("reduce", "all_gather", "broadcast", "barrier") if trainer.world_size > 1 else ():
                    patches.set(trainer.strategy, name, self.refuse)
                if trainer.loggers:
                    patches.set(type(trainer), "loggers", property(self.refuse))
                for metric in self._metrics:
                    for name in ("forward", "update", "compute", "reset"):
                        patches.wrap(metric, name, partial(self._call_metric, metric, name))
                    if id(metric) not in self._members:
                        states = {name: self._hidden(name) for name in metric._defaults}
                        patches.override(metric, **states, __hash__=object.__hash__)
                yield
                self._check_step()
        finally:
            self.has_failed |= any([watch.undo(old) for watch, old in zip(self._watches, before)])
        if self.has_failed or not self._has_plain_values():
            self.refuse()

    def _load_alone(self, load: Callable[..., Any], *args: Any) -> Any:
        """A dataset would see the step, and numbers that steps change, at another time than in the usual order."""
        with Patches() as patches:
            patches.set(type((module := self._local.module).trainer), "global_step", property(self.refuse))
            if self._own.places:
                numbers = [name for name, value in vars(module).items() if is_plain(value) and name[0] != "_"]
                patches.override(module, **dict.fromkeys(numbers, property(self.refuse)))
            return load(*args)

    def _check_step(self) -> None:
        """Of what the engine would act on at once."""
        self.was_asked_to_stop |= self._local.module.trainer.should_stop
        if any(watch.undo(old) for watch, old in self._of_steps) or self._local.flags.read() != self._flags:
            self.refuse()

    def end_turn(self) -> None:
        if not (graph := self._own.detector.graph).baseline.is_unchanged():
            values = (value for place, old in graph.changes() for value in (old, place.stored))
            if graph.has_other_submodules() or not all(map(is_plain, values)):
                self.refuse()

    def _has_plain_values(self) -> bool:
        """Whether clients differ only in the module's numbers, flags and texts, such as a transformer's config."""
        own = self._own
        values = (own.value_of(client, name) for name in own.places for client in (None, *own.clients))
        return all(map(is_plain, values)) and not any(name.startswith(OUTSIDE) for name in own.places)

    def _call_metric(self, metric: Metric, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._is_in_metric and (name in ("compute", "reset") or not only_counts(metric)):
            self.refuse()
        with Patch(self, "_is_in_metric", True):
            return method(*args, **kwargs)

    def _hidden(self, state: str) -> property:
        def read(metric: Metric) -> Any:
            return vars(metric)[state] if self._is_in_metric else self.refuse()

        return property(read, lambda metric, value: vars(metric).update({state: value}))

    def undo(self) -> None:
        """Restore all but the rows and the optimizer states."""
        self._own.detector.graph.baseline.restore()
        self._local.flags.write(self._flags)
        self._local.bank.put_away()
        for name in self._own.places.keys() - self._places:
            self._own.remove(name)
        self._own._of = self._values
        for watch, old in self._of_steps:
            watch.undo(old)
        self._states.restore()
        self._own.detector.refresh(True)


def is_plain(value: Any) -> bool:
    return value is ABSENT or value is None or type(value) in (bool, int, float, str)


def only_counts(metric: Metric) -> bool:
    """Whether its states are sums of integers, which no order of updates changes."""
    is_stock = type(metric).__module__.startswith("torchmetrics.") and not (metric._modules or metric.dist_sync_on_step)
    reductions = metric._reductions.items()
    return is_stock and all(by is dim_zero_sum and not vars(metric)[n].is_floating_point() for n, by in reductions)


def watch_of_tensor(tensor: Tensor, is_copied: bool) -> Watch:
    """It only detects a write; one through ``.data``, which keeps the version, if the tensor is small."""

    def read() -> Any:
        return 0 if tensor.is_inference() else tensor._version, tensor.numel() <= LARGE and checksum_of(tensor)

    def has_changed(before: Any) -> bool:
        if read() != before and not is_copied:
            rank_zero_warn(
                f"Training writes into a tensor of shape {[*tensor.shape]} outside the module, which some steps of "
                "this round have done twice. Make it a buffer of the module, or write into a copy."
            )
        return read() != before

    return Watch("", read, has_changed)
