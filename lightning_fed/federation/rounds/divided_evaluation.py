"""Handles the ways in which ranks share an evaluation loader differently than under DDP."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchmetrics import Metric

from lightning_fed._lightning import Trainer, is_overridden, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.values import copied, equal, named_tensors
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.uneven_gathers import uneven_gathers
from lightning_fed.federation.exchange.unpaired_collectives import intercept_collectives
from lightning_fed.federation.plan.sources.loaders import Strided
from lightning_fed.federation.rounds.evaluation_data import UnpaddedSampler
from lightning_fed.module_state.snapshot import INTERNAL, LARGE_BYTES

UNEVEN = (
    "Ranks have last evaluation minibatches of different sizes, since no sample is repeated, so all_gather returns "
    "tensors of different lengths. An offset such as rank * len(batch) is wrong in that step. Compute it from those "
    "lengths, or let the number of ranks divide the number of samples."
)


def warn_of_unwanted_sharding(loader: Any, trainer: Trainer, uses_distributed_sampler: bool) -> None:
    """Values that steps log are the same either way, but not what they collect for the epoch's hook."""
    hook = f"on_{'test' if trainer.testing else 'validation'}_epoch_end"
    has_sampler = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
    is_wanted = has_sampler and (uses_distributed_sampler or isinstance(loader.sampler, DistributedSampler))
    if not is_wanted and is_overridden(hook, trainer.lightning_module):
        what = "data despite use_distributed_sampler=False" if has_sampler else "stream, unlike under DDP"
        rank_zero_warn(
            f"Ranks share the evaluation {what}, so {hook} sees only its rank's outputs. If it needs all, gather them "
            "there, use a torchmetrics object, or evaluate on one device."
        )


def on_shared_loader(module: nn.Module, ranks: Ranks, loader: Any, batch_idx: int) -> AbstractContextManager[None]:
    """Around a step. State is watched in the second one, since a first may set things up."""
    if isinstance(loader, Strided):
        return warning_of_carried_state(module) if batch_idx == 1 else nullcontext()
    if not (isinstance(loader, DataLoader) and type(loader.sampler) is UnpaddedSampler and loader.batch_size):
        return nullcontext()
    fewest, more = divmod(len(loader.dataset), loader.sampler.num_replicas)  # type: ignore[arg-type]
    left = fewest - batch_idx * loader.batch_size  # on the last rank, whose share is the smallest
    if left < (loader.batch_size if loader.drop_last else 1):
        return answering_collectives()
    return uneven_gathers(ranks, UNEVEN) if more and left < loader.batch_size else nullcontext()


@contextmanager
def warning_of_carried_state(module: nn.Module) -> Iterator[None]:
    """Around a step on such a loader, which may leave a recurrent state for the next minibatch."""
    before = copied(tensors_of(module))
    yield
    after = tensors_of(module)
    if name := next((name for name in before.keys() & after if not equal(before[name], after[name])), None):
        rank_zero_warn(
            f"An evaluation step changes {name!r}, but ranks take turns on the loader's minibatches. If a minibatch "
            "continues the previous one, evaluate on one device, or let each rank's loader yield its own sequences."
        )


@contextmanager
def answering_collectives() -> Iterator[None]:
    """Around a step that some rank lacks, since no sample is repeated. Its collective calls would hang."""

    def is_alone() -> bool:
        warnings.warn(
            "An evaluation step calls a collective, but another rank has no such minibatch. The call gets copies of "
            "this rank's value, so its last sample counts several times here, and not at all on that rank. Use a "
            "torchmetrics object.",
            stacklevel=1,
        )
        return True

    with Patches() as patches:
        intercept_collectives(is_alone, patches)
        yield


def tensors_of(module: nn.Module) -> dict[str, Tensor]:
    """The first entries of its buffers and of the tensors in its attributes, without the states of metrics."""
    found = {}
    for prefix, part in module.named_modules():
        attributes = {key: value for key, value in vars(part).items() if key not in INTERNAL} | part._buffers
        for key, value in () if isinstance(part, Metric) else attributes.items():
            for name, tensor in named_tensors(value, f"{prefix}.{key}".lstrip(".")):
                if type(tensor) is Tensor and not (tensor.is_nested or tensor.is_sparse or tensor.is_sparse_csr):
                    found[name] = tensor.detach().flatten()[:LARGE_BYTES]
    return found
