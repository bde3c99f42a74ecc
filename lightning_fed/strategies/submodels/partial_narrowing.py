"""Narrows what can be narrowed in a network that cannot be narrowed as a whole, such as a transformer."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.overrides import TorchFunctionMode

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.strategies.submodels.narrowing import Narrowing, NotNarrowable

PRODUCTS = {"matmul", "__matmul__", "bmm", "baddbmm", "einsum", "scaled_dot_product_attention"}


def narrowings(
    module: nn.Module, forward: Callable[[], Any], widths: Collection[float], head: Collection[str], allow_inexact: bool
) -> dict[float, Narrowing]:
    """A :class:`Narrowing` for each width, of all layers but the head, or else of those that allow it on their own.

    Raises:
        NotNarrowable: if no layer allows it.
    """
    try:
        found = {width: Narrowing(module, forward, width, head, allow_inexact) for width in widths}
    except NotNarrowable as error:
        weights = {id(each.weight) for each in module.modules() if isinstance(each, (nn.Linear, _ConvNd))}
        whole = {name for name, parameter in module.named_parameters() if id(parameter) in weights}
        chosen: set[str] = set()
        for name in sorted(whole - {*head}):
            with suppress(NotNarrowable), WholeAttention():
                chosen |= Narrowing(module, forward, min(widths), whole - {name}, allow_inexact).narrowed & {name}
        if not chosen:
            raise
        rank_zero_warn(
            f"Only {len(chosen)} of {len(whole - {*head})} hidden layers are narrowed, such as {min(chosen)!r}, so "
            f"clients' models are larger than their widths suggest. {str(error).partition('. ')[0]}."
        )
        return {width: Narrowing(module, forward, width, whole - chosen, allow_inexact) for width in widths}
    if found:
        warn_of_uncalled(module, forward, {*found[min(found)].masks, *head})
    return found


def warn_of_uncalled(module: nn.Module, forward: Callable[[], Any], known: Collection[str]) -> None:
    """Warn of the layers that the network applies without running their hooks."""
    weights = {
        id(each._parameters.get("weight")) for each in module.modules() if isinstance(each, (nn.Linear, _ConvNd))
    }
    others = {name: id(each) for name, each in module.named_parameters() if each.requires_grad and name not in known}
    if weights := weights.intersection(others.values()):
        with torch.compiler.set_stance("force_eager"), AppliedWeights(applied := set[int]()):
            forward()
        if names := [name for name, key in others.items() if key in weights and key in applied]:
            rank_zero_warn(
                f"{names[:3]} are not narrowed, so clients' models are larger than their widths suggest. Call their "
                "layers as layer(x), not through layer.forward or torch.nn.functional."
            )


class AppliedWeights(TorchFunctionMode):
    """Collects the ids of the arguments of linear maps and convolutions."""

    def __init__(self, ids: set[int]) -> None:
        self.ids = ids

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__name__", "").startswith(("linear", "conv")):
            self.ids.update(map(id, (*args, *kwargs.values())))
        return func(*args, **kwargs)


class WholeAttention(TorchFunctionMode):
    """Rejects products of activations with removed channels, which narrow queries, keys or values would cause."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        factors = (*args, *kwargs.values()) if getattr(func, "__name__", None) in PRODUCTS else ()
        if any(isinstance(x, Tensor) and bool(x.isnan().any()) for x in factors):
            raise NotNarrowable("Attention keeps all its channels.")
        return func(*args, **kwargs)
