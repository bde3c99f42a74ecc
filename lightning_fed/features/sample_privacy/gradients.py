"""Per-sample gradients: ``training_step`` sees one sample at a time, under ``vmap`` or in a loop.

Both ways give a sample the same module state and the same random numbers, so the choice affects only the speed.
Shapes: B = samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from torchmetrics import Metric

from lightning_fed._lightning.patches import Patches
from lightning_fed.features.sample_privacy.checks import reject
from lightning_fed.features.sample_privacy.samples import Samples
from lightning_fed.features.sample_privacy.step_state import StepState
from lightning_fed.features.vectorized.below_vmap import for_each_client
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators, StackedFunctions
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.steps.direct_calls import backpropagate, loss_and_extra
from lightning_fed.federation.steps.vectorizable import CannotVectorize
from lightning_fed.module_state.generators import host_random_state

MAX_ENTRIES = 2**27  # of the per-sample gradients that are in memory at once


@dataclass
class Step:
    """The user's code in one local step.

    Attributes:
        transfer: runs the transfer hooks on a collated minibatch.
        run: runs ``training_step`` on their result.
        collate: loads the samples with the given indices as one minibatch.
        state: what every call starts from.
        seed: secret; each sample's seed is derived from it.
        max_size: of a minibatch that fits into memory.
    """

    transfer: Callable[[Any], Any]
    run: Callable[[Any], Any]
    collate: Callable[[list[int]], Any]
    state: StepState
    seed: int
    max_size: int

    def loss(self, batch: Any) -> Tensor | None:
        """The loss of a collated minibatch. Other outputs count as side effects."""
        output = self.run(self.transfer(batch))
        self.state.was_changed |= isinstance(output, Mapping) and len(output) > 1
        return loss_and_extra(output, 1)[0]


class SampleGradients:
    """Computes each sample's gradient from that sample alone.

    A step that fails on a minibatch of one, as after ``squeeze()``, or skips it, gets two copies of the sample.

    Args:
        module: the user's.
        parameters: those that the optimizer trains.
        is_sum: the loss is a sum over samples, not a mean.

    Attributes:
        vmap_copies: the numbers of copies of a sample with which ``vmap`` has not failed yet.
    """

    def __init__(self, module: nn.Module, parameters: Sequence[Any], is_sum: bool) -> None:
        self.module, self.is_sum = module, is_sum
        self._trainable = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self.parameters: list[nn.Parameter] = []
        self.vmap_copies = [1, 2]
        self.select(parameters)

    def select(self, held: Sequence[Any]) -> None:
        """Compute the gradients of the trainable ones among these parameters from now on."""
        trainable = {*map(id, self._trainable)}
        parameters = [parameter for parameter in held if id(parameter) in trainable]
        if [*map(id, parameters)] == [*map(id, self.parameters)]:
            return
        self.parameters, layers = parameters, [*self.module.modules()]
        numbers = {id(parameter): number for number, parameter in enumerate(parameters)}
        self._places: list[tuple[dict[str, Any], str, int]] = [
            (layer._parameters, name, numbers[id(parameter)])
            for layer in layers
            for name, parameter in layer._parameters.items()
            if id(parameter) in numbers
        ]
        self._metrics = [layer for layer in layers if isinstance(layer, Metric)]
        self._max_size = MAX_ENTRIES // sum(parameter.numel() for parameter in parameters)
        if self._max_size <= 1 or any(map(is_compiled, layers)):
            self.vmap_copies.clear()

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """The context for all passes. The parameters' hooks are off, and writing parameters raises a ValueError."""
        before = self.weights()
        with ExitStack() as undo:
            for parameter in self._trainable:
                for hooks in filter(None, (parameter._backward_hooks, parameter._post_accumulate_grad_hooks)):
                    undo.callback(hooks.update, hooks.copy())
                    hooks.clear()
            undo.callback(self._clear)
            yield
        is_written = not torch.equal(before, self.weights())
        reject((is_written, "a training_step that writes parameters", "Leave that to the optimizer"))

    @torch.no_grad()
    def weights(self) -> Tensor:
        """A copy of all trainable ones."""
        return torch.cat([parameter.flatten() for parameter in self._trainable]).nan_to_num_()

    def _clear(self) -> None:
        for parameter in self._trainable:
            parameter.grad = None

    def of_samples(self, step: Step, samples: Samples) -> Iterator[list[Tensor]]:
        """The gradients of some samples at a time, ``[B, ...]`` for each parameter."""
        seeds = [derive_seed(Stream.LOCAL_STEP, step.seed, index) for index in samples.indices]
        size = max(min(self._max_size, step.max_size), 1)
        for start in range(0, len(samples), size):
            chunk = slice(start, start + size)
            if gradients := self._try_vmap(step, samples, chunk, seeds[chunk]):
                yield gradients
                continue
            for position in range(len(samples))[chunk]:
                if gradients := self._of_sample(step, samples.at(position), samples.indices[position], seeds[position]):
                    yield [gradient.unsqueeze(0) for gradient in gradients]

    def _of_sample(self, step: Step, batch: Any, index: int, seed: int) -> list[Tensor]:
        if batch is None:  # collate_fn has dropped it
            return []
        with step.state.undone(seed), suppress(Exception):  # an error with another cause recurs below
            if gradients := self.of_batch(step, batch):
                return gradients
        with step.state.undone(seed):
            gradients = self.of_batch(step, step.collate([index, index]))
        return [gradient / 2 for gradient in gradients] if self.is_sum else gradients

    def of_batch(self, step: Step, batch: Any) -> list[Tensor]:
        """The ordinary gradient of a minibatch; empty if the step returns no loss."""
        self._clear()
        loss = step.loss(batch)
        has_gradient = any(parameter.grad is not None for parameter in self._trainable)
        reject((has_gradient, "a training_step that runs the backward pass itself", "Only return the loss"))
        if loss is None:
            return []
        if loss.requires_grad:  # a sample without a label may have a constant loss
            backpropagate(loss)  # reentrant gradient checkpointing rules out autograd.grad
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in self.parameters]
        self._clear()
        return gradients

    def _try_vmap(self, step: Step, samples: Samples, chunk: slice, seeds: list[int]) -> list[Tensor]:
        if samples.stacked is None or step.state.generators:
            return []
        for copies in [each for each in self.vmap_copies if each == 1 or samples.are_rows]:
            batch, was_changed = samples.at(chunk), step.state.was_changed
            if copies == 2:
                batch = tree_map(lambda tensor: torch.cat([tensor, tensor], dim=1), batch)
            with step.state.undone(step.seed), suppress(Exception):  # the loop raises the user's own errors
                return self._vmap(step, batch, seeds, 1 / copies if self.is_sum else 1.0)
            step.state.was_changed = was_changed
            self.vmap_copies.remove(copies)
        return []

    def _vmap(self, step: Step, batch: Any, seeds: list[int], scale: float) -> list[Tensor]:
        """Treat the samples as a vectorized group of clients with equal weights."""
        size, device, random_state = len(seeds), self.parameters[0].device, host_random_state()
        weights = [p.detach().expand(size, *p.shape).requires_grad_() for p in self.parameters]

        def loss_of_sample(nan: Tensor, own_weights: list[Tensor], sample: Any) -> Tensor:
            def skip_metric(*args: Any, **kwargs: Any) -> Tensor:
                step.state.was_changed = True
                return nan

            with Patches() as patches:
                for owner, name, number in self._places:
                    patches.callback(owner.__setitem__, name, owner[name])
                    weight = own_weights[number]  # a phase may have frozen its parameter
                    owner[name] = weight if self.parameters[number].requires_grad else weight.detach()
                for metric in self._metrics:
                    for method in ("forward", "update", "compute"):
                        patches.set(metric, method, skip_metric)
                if (loss := step.loss(sample)) is None:
                    raise CannotVectorize("the step returns no loss")
            return loss.reshape(())

        with (
            Patches() as filters,
            torch.autograd.graph.disable_saved_tensors_hooks("gradient checkpointing would recompute outside vmap"),
            StackedFunctions(size, ClientGenerators(lambda: seeds, device)),
        ):
            filters.ignore_warning("There is a performance drop")
            losses_B = for_each_client(loss_of_sample, [torch.full((size,), torch.nan, device=device), weights, batch])
        if random_state != host_random_state():
            raise CannotVectorize("the samples have shared random numbers")
        if self._metrics and losses_B.isnan().any():
            raise CannotVectorize("the loss may use a metric")
        trained = [parameter for parameter in self.parameters if parameter.requires_grad]
        found = torch.autograd.grad(scale * losses_B.sum(), [*weights, *trained], allow_unused=True)
        if any(gradient is not None for gradient in found[len(weights) :]):
            raise CannotVectorize("the step keeps its own reference to a parameter")
        return [torch.zeros_like(w) if gradient is None else gradient.to_dense() for w, gradient in zip(weights, found)]


def is_compiled(layer: nn.Module) -> bool:
    """Whether ``torch.compile`` has been applied to a module."""
    return any(vars(layer).get(name) for name in ("_compiler_ctx", "_compiled_call_impl", "dynamo_ctx"))


def run_for_side_effects(step: Step, batch: Any) -> Any:
    """Run the step on a whole transferred minibatch, to update metrics and attributes and to get its outputs."""
    with suppress(RuntimeError), torch.no_grad(), Patches() as filters:
        filters.ignore_warning("None of the inputs have requires_grad")
        return step.run(batch)
    step.state.restore()
    return step.run(batch)  # it needs autograd, as for a gradient penalty
