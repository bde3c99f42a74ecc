"""Finds the head and the order of the layers by a dry run, once per federated run; checkpoints store the answers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.nn.modules.batchnorm import _NormBase
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader

from lightning_fed._lightning import CombinedLoader, LightningModule, TrainerFn, isolate_rng, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.compression.compressor import Layer
from lightning_fed.federation.module.dry_run import call_step, dry_run, first_minibatch, training_losses
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.layer_trace import LayerTrace, is_trainable, weight_layers
from lightning_fed.recomputation import non_reentrant
from lightning_fed.second_pass import on_gpu, restored_modes
from lightning_fed.strategies.decisions import decided

HEAD, ORDER = "head layer", "layer order"  # among the settings in a checkpoint
MAX_OPTIMIZERS = 3  # substitutes that a dry run tries
SUBSTITUTE_STEPS = 100  # per epoch
LARGE = 2**16  # elements of an activation that a dry run does not keep


def find_head(module: nn.Module, default: str | None) -> str | None:
    """The name of the layer that computes the module's predictions; a collective call.

    Args:
        module: the user's.
        default: the answer if it cannot be run, has several equal heads, or resumes a checkpoint that names none.

    Raises:
        ValueError: if a fit has several equal heads and no default.
    """

    def read(batch: Any, run: Run) -> list[str]:
        return run.trace.heads(run.result, evaluated_layers(module, batch), returned_layers(module, batch))

    heads = searched(module, HEAD, read)
    if heads is None and default is not None and is_fitting(module):
        warn_of_default(f"{type(module).__name__}.training_step cannot be tried on a minibatch before the fit", default)
    if heads and len(heads) > 1 and is_fitting(module):
        problem = f"{type(module).__name__} has several output layers, {heads}"
        if default is None:
            raise ValueError(f"{problem}. Name the head, as in head={heads[0]!r} (trains= for FedPEFT).")
        warn_of_default(problem, default)
    return heads[0] if heads and len(heads) == 1 else default


def warn_of_default(problem: str, default: str, fix: str = "Name the head with head= (trains= for FedPEFT).") -> None:
    rank_zero_warn(f"{problem}, so {default!r}, the last linear layer that was created, is taken as the head. {fix}")


def forward_positions(module: nn.Module) -> dict[str, int]:
    """A key that sorts parameters as their layers run; a collective call. Uncalled layers follow their predecessor."""
    order = {name: i for i, name in enumerate(searched(module, ORDER, lambda batch, run: [*run.trace.order]) or ())}
    positions, position = {}, -1
    for name, _ in module.named_parameters():
        positions[name] = position = order.get(name.rpartition(".")[0], position)
    return positions


def in_order(layers: Sequence[Layer], positions: Mapping[str, int]) -> list[Layer]:
    """The parameters of a row, sorted by :func:`forward_positions`; those that were created later come last."""
    return sorted(layers, key=lambda layer: positions.get(layer.name, float("inf")))


class Run(NamedTuple):
    """A traced dry run; one that has failed has no result."""

    trace: LayerTrace
    result: Any
    has_failed: bool

    @property
    def is_complete(self) -> bool:
        """Whether all trainable layers ran."""
        ran = {*self.trace.shapes, *(f"{name}.out_proj" for name in self.trace.order)}  # attention does not call it
        return all(name in ran for name, layer in self.trace.layers.items() if is_trainable(layer))


def searched(module: Any, key: str, read: Callable[[Any, Run], list[str]]) -> list[str] | None:
    """The names that the run has stored, or else those read from a dry run; None if that fails."""
    strategy = getattr(getattr(module, "_trainer", None), "strategy", None)
    if not isinstance(strategy, FederatedStrategy):
        return []

    def search() -> list[str] | None:
        if key == HEAD and len(layers := weight_layers(module)) == 1:
            return [*layers]
        with isolate_rng(include_cuda=on_gpu(module)), torch.inference_mode(False):
            batch = example_batch(module, strategy)
            run = None if batch is None else conclusive_run(module, batch)
            return None if run is None else read(batch, run)

    return decided(strategy, key, search, list[str]())


def is_fitting(module: Any) -> bool:
    return bool(module.trainer.state.fn == TrainerFn.FITTING)


def example_batch(module: LightningModule, strategy: FederatedStrategy) -> Any:
    """A minibatch, or None. With differential privacy it holds zeros, so that no record decides anything."""
    is_private = strategy.sample_privacy is not None or strategy.hides_clients
    with suppress(Exception):  # the fit reports what is wrong with the data
        batch = first_minibatch(module, strategy.exchange.clients[0])
        return tree_map(torch.zeros_like, dict(batch) if isinstance(batch, Mapping) else batch) if is_private else batch
    return None


def conclusive_run(module: LightningModule, batch: Any) -> Run | None:
    """A run of ``training_step``, or of ``forward`` if the step skips this minibatch or needs later hooks."""
    run = traced(module, batch, partial(training_losses, module))
    is_skipped = not (run.has_failed or run.trace.shapes or isinstance(run.result, Tensor))
    if not (run.has_failed or is_skipped) or run.is_complete:
        return run
    run = traced(module, batch, partial(call_forward, module), evaluates=True)
    if run.is_complete:
        return run
    runs = (
        traced(module, batch, partial(losses_with_optimizers, module, count)) for count in range(MAX_OPTIMIZERS + 1)
    )
    return next((each for each in ([run] if is_skipped else runs) if not each.has_failed), None)


def losses_with_optimizers(module: LightningModule, num_substitutes: int, batch: Any) -> Any:
    """For a step that uses its optimizers or the length of the fit. That is unknown yet, so both have substitutes."""
    optimizers = [torch.optim.SGD(module.parameters(), 1e-3) for _ in range(num_substitutes)]
    config = optimizers, [torch.optim.lr_scheduler.StepLR(each, 1) for each in optimizers]
    with Patches() as patches:
        if optimizers:
            patches.set(module, "configure_optimizers", lambda: config)
            patches.set(loop := module.trainer.fit_loop, "max_batches", SUBSTITUTE_STEPS)
            batches: Any = [batch] * SUBSTITUTE_STEPS
            patches.set(loop, "_combined_loader", CombinedLoader(DataLoader(batches, collate_fn=itemgetter(0))))
        module.trainer.strategy.setup_optimizers(module.trainer)
        return training_losses(module, batch)


def evaluated_layers(module: Any, batch: Any) -> Iterator[Collection[str]]:
    """The layers that evaluation uses, which an auxiliary head is usually not among."""
    run = traced(module, batch, partial(call_step, module.validation_step), evaluates=True)
    yield () if run.has_failed else run.trace.shapes
    yield traced(module, batch, partial(training_losses, module), evaluates=True).trace.shapes


def returned_layers(module: Any, batch: Any) -> Iterator[Collection[str]]:
    run = traced(module, batch, partial(call_forward, module), evaluates=True)
    yield run.trace.heads(run.result) if isinstance(run.result, Tensor) else ()


def call_forward(module: LightningModule, batch: Any) -> Any:
    return module(**batch) if isinstance(batch, Mapping) else module(batch[0] if isinstance(batch, Sequence) else batch)


def traced(module: LightningModule, batch: Any, step: Callable[[Any], Any], *, evaluates: bool = False) -> Run:
    """Call a function of the minibatch without side effects."""
    trace = LayerTrace(module)
    with suppress(Exception), restored_modes(module), dry_run(module, batch, plans_rounds=False) as on_device:
        for layer in module.modules():
            if evaluates or isinstance(layer, _NormBase):  # which may wait for other ranks, or reject one sample
                layer.training = False
        with trace.recording(), saved_tensors_hooks(without_values, lambda make: make()), non_reentrant():
            return Run(trace, step(on_device), False)
    return Run(trace, None, True)


def without_values(saved: Tensor) -> Callable[[], Tensor]:
    """Replace a large activation by zeros: the network may fit into memory only once a strategy has frozen it."""
    if saved.numel() < LARGE or not saved.is_floating_point() or saved.layout != torch.strided or saved.is_nested:
        return saved.detach().detach
    return partial(torch.zeros, saved.shape, dtype=saved.dtype, device=saved.device)
