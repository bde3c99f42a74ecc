"""The layers and the batch size with which a strategy measures BatchNorm statistics outside the clients' steps."""

from collections.abc import Iterable

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.steps.single_samples import unsynchronized_norms
from lightning_fed.federation.strategy import FederatedStrategy


def tracking_norms(module: nn.Module) -> dict[str, _BatchNorm]:
    """The BatchNorm layers that have running statistics, by name."""
    norms = {name: layer for name, layer in module.named_modules() if isinstance(layer, _BatchNorm)}
    return {name: layer for name, layer in norms.items() if layer.track_running_stats}


def normalized_batch_size(strategy: FederatedStrategy, norms: Iterable[_BatchNorm], fix: str) -> int:
    """How many samples the layers normalize together in training; ``fix`` is an option that needs no batch size."""
    work = strategy.sampler.work
    if {*norms} <= {*unsynchronized_norms(strategy._connected_module, work.ranks_per_client > 1)}:
        return work.batch_size
    if strategy.federation.sources is not None:
        rank_zero_warn(
            "BatchNorm statistics are measured on single minibatches of this loader, but synchronized layers train "
            f"on those of all of a client's ranks. For a result that is independent of that, pass {fix} to "
            f"{type(strategy).__name__}."
        )
    return work.client_batch_size
