"""Lets user code gather tensors whose lengths differ between ranks, although under DDP they would be equal."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partialmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed._lightning import Trainer, _augment_message
from lightning_fed._lightning.patches import Patch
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
    """Run the hook. Its calls of ``all_gather`` would otherwise abort the process, or hang."""
    try:
        with Patch(dist.ProcessGroup, "allgather", partialmethod(all_gather, dist.ProcessGroup.allgather, ranks)):
            return hook(*args, **kwargs)
    except RuntimeError as error:
        _augment_message(
            error,
            pattern="stack expects each tensor to be equal size",
            new_message=f"{error}. Ranks have different numbers of samples, so self.all_gather cannot stack their "
            "outputs. Use torchmetrics.CatMetric, or torch.distributed.all_gather_object.",
        )
        raise


def all_gather(group: Any, gather: Callable[..., Any], ranks: Ranks, /, *args: Any, **kwargs: Any) -> Any:
    """Each output takes the shape of its rank's tensor."""
    if group is not (ranks.group or dist.group.WORLD) or len(args) < 2 or isinstance(args[1], Tensor):
        return gather(group, *args, **kwargs)
    (outputs,), (own,) = args[:2]
    with Patch(dist.ProcessGroup, "allgather", partialmethod(gather)):
        if len({*map(tuple, ranks.gather_plain([*own.shape]))}) == 1:
            return gather(group, *args, **kwargs)
        of_ranks = ranks.gather_files({str(ranks.global_rank): own.detach().cpu()})
    for output, theirs in zip(outputs, of_ranks.values()):
        output.data = theirs.to(output.device)
    return completed(outputs)
