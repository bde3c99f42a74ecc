"""Lets user code gather tensors whose lengths differ between ranks, although under DDP they would be equal."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partialmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed._lightning import Trainer, _augment_message
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.single_rank_group import completed


def gather_padded(
    trainer: Trainer, ranks: Ranks, gather: Callable[..., Tensor], tensor: Tensor, *args: Any, **kwargs: Any
) -> Tensor:
    """``self.all_gather``. In an evaluation, a shorter tensor repeats entries, as DDP's sampler repeats samples."""
    is_of_all = (args[0] if args else kwargs.get("group")) in (None, dist.group.WORLD)
    if (trainer.evaluating or trainer.sanity_checking) and tensor.dim() and is_of_all:
        lengths = ranks.gather_plain(len(tensor))
        if 0 < min(lengths) < max(lengths):
            warnings.warn(
                "Ranks have unequal shares of the evaluation data, so self.all_gather repeats entries of the shorter "
                "tensor. They count twice, like the samples that DDP repeats. Use torchmetrics.CatMetric to avoid it.",
                stacklevel=1,
            )
            tensor = tensor[torch.arange(max(lengths), device=tensor.device) % len(tensor)]
    return gather(tensor, *args, **kwargs)


def with_uneven_gathers(ranks: Ranks, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with uneven_gathers(ranks):
        return hook(*args, **kwargs)


@contextmanager
def uneven_gathers(ranks: Ranks, warning: str = "") -> Iterator[None]:
    """Inside, torch's ``all_gather`` accepts tensors of unequal lengths, which would abort the process, or hang."""
    is_inside = False

    def gather(group: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_inside
        if is_inside or group is not (ranks.group or dist.group.WORLD) or len(args) < 2:
            return original(group, *args, **kwargs)
        own, is_inside = args[1] if isinstance(args[1], Tensor) else args[1][0], True
        try:
            if len({*map(tuple, ranks.gather_plain([*own.shape]))}) == 1:
                return original(group, *args, **kwargs)
            of_ranks = ranks.gather_files({str(ranks.global_rank): own.detach().cpu()})
        finally:
            is_inside = False
        if warning:
            warnings.warn(warning, stacklevel=1)
        return fill(args[0], [*of_ranks.values()])

    try:
        with Patches() as patches:
            for name in vars(dist.ProcessGroup).keys() & {"allgather", "all_gather_single", "_allgather_base"}:
                patches.set(dist.ProcessGroup, name, partialmethod(gather, getattr(dist.ProcessGroup, name)))
            yield
    except RuntimeError as error:
        _augment_message(
            error,
            pattern="stack expects each tensor to be equal size",
            new_message=f"{error}. Ranks have different numbers of samples, so self.all_gather cannot stack their "
            "outputs, nor a metric its tensor state. Use torchmetrics.CatMetric or a list state, or "
            "torch.distributed.all_gather_object.",
        )
        raise


def fill(outputs: Any, of_ranks: list[Tensor]) -> dist.Work:
    """Each output takes the shape of its rank's tensor, and a single one that of their concatenation."""
    if isinstance(outputs, Tensor):
        outputs, of_ranks = [outputs], [(torch.cat if outputs.dim() == of_ranks[0].dim() else torch.stack)(of_ranks)]
    elif not isinstance(outputs[0], Tensor):
        (outputs,) = outputs
    for output, theirs in zip(outputs, of_ranks):
        output.data = theirs.to(output.device)
    return completed(outputs)
