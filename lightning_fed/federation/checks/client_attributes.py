"""Notices an epoch hook that reads an attribute in which clients differ, and so gets their mean or one client's value.

Tensors have a more precise check, in ``client_tensors.py``.
"""

from __future__ import annotations

import re
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial, partialmethod
from inspect import getattr_static
from itertools import chain
from types import FunctionType
from typing import Any

import numpy as np
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patches, is_patched
from lightning_fed.federation.checks.client_tensors import COMPARED, of_one_client, watching_tensors
from lightning_fed.federation.checks.reset_buffers import watching_resets
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.places import is_derived_weight
from lightning_fed.federation.clients.values import atoms_of, copied, equal
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.module_state.watched_attributes import watch_attribute

HOOKS = "on_train_epoch_end", "on_validation_epoch_end"
FINAL_HOOKS = "on_train_end", "on_fit_end"  # only for tensors, since integers become totals between them
CHECKED_EPOCHS = 3  # for resets of buffers, which make the host wait for the device
MEAN, FIRST = "their mean", "only one client's"


class ClientAttributes:
    """Warns once for each attribute of the module and of the user's own layers."""

    def __init__(self, bank: ClientBank, module: LightningModule, averages_buffers: bool) -> None:
        self._bank, self._module, self._averages_buffers = bank, module, averages_buffers and bank.buffers.width > 0
        self._known, self._known_tensors = set[str](), set[str]()

    def install(self, patches: Patches) -> None:
        loop = self._module.trainer.fit_loop
        for name, place in zip(HOOKS, [(loop, "on_advance_end"), (loop.epoch_loop.val_loop, "on_run_end")]):
            patches.wrap(*place, partial(self._with_callbacks, name))
        patches.wrap(loop, "on_run_end", partial(self._before_final_hooks, patches))
        for name in (name for name in HOOKS + FINAL_HOOKS if is_in_use(name, self._module)):
            patches.wrap(self._module, name, partial(self._run_hook, name))

    def _with_callbacks(self, name: str, run: Callable[[], Any]) -> Any:
        with Patches() as patches:
            self._watch_callbacks(name, patches)
            return run()

    def _before_final_hooks(self, patches: Patches, run: Callable[[], Any]) -> Any:
        for name in FINAL_HOOKS:
            self._watch_callbacks(name, patches)
        return run()

    def _watch_callbacks(self, name: str, patches: Patches) -> None:
        """Patches their classes, since a callback may save all of its attributes."""

        def watched(callback: Any, hook: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
            return self._run_hook(name, hook, callback, *args, **kwargs)

        for callback in vars(self._module.trainer)["callbacks"]:
            hook = getattr_static(kind := type(callback), name, None)
            if is_patched(callback, name) and is_users(kind.__module__):  # which bypasses the class
                patches.wrap(callback, name, partial(self._run_hook, name))
            elif isinstance(hook, FunctionType) and is_users(hook.__module__):
                patches.set(kind, name, partialmethod(watched, hook))

    def _run_hook(self, name: str, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        run: Callable[[], Any] = partial(hook, *args, **kwargs)
        if self._module._current_fx_name != name or self._module.trainer.sanity_checking:
            return run()
        if name == "on_train_epoch_end" and self._averages_buffers and self._module.current_epoch < CHECKED_EPOCHS:
            run = partial(watching_resets, self._bank, run)
        if name != "on_validation_epoch_end":
            run = partial(watching_tensors, self._bank.own, self._known_tensors, name, run)
        return run() if name in FINAL_HOOKS else self._watch(run)

    def _watch(self, hook: Callable[[], Any]) -> Any:
        read: set[str] = set()
        shown: dict[str, str] = {}
        with Patches() as patches:
            for path, kind in self._unequal():
                layer, name = attribute_at(self._module, path)
                is_new = name not in self._known and (name in vars(layer) or name in layer._buffers)
                if is_new and (layer is self._module or is_users(type(layer).__module__)):
                    shown[name] = kind
                    watch_attribute(type(layer), name, lambda _, name: read.add(name), patches)
            result = hook()
        for name in sorted(read)[:3]:
            self._known.add(name)
            warnings.warn(
                f"An epoch hook uses {name!r}. Each client has its own, and the hook sees {shown[name]}. For a total "
                "or another figure of all clients, use a torchmetrics object, or append to a list.",
                stacklevel=1,
            )
        return result

    def _unequal(self) -> Iterator[tuple[str, str]]:
        """The paths of values in which clients differ, each with what the module shows there."""
        bank, own = self._bank, self._bank.own
        yield from ((path, MEAN) for path, numbers in own._numbers.items() if len({*numbers}) > 1)
        owners = [*own.clients[:COMPARED], *[None] * (len(own.clients) == 1)]  # None: the start
        for name in own.places.keys() - own.results().keys():
            values = [own.value_of(client, name) for client in owners]  # an earlier hook may have removed the place
            parts = chain(values, atoms_of(values, own.detector.common))
            is_watched = str in map(type, values) or any(isinstance(x, (deque, np.ndarray, np.integer)) for x in parts)
            if is_watched and not all(equal(values[0], other) for other in values[1:]):
                yield name, FIRST
        sizes = [layer.size for layer in bank.counter_layers]
        for layer, columns in zip(bank.counter_layers, bank.counters.matrix.split(sizes, dim=1) if sizes else ()):
            if "num_batches_tracked" not in layer.name and (columns != columns[:1]).any():
                yield layer.name, FIRST


def watching_validation(bank: ClientBank, module: LightningModule, step: Callable[[], Any]) -> Any:
    """Run a validation step, and warn if it reads a value in which clients differ and that it does not write.

    It watches attributes, because watching torch's functions would turn off the fast path of attention layers.
    """
    held: dict[tuple[int, str], Any] = {}  # by layer and attribute
    with_copies: dict[tuple[int, str], tuple[Tensor | None, Tensor | None]] = {}  # of the first such tensor in each
    read: set[tuple[int, str]] = set()

    def note(layer: nn.Module, name: str) -> None:
        if (key := (id(layer), name)) in held and held[key] is stored(layer, name):
            read.add(key)

    tensors = of_one_client(bank.own, same_shape=True)  # a cache may have another length
    counts = [path for path, each in bank.own._numbers.items() if {*map(type, each)} == {int} and len({*each}) > 1]
    with Patches() as patches:
        patches.callback(lambda: warn_of_reads({key[1]: with_copies[key] for key in read}))  # also before an error
        for path, tensor in (*tensors.items(), *dict.fromkeys(counts).items()):
            layer, name = attribute_at(module, path)
            key, is_found = (id(layer), name), tensor is not None or isinstance(stored(layer, name), (int, float))
            if is_found and is_users(type(layer).__module__) and not is_derived_weight(layer, name) and key not in held:
                held[key], with_copies[key] = stored(layer, name), (tensor, copied(tensor))
                watch_attribute(type(layer), name, note, patches)
        return step()


def warn_of_reads(read: dict[str, tuple[Tensor | None, Tensor | None]]) -> None:
    """By name, a tensor and its earlier copy; None for an integer."""
    if names := sorted(name for name, pair in read.items() if equal(*pair)):
        seen = f"{MEAN}, perhaps as a float" if read[names[0]][0] is None else "only the first client's of its rank"
        warnings.warn(
            f"Validation reads {names[0]!r}, which training steps have stored. Each client has its own, and validation "
            f"sees {seen}. If a score depends on it, compute it in validation_step, for a schedule from global_step, "
            "or use a persistent buffer, which is averaged.",
            stacklevel=1,
        )


def stored(layer: nn.Module, name: str) -> Any:
    return vars(layer).get(name, layer._buffers.get(name))


def attribute_at(layer: nn.Module, path: str) -> tuple[nn.Module, str]:
    """The innermost layer on a path, and its attribute."""
    for name in re.split(r"[.[#]", path):
        if (child := dict(layer.named_children()).get(name)) is None:
            break
        layer = child
    return layer, name
