"""Finds the permutation symmetries of a network by following its hidden units through a forward pass.

Only operations that are known to treat all units alike may lie between two layers; any other one is named in an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from lightning_fed.alignment.groups import FIXED, Group, Ties
from lightning_fed.alignment.operations import (
    ARITHMETIC,
    LAYERS,
    NORMS,
    STATISTICS,
    Place,
    Units,
    after,
    argument,
    normalizes_alike,
)


class Unknown(NamedTuple):
    """Marks the results of an operation that is not understood, which is fine if they only lead to the loss.

    Attributes:
        what: the operation and its input, in words.
        is_weight: they were computed from parameters, and not from hidden units.
    """

    what: str
    is_weight: bool


def unsupported(what: str) -> ValueError:
    return ValueError(
        f"Hidden units cannot be matched in a network with {what}. Use linear and ungrouped convolutional layers, "
        "BatchNorm or LayerNorm, elementwise activations, pooling and residual sums, or average without matching."
    )


class Trace(TorchFunctionMode):
    """A context manager for forward passes of one model.

    Args:
        parameters: those that may be permuted, by name. The units that any other parameter touches keep their order.
        buffers: the same for buffers.

    Attributes:
        used: the ids of all parameters that the passes have read, including frozen ones.

    Raises:
        ValueError: during a pass, naming an operation that is not supported.
    """

    def __init__(self, parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._parameters = {id(tensor): name for name, tensor in parameters.items()}
        self._names = self._parameters | {id(tensor): name for name, tensor in buffers.items()}
        self._unused = {*parameters}
        self.used: set[int] = set()
        self._ties = Ties()
        self._marks: dict[int, tuple[Tensor, Units | Unknown]] = {}  # holds the tensors, so that ids stay unique
        self._inputs: list[tuple[Place, Tensor]] = []
        self._escapes: list[tuple[Place, str, Tensor]] = []

    def __exit__(self, *exception: Any) -> None:
        self._marks.clear()
        super().__exit__(*exception)

    @property
    def outputs(self) -> list[Tensor]:
        """The results of the last layers, such as logits, which no permutation may change."""
        return [tensor for _, _, tensor in self._escapes]

    def groups(self) -> list[Group]:
        """The hidden units that can be permuted, in the order of the pass.

        Raises:
            ValueError: if there are none, or a permutation could change the network's function.
        """
        if self._unused:
            raise unsupported(f"the parameter {min(self._unused)!r}, which the step does not use in evaluation mode")
        inputs: dict[Place, list[Tensor]] = {}
        for source, activations in self._inputs:
            inputs.setdefault(self._ties.root(source), []).append(activations)
        inputs.pop(FIXED, None)
        for source, what, _ in self._escapes:
            if self._ties.root(source) in inputs:
                raise unsupported(what)
        if not inputs:
            raise unsupported("no hidden layer between two trainable layers")
        return [Group(self._ties.members(root), torch.cat(each)) for root, each in inputs.items()]

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        result, name = func(*args, **kwargs), getattr(func, "__name__", "").strip("_")
        results = tensors_in(args[0] if name == "setitem" else result)
        if not results:
            return result
        inputs = tensors_in((args, kwargs))
        self._unused -= {self._parameters.get(id(tensor)) for tensor in inputs}
        self.used.update(id(tensor) for tensor in inputs if isinstance(tensor, torch.nn.Parameter))
        args = args or (*inputs[:1],)
        mark: Units | Unknown | None
        if name in LAYERS:
            mark = self._layer(name, args, kwargs)
        elif name in NORMS:
            mark = self._norm(name, args, kwargs, inputs[1:])
        else:
            mark = self._other(name, args, kwargs, inputs, results)
        for tensor in results:
            if mark is None:
                self._marks.pop(id(tensor), None)
            elif id(tensor) not in self._parameters:  # an operation may return its input
                self._marks[id(tensor)] = tensor, mark
        return result

    def _mark_of(self, tensor: Tensor) -> Units | Unknown | None:
        return self._marks[id(tensor)][1] if id(tensor) in self._marks else None

    def _units_of(self, tensor: Tensor) -> Units | None:
        """Those of a layer's argument; None for data, and for whatever else keeps its order."""
        mark = self._mark_of(tensor)
        if isinstance(mark, Unknown):
            raise unsupported(mark.what)
        return mark

    def _claim(self, tensor: Tensor, dim: int, units: Units | None) -> None:
        """Let a dimension of a layer's parameter or buffer follow these units."""
        source, block = (FIXED, 1) if units is None else (units.source, units.block)
        if self._units_of(tensor) is not None:
            raise unsupported("a layer whose weights are computed by another layer")
        place = (self._names[id(tensor)], dim) if id(tensor) in self._names else FIXED
        if place != FIXED and self._ties.blocks.setdefault(place, block) != block:
            raise unsupported(f"{place[0]!r} applied to inputs of different layouts")
        self._ties.tie(place, source)

    def _layer(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Units | None:
        x, weight, bias = args[0], argument(args, kwargs, 1, "weight"), argument(args, kwargs, 2, "bias")
        units, axis = self._units_of(x), x.dim() - weight.dim() + 1
        layer = self._names.get(id(weight))
        if (units is not None or layer is not None) and argument(args, kwargs, 6, "groups", 1) != 1:
            raise unsupported(f"the grouped convolution {layer or name!r}")
        if units is not None and units.axis != axis:
            raise unsupported(f"{layer or name!r} acting on another dimension than the units of {units.source[0]!r}")
        self._claim(weight, 1, units)
        if units is not None:
            by_unit = x.unflatten(axis, (-1, units.block)).movedim(axis, -1)
            self._inputs.append((units.source, by_unit.flatten(end_dim=-2).clone()))
        made = None if layer is None else Units((layer, 0), axis)
        for tensor in tensors_in((weight, bias)):
            self._claim(tensor, 0, made)
        return made

    def _norm(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], own: list[Tensor]) -> Units | None:
        units = self._units_of(args[0])
        if units is not None and not normalizes_alike(name, units, args, kwargs):
            raise unsupported(f"{name} after {units.source[0]!r}")
        for tensor in own:
            self._claim(tensor, 0, units)
        return units

    def _other(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], inputs: list[Tensor], results: list[Tensor]
    ) -> Units | Unknown | None:
        marks = [self._mark_of(tensor) for tensor in inputs]
        hidden = [(tensor, mark) for tensor, mark in zip(inputs, marks) if isinstance(mark, Units)]
        unknown = sorted((mark for mark in marks if isinstance(mark, Unknown)), key=lambda mark: mark.is_weight)
        trained = [self._parameters[id(x)] for x in inputs if id(x) in self._parameters and x.numel() > 1]
        unknown += [Unknown(f"{name} of the parameter {parameter!r}", True) for parameter in trained]
        if unknown and unknown[-1].is_weight and (hidden or (trained and not unknown[0].is_weight)):
            raise unsupported(unknown[-1].what)  # a layer of another kind
        if not hidden:
            return unknown[0] if unknown else None
        units, result = hidden[0][1], results[0]
        if not unknown and len(results) == 1:
            if len(inputs) == 1 and (moved := after(name, units, args, kwargs, result)) is not None:
                return moved
            if name in ARITHMETIC and all(y.dim() == result.dim() and u[1:] == units[1:] for y, u in hidden):
                return self._combined(inputs, result, units)
        what = f"{name} after {units.source[0]!r}"
        if result.dim() or name not in STATISTICS:
            self._escapes += [(mark.source, what, tensor.clone()) for tensor, mark in hidden]
        return Unknown(what, False)

    def _combined(self, inputs: list[Tensor], result: Tensor, units: Units) -> Units:
        """Operands of elementwise arithmetic share one order, unless they are broadcast over the units."""
        axis, varying = units.axis - result.dim(), []
        for tensor in inputs:
            if tensor.dim() >= -axis and tensor.shape[axis] == result.shape[axis]:
                mark = self._mark_of(tensor)
                varying.append(mark.source if isinstance(mark, Units) else FIXED)
        for source in varying:
            self._ties.tie(source, varying[0])
        return units._replace(source=varying[0])


def tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
