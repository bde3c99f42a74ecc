"""The local step of a vectorized group: one call of ``training_step`` under ``torch.func.vmap`` for M clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_fed.federation.clients.waves import ClientGroups
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.direct_calls import Outcome, backpropagate, loss_and_extra
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorized.below_vmap import for_each_client
from lightning_fed.federation.steps.vectorized.client_view import ClientView, LogCall
from lightning_fed.federation.steps.vectorized.compiled.fusion import Fusion, fusion_for
from lightning_fed.federation.steps.vectorized.compiled.step import CompiledStep
from lightning_fed.federation.steps.vectorized.refusals import CannotVectorize, Trial, explain
from lightning_fed.federation.steps.vectorized.stacked_batch import stackable_parts, stacked_batch
from lightning_fed.federation.steps.vectorized.stacked_functions import ClientGenerators, StackedFunctions
from lightning_fed.module_state.snapshot import Snapshot
from lightning_fed.sharpness import beside


class Evaluated(NamedTuple):
    """The outputs of a step, the function that adds its gradients to ``grad``, and what a graph has already done."""

    losses: Tensor | None
    extra: dict[str, Any]
    logged: list[LogCall]
    backward: Callable[[], None]
    fused: Fusion = Fusion()


class VectorizedStep:
    """Trains groups of clients; ``local`` trains them one by one."""

    def __init__(self, local: LocalStep) -> None:
        self.local, self.module, self.bank = local, local.module, local.bank
        self._groups = ClientGroups(self.bank)
        self._view = ClientView(local)
        self._tensors = self._view.tensors
        self._is_tried = False
        self._retries = 2
        self.compiled = CompiledStep(self._view) if local.federation.policy.compile_clients else None

    def groups(self, joint: JointBatch, clients_per_step: int) -> Iterator[list[int]]:
        """The numbers of the parts of a joint step that train together."""
        for alike in stackable_parts(joint):
            for numbers in (alike[at : at + clients_per_step] for at in range(0, len(alike), clients_per_step)):
                clients = [joint.parts[number].client for number in numbers]
                sizes = self._groups.sizes(clients) if self.local.gradient_step is None else [len(clients)]
                yield from (numbers[start:stop] for start, stop in pairwise([0, *accumulate(sizes)]))

    def run(
        self, joint: JointBatch, numbers: Sequence[int], optimizer: Optimizer, step: Callable[..., Any], is_full: bool
    ) -> Outcome:
        """The local step of one group. Returns the losses ``[M]``, and the last client's other outputs.

        Only a group that ``is_full`` is compiled, since every other size would need a graph of its own.

        Raises:
            CannotVectorize: naming the obstacle. Rows and buffers are then unchanged.
        """
        parts, batch = [joint.parts[number] for number in numbers], stacked_batch(joint, numbers)
        local, clients, steps = self.local, [part.client for part in parts], parts[0].steps_optimizer
        evaluate, accumulates = partial(self._evaluate, step, parts, batch), self.bank.training.keep_gradients
        trial = None if self._is_tried else Trial(local, joint, parts, step)
        with self._groups.bound(
            clients, steps_optimizers=local.gradient_step is None, keeps_gradients=accumulates and not steps
        ):
            try:
                with torch.enable_grad():
                    if is_full and self.compiled is not None and self.compiled.is_enabled:
                        if trial is not None:  # undone, so that a resumed fit rounds like an uninterrupted one
                            before = self._snapshot(batch)
                            before.add([tensor.data for tensor in self._tensors])
                            self._compare(trial, evaluate().losses)
                            before.restore()
                        first, recompute = self._compiled_pass(evaluate, parts, batch, optimizer)
                    else:
                        first, recompute = self._first_pass(evaluate, batch)
                        if trial is not None:
                            self._compare(trial, first.losses)
                    losses, extra, logged, backward, fused = first
                    self._log(logged, batch, clients)
                    if losses is not None and fused.ball is not None:
                        backward()
                    elif losses is not None:
                        local.passes.run(backward, clients, recompute)
                if steps and fused.groups is None:
                    self._step_optimizer(optimizer, clients, parts[0])
            except CannotVectorize:
                if trial is not None:
                    trial.restore()
                raise
        return None if losses is None else losses.detach(), tree_map_only(Tensor, lambda each: each[-1].detach(), extra)

    def _compare(self, trial: Trial, losses: Tensor | None) -> None:
        self._is_tried = trial.compare(losses, may_retry=self._retries > 0)
        self._retries -= losses is not None

    def _compiled_pass(
        self, eager: Callable[[], Evaluated], parts: Sequence[ClientBatch], batch: Any, optimizer: Optimizer
    ) -> tuple[Evaluated, Callable[[], None] | None]:
        """Like :meth:`_first_pass`, with a graph if the step can be traced."""

        def evaluate(fusion: Fusion) -> Evaluated | None:
            assert self.compiled is not None
            given, context, generators = self._inputs(parts)
            if (result := self.compiled.run(given, context, batch, generators, fusion)) is None:
                return None
            losses, extra, logged, replaced, backward = result
            self._write_back(given, replaced)
            return Evaluated(losses, extra, logged, backward, fusion)

        fusion = fusion_for(self.local, self._tensors, optimizer)
        if fusion.ball is None:
            return self._first_pass(lambda: evaluate(fusion) or eager(), batch)
        return (first, None) if (first := evaluate(fusion)) else self._first_pass(eager, batch)

    def _inputs(self, parts: Sequence[ClientBatch]) -> tuple[list[Tensor], dict[str, Tensor], ClientGenerators]:
        """The group's parameters and buffers, its ``client_context`` and its random streams."""
        local = self.local
        # Views of rows are not contiguous, and batch_norm under vmap would update a copy of such a buffer.
        given = [tensor if tensor.requires_grad else tensor.contiguous() for tensor in self._tensors]
        context = local.context_of([part.client for part in parts])
        self.bank.rows.align()
        return given, context, ClientGenerators(lambda: [*map(local.seed_of, parts)], local.device)

    def _write_back(self, given: Sequence[Tensor], replaced: dict[int, Tensor]) -> None:
        for number, tensor in enumerate(self._tensors):
            if (value := replaced.get(number, given[number])) is not tensor:
                tensor.copy_(value.detach())

    def _evaluate(self, step: Callable[..., Any], parts: Sequence[ClientBatch], batch: Any) -> Evaluated:
        """The losses at the present parameters, the step's other outputs, and its calls of ``self.log``."""
        local, (given, context, generators) = self.local, self._inputs(parts)

        def of_one_client(*arguments: Any) -> Any:
            *tensors, own_context, own_batch = arguments
            with self._view.showing(tensors, own_context) as logged:
                output = step(own_batch, *local.step_arguments)
                replaced = self._view.replaced(tensors)
            loss, extra = loss_and_extra(output, self.module.trainer.accumulate_grad_batches)
            if loss is not None and loss.numel() != 1:
                raise ValueError(f"training_step has returned a loss of shape {tuple(loss.shape)} instead of a scalar")
            return loss.reshape(()) if loss is not None and loss.dim() else loss, extra, logged, replaced

        try:
            with StackedFunctions(len(parts), generators):
                losses, extra, logged, replaced = for_each_client(of_one_client, [*given, context, batch])
        except CannotVectorize:
            raise
        except Exception as error:
            raise explain(error, self.module) from error
        self._write_back(given, replaced)
        # Each client's parameters are in its own loss alone.
        return Evaluated(losses, extra, logged, lambda: backpropagate(losses.sum()))

    def _log(self, logged: list[LogCall], batch: Any, clients: Sequence[int]) -> None:
        if logged:
            with self.local.logs.capture(tree_map_only(Tensor, itemgetter(0), batch), clients=clients):
                for values, log in logged:
                    log(self.local, values)

    # --------------------------------------------------------------------------------------------------- gradients

    def _snapshot(self, batch: Any) -> Snapshot:
        """All that a vectorized step may change: buffers and minibatches."""
        snapshot = Snapshot()
        snapshot.add((self.bank.buffers.bound, self.bank.counters.bound, *filter(torch.is_tensor, tree_leaves(batch))))
        return snapshot

    def _first_pass(self, evaluate: Callable[[], Any], batch: Any) -> tuple[Any, Callable[[], None] | None]:
        """Evaluate the minibatches; also returns the function that repeats this for SAM."""
        if self.local.passes.rule is None:
            return evaluate(), None
        before, start = self._snapshot(batch), self.bank.rows.bound.clone()
        return evaluate(), partial(self._recompute, evaluate, batch, before, start.sub_(self.bank.rows.bound))

    @torch.enable_grad()
    def _recompute(self, evaluate: Callable[[], Any], batch: Any, before: Snapshot, undo_writes: Tensor) -> None:
        """Evaluate the same minibatches at the present rows, leaving no other trace."""
        after = self._snapshot(batch)
        before.restore()
        self.bank.sync()
        after.add(self.bank.rows.bound)
        self.bank.rows.bound.add_(undo_writes)  # zero, unless the step writes its own weights
        self.bank.sync()
        self.bank.training.clear_gradients()
        evaluate().backward()
        self.bank.rows.take_over()
        self.bank.sync()
        after.restore()

    def _step_optimizer(self, optimizer: Optimizer, clients: Sequence[int], part: ClientBatch) -> None:
        local = self.local
        local.correct_gradients(optimizer, clients, part)
        if local.gradient_step is not None:
            local.gradient_step.gather(clients)
            return
        local.call_entrywise(optimizer)
        self._clip(optimizer)
        local.direct_step(optimizer, may_flatten=False)(closure=lambda: None)

    @torch.no_grad()
    def _clip(self, optimizer: Optimizer) -> None:
        """Clip every client's gradient, as Lightning does a single one's."""
        trainer = self.module.trainer
        limit = trainer.gradient_clip_val
        if not limit:
            return
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        if not gradients:
            return
        if trainer.gradient_clip_algorithm == "value":
            torch._foreach_clamp_min_(gradients, -limit)
            torch._foreach_clamp_max_(gradients, limit)
            return
        norms = torch.stack(
            [torch.linalg.vector_norm(gradient.unsqueeze(-1).flatten(1), dim=1) for gradient in gradients]
        )
        factors = (limit / (torch.linalg.vector_norm(norms, dim=0) + 1e-6)).clamp(max=1.0)  # as torch clips
        for gradient in gradients:
            gradient.mul_(beside(factors, gradient))
