"""Notices a callback that keeps state of all clients and affects training, as adaptive clipping does, or the logs."""

from __future__ import annotations

import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric

from lightning_fed._lightning import Callback
from lightning_fed.federation.clients.callback_numbers import PREFIX, is_small, stores_in
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.module_state.checksums import fingerprint, mark
from lightning_fed.module_state.frozen_parameters import copied_frozen
from lightning_fed.module_state.generators import is_generator
from lightning_fed.module_state.shared_values import checksum_of
from lightning_fed.module_state.snapshot import is_writable
from lightning_fed.module_state.tensor_subclasses import local_part

GRADIENT_HOOKS = "on_after_backward", "on_before_optimizer_step"
FIRST_CALLS = 64  # in which all effects are compared; later only at the start of the rounds 1, 2, 4, 8, ...


class CallbackState:
    """Warns once hooks in the clients' turns have changed both the callback's state and something that steps use.

    Args:
        name: of the callback.
        callback: the user's.
        local: the fit's ``LocalStep``.
        is_handled: whether its numbers are per client, or have had a warning.
    """

    def __init__(self, name: str, callback: Callback, local: Any, is_handled: Callable[[], bool]) -> None:
        self._name, self._callback, self._local, self._is_handled = name, callback, local, is_handled
        self._changes, self._calls = Counter[str](), 0
        self._state = self._effect = ""
        self._is_count = False  # the state is an integer, or the length of a list
        self._step: tuple[int, int] | None = None
        self._logged: dict[str, Counter[int]] = {}  # by hook, the number of values logged for each client of that step

    def run(self, name: str, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a hook. The fit's first step is not examined, since it may set the callback up."""
        local = self._local
        if self._effect or local.part is None:
            return hook(*args, **kwargs)
        if self._state and not self._is_handled():
            hook = partial(self._watch_logs_and_stop, name, hook)
        if not (local.bank.own.compares_all and local.federation.position.previous_step):
            return hook(*args, **kwargs)
        read = self._effects_reader(name) if self._state else self._read_state
        before, result = read(), hook(*args, **kwargs)
        for key, now in read().items():
            if not equal(before.get(key, now), now):
                self._changes[key] += 1
                if self._state:
                    self._warn(f"changes {key}", "the change depends on that, as in adaptive clipping")
                    break
                if type(now) is not bool or self._changes[key] > 2:  # not a flag that is set once
                    self._state, self._is_count = key, type(now) is int
                    break
        return result

    def run_for_epoch(self, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call an epoch hook, which may set a schedule's value from a count of the clients' steps."""
        if self._effect or not self._is_count or self._is_handled():
            return hook(*args, **kwargs)
        stores = [*chain(*settings_of(self._local.bank))]
        before, result = numbers_of(stores), hook(*args, **kwargs)
        if not equal(numbers_of(stores), before):
            self._warn("changes a setting between epochs", "the change depends on that")
        return result

    def _watch_logs_and_stop(self, name: str, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A shared counter may decide when to log or to stop. These checks are cheap, and so run in every step."""
        logs, joint = self._local.logs, self._local.federation.position.joint_batch
        if self._step != (joint.round, joint.index):
            if any(len({*counts.values()}) > 1 for counts in self._logged.values()):
                self._warn("logs for only some clients of a step", "that decides when it logs")
            self._step, self._logged = (joint.round, joint.index), {}
        trainer = self._local.module.trainer
        before, was_stopping, result = logs.num_values, trainer.should_stop, hook(*args, **kwargs)
        if trainer.should_stop and not was_stopping:
            self._warn("stops the fit", "that decides when it stops")
        self._logged.setdefault(name, Counter())[self._local.part.client] += logs.num_values - before
        return result

    def _read_state(self) -> dict[str, Any]:
        found, values = dict[str, Any](), self._local.bank.own
        for pattern in stores_in(self._name, self._callback, values.detector.common):
            for key, value in pattern.store.items():
                if (path := f"{pattern.name}.{key}") not in values.places and id(value) not in values.detector.common:
                    found[path] = summary_of(value)
        return found

    def _effects_reader(self, hook: str) -> Callable[[], dict[str, Any]]:
        local, bank, joint = self._local, self._local.bank, self._local.federation.position.joint_batch
        self._calls += 1
        readers: dict[str, Callable[[], Any]] = {}
        if hook in GRADIENT_HOOKS:
            readers["gradients"] = lambda: fingerprints(each.grad for each in bank.parameters)
        is_due = self._calls <= FIRST_CALLS or not (joint.index or joint.round & (joint.round - 1))
        if is_due and not self._is_handled():
            layers, groups = settings_of(bank)
            readers |= {
                "weights": lambda: fingerprints([*bank.parameters, *teacher_weights(bank)]),
                "buffers": lambda: fingerprints(each for layer in layers for each in layer["_buffers"].values()),
                "the minibatch": lambda: fingerprints(tree_leaves(local.part.batch)),
                "the optimizer's settings": lambda: numbers_of(groups),
                "the module": lambda: (numbers_of(layers), fingerprints(small_values(layers))),
            }
        return lambda: {effect: read() for effect, read in readers.items()}

    def _warn(self, effect: str, condition: str) -> None:
        self._effect = effect
        warnings.warn(
            f"A callback {effect} and updates {self._state.removeprefix(PREFIX)}, which all clients of a "
            f"process share. If {condition}, clients affect each other. "
            "Move the hook and its state into the module, where each client has its own.",
            stacklevel=1,
        )


def settings_of(bank: Any) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """The attributes of the module's layers, and the optimizers' parameter groups."""
    layers = [vars(layer) for layer in bank.module.modules() if not isinstance(layer, Metric)]
    return layers, [group for optimizer in bank.training.optimizers for group in optimizer.param_groups]


def teacher_weights(bank: Any) -> list[torch.Tensor]:
    """The frozen parameters of which clients can have their own copies."""
    trained = [each for each in bank.parameters if each.requires_grad]  # rows also hold what may be unfrozen later
    frozen = copied_frozen(bank.module, trained, bank.rows.width)
    return [each for each in bank.module.parameters() if each in frozen and not each.requires_grad]


def summary_of(value: Any) -> Any:
    if isinstance(value, list | deque):
        return len(value)
    if is_generator(value) or isinstance(value, Iterator):
        return checksum_of(value)
    return copied(value) if is_small(value) else mark(value) if type(value) is torch.Tensor else None


def fingerprints(values: Iterable[Any]) -> int:
    tensors = (local_part(each) for each in values if torch.is_tensor(each))
    return hash(tuple(fingerprint(each) for each in tensors if is_writable(each) and each.numel() and not each.is_meta))


def small_values(stores: Iterable[dict[str, Any]]) -> Iterable[Any]:
    return (value for store in stores for value in store.values() if type(value) is torch.Tensor and is_small(value))


def numbers_of(stores: Iterable[dict[str, Any]]) -> list[float]:
    return [value for store in stores for value in store.values() if type(value) in (int, float)]
