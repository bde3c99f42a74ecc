"""Keeps a module's buffers in the rows when user code replaces or resizes them."""

from __future__ import annotations

import warnings
from collections import Counter, deque
from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, distributed, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import SHORT
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.shared_values import is_users

is_alias_of = torch._C._is_alias_of  # type: ignore[attr-defined]  # unlike data_ptr, it accepts any tensor
OF_TORCH = {*vars(nn.Module())}
Kept = list[tuple[Place, Tensor]]


class ModuleBuffers:
    """The persistent buffers of one kind, which stay the same tensor objects even if the module replaces them.

    A buffer that a hook has resized is common to all clients, until a step changes it. Then it is per client, like
    one that a step has resized. Its columns stay in the rows, unused.

    Args:
        module: the user's.
        floating: the float buffers, or else the int64 ones.
        left_out: submodules whose buffers are not wanted.
        shapes: by name, the shapes of buffers at the start of the fit that is resumed.
        replaced: its :meth:`replaced` buffers, whose columns stay unused too.
        saved: its :attr:`paths`.
    """

    def __init__(
        self,
        module: nn.Module,
        floating: bool,
        *,
        left_out: Sequence[nn.Module] = (),
        shapes: Mapping[str, Sequence[int]] | None = None,
        replaced: Container[str] = (),
        saved: Sequence[str] | None = None,
    ) -> None:
        self._module, self._layers = module, {*module.modules()}
        self._slots: list[tuple[nn.Module, str, Tensor]] = []
        self._resized: dict[int, tuple[int, ...]] = {}  # by slot: the mark of the module's buffer
        self._of_hooks: set[int] = set()  # those of them that were not loaded so
        self.paths: list[str] = []
        weights = {*module.parameters()}  # a loss registers its weight as a buffer, even if that is a parameter
        first_paths = {id(buffer): path for path, buffer in module.named_buffers()}
        for owner in (owner for owner in module.modules() if owner not in left_out):
            for name, buffer in owner.named_buffers(recurse=False):
                is_of_kind = buffer.is_floating_point() if floating else buffer.dtype == torch.int64
                is_dense = buffer.layout == torch.strided  # no graph's adjacency
                if is_of_kind and is_dense and name not in owner._non_persistent_buffers_set and buffer not in weights:
                    self.paths.append(first_paths[id(buffer)])
                    self._slots.append((owner, name, buffer))
        if shapes is not None or replaced:
            from lightning_fed.federation.clients.saved_buffers import as_saved

            present = [*zip(self.paths, self._slots)]
            self.paths, self._slots, self._resized = as_saved(module, floating, present, saved, shapes or {}, replaced)
        uses = Counter(id(buffer) for owner in module.modules() for buffer in owner._buffers.values())
        self._tied = {number for number, buffer in enumerate(self.tensors) if uses[id(buffer)] > 1}
        self._shapes = [each.shape for each in self.tensors]
        self._views: dict[int, Tensor] = {}  # by slot: the part of the row, while a buffer has storage of its own
        is_new = shapes is None  # a resumed fit must round as the whole one, and a copy has another alignment
        self._may_resize_in_place = any(
            not each.numel() or (is_new and is_users(at.__module__)) for at, _, each in self._slots
        )

    @property
    def names(self) -> list[str]:
        return [name for _, name, _ in self._slots]

    @property
    def tensors(self) -> list[Tensor]:
        return [buffer for _, _, buffer in self._slots]

    def replaced(self, trained: set[Any], or_resized: bool, per_client: Container[str]) -> list[str]:
        """The paths of those that have left the module. A layer with ``trained`` parameters is going to return."""
        parts = {*self._module.modules()}
        for layer in self._layers - parts:
            parts.update(() if trained.isdisjoint(layer.parameters()) else layer.modules())
        gone = {index for index, (at, name, _) in enumerate(self._slots) if at not in parts or name not in at._buffers}
        for number in self._resized.keys() - gone if or_resized else ():
            owner, name, buffer = self._slots[number]
            may_return = self.paths[number] in per_client and getattr(getattr(owner, name), "shape", 0) != buffer.shape
            gone.update(() if may_return else [number])  # as if a step had resized it
        return [self.paths[number] for number in sorted(gone)]

    def protect_first_step(self) -> None:
        """Give buffers their own storage if some are empty or the user's, since a first step may call ``resize_``."""
        for number, buffer in enumerate(self.tensors) if self._may_resize_in_place else ():
            self._views[number], buffer.data = buffer.data, buffer.data.clone()

    def end_step(self) -> None:
        self._may_resize_in_place = False

    def take_back(self, path: str, shape: Sequence[int], values: Sequence[Tensor]) -> None:
        """Let a buffer that was resized be in the rows again, with the first of some values if there is any."""
        owner, name, buffer = self._slots[number := self.paths.index(path)]
        owner._buffers[name] = buffer = values[0].clone() if values else buffer.new_zeros(shape)
        self._slots[number], self._shapes[number] = (owner, name, buffer), buffer.shape
        self._resized.pop(number, None)
        if number in self._of_hooks and distributed.is_initialized() and distributed.get_world_size() > 1:
            rank_zero_warn(
                f"The sanity check or a hook has shaped the buffer {path!r}, and clients have started from their own "
                "rank's values. If these come from data, the result depends on the number of ranks: set "
                "num_sanity_val_steps=0."
            )

    def absorb(self, per_client: Container[str], may_resize: bool, may_keep: bool) -> tuple[Kept, bool]:
        """Copy values of buffers that the module re-assigned (``self.center = ...``) into the bound row.

        Args:
            per_client: the paths of those that have left the rows.
            may_resize: the change is a hook's, for all clients.
            may_keep: a client may keep a buffer of another shape.

        Returns:
            The place and the earlier value of each buffer that the client keeps, and whether a hook has resized one.

        Raises:
            ValueError: for another change of shape, or for a client's change that it may not keep.
        """
        kept, is_resized = [], False
        while self._views:
            number, view = self._views.popitem()
            owner, name, buffer = self._slots[number]
            if owner._buffers.get(name) is buffer and buffer.shape != view.shape:
                owner._buffers[name] = buffer.detach()
            buffer.data = view.copy_(buffer) if buffer.shape == view.shape else view
        for number, (owner, name, buffer) in enumerate(self._slots):
            if may_keep and buffer.shape != self._shapes[number]:
                replace_resized(owner, name, buffer, self._shapes[number])
            current = owner._buffers.get(name)
            if current is buffer or current is None or self.paths[number] in per_client:
                continue
            if number not in self._resized and fits(current, buffer, self.paths[number]):
                if number in self._tied:
                    rank_zero_warn(
                        f"The buffer {name!r} of {type(owner).__name__} was assigned a new tensor, and buffers that "
                        "shared its memory get the same values. To keep them separate, register a clone()."
                    )
                else:
                    keep_old_values(buffer, owner._buffers, *map(vars, {owner, self._module}))
                buffer.data.copy_(current)
                owner._buffers[name] = buffer
            elif may_resize or (may_keep and number in self._resized):  # the search finds what a step has changed
                if may_resize and self._resized.get(number) != mark(current):
                    is_resized = True
                    self._of_hooks.add(number)
                self._resized[number] = mark(current)
            elif may_keep:
                kept.append((Place(self.paths[number], owner._buffers, name, owner, None, False, True), buffer.clone()))
            elif self._resized.get(number) != mark(current):
                raise ValueError(
                    f"A training step has changed the buffer {name!r} of {type(owner).__name__}, whose shape was "
                    f"{list(buffer.shape)} at the start of the fit and is {list(current.shape)} now. Only buffers of "
                    "fixed shape and dtype can be averaged. Allocate those, change the buffer only in epoch hooks, "
                    "or register it with persistent=False to give each client its own."
                )
        return kept, is_resized


def replace_resized(owner: nn.Module, name: str, buffer: Tensor, shape: torch.Size) -> None:
    """Turn a ``resize_`` within a row into an assignment."""
    if buffer.numel() > shape.numel():
        warnings.warn(
            f"A training step has enlarged the buffer {name!r} of {type(owner).__name__} in place, which "
            "overwrites other buffers. Only the fit's first step can call resize_, so assign a new tensor.",
            stacklevel=1,
        )
    elif owner._buffers[name] is buffer:
        owner._buffers[name], buffer.data = buffer.clone(), buffer.data.resize_(shape)


def fits(value: Tensor, buffer: Tensor, path: str) -> bool:
    """Whether a buffer can hold a tensor that was assigned in its place."""
    if value.is_floating_point() and not buffer.is_floating_point() and value.frac().any():
        rank_zero_warn(
            f"The integer buffer {path!r} was assigned fractions. It is not averaged, and loading a checkpoint "
            "truncates it. Register it with a float dtype."
        )
        return False
    return value.shape == buffer.shape


@torch.inference_mode(False)
def keep_old_values(buffer: Tensor, *stores: Any) -> None:
    """A replaced buffer is about to be overwritten, so code that has kept it (``old = self.mean``) gets a copy."""
    places = [(store, key, value) for store in stores for key, value in store.items() if key not in OF_TORCH]
    for _, _, value in [*places]:
        if type(value) in (list, deque):
            places += [(value, index, value[index]) for index in range(-min(len(value), SHORT), 0)]
        elif type(value) is dict and len(value) <= SHORT:
            places += [(value, *item) for item in value.items()]
    for store, key, value in places:
        is_dense = type(value) is Tensor and value.layout == torch.strided
        if is_dense and value.numel() and is_alias_of(value, buffer) and value.is_set_to(buffer):
            store[key] = value.clone()
