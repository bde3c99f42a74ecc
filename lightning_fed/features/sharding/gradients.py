"""Makes FSDP's average of gradients that of the client's whole minibatch."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable

from lightning_fed._lightning import LightningModule
from lightning_fed.features.sharding.partial_values import watching_states
from lightning_fed.features.sharding.shards import Sharding, StepRoot, sharding_of
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.backward import Backward
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.fsdp import sharded_parts


def weigh_loss(output: Any, weight: float, sharding: Sharding) -> None:
    """FSDP averages the ranks' gradients equally, so weight a step's loss by this rank's share of the samples."""
    loss, factor = output.get("loss") if isinstance(output, Mapping) else output, weight * sharding.size

    def begin_backward(gradient: Tensor) -> Tensor:
        reduce_unused_parameters(sharding)
        return gradient * factor

    if loss is not None and loss.requires_grad:
        loss.register_hook(begin_backward)


def reduce_unused_parameters(sharding: Sharding) -> None:
    """In the running backward pass, let FSDP reduce zeros for parameters that this rank does not use.

    Parameters that no rank uses get no gradient, as under DDP. A block without any gradient on this rank is left alone:
    its collectives are out of order, which ``ShardChecks`` reports.
    """
    parts = sharded_parts(sharding.root) if sharding.root is not None else []
    if not parts or not hasattr(parts[0], "set_reduce_scatter_unused_params"):  # older versions of torch lack it
        return
    undo, used = ExitStack(), set()
    parameters: list[Tensor] = []

    def note_use(part: Any, number: int, _: Tensor) -> None:
        part.set_reduce_scatter_unused_params(True, recurse=False)
        used.add(number)

    for part in parts:
        groups = part._get_fsdp_state()._fsdp_param_groups
        undo.callback(part.set_reduce_scatter_unused_params, False, recurse=False)
        part.set_reduce_scatter_unused_params(isinstance(part, StepRoot), recurse=False)
        for each in (each for group in groups for each in group.fsdp_params):
            if (gathered := getattr(each, "_unsharded_param", None)) is not None and gathered.requires_grad:
                hook = partial(note_use, part, len(parameters))
                undo.callback(gathered.register_post_accumulate_grad_hook(hook).remove)
            parameters.append(each.sharded_param)
    had_none = {number for number, parameter in enumerate(parameters) if parameter.grad is None}

    def finish() -> None:
        undo.close()
        flags = torch.tensor([number in used for number in range(len(parameters))], dtype=torch.int32)
        users = sharding.reduce(flags.to(sharding.mesh.device_type, non_blocking=True))
        if filled := [number for number in had_none - used if parameters[number].grad is not None]:
            counts = users.tolist()
            for number in filled:
                if not counts[number]:
                    parameters[number].grad = None

    queue = Variable._execution_engine.queue_callback
    queue(lambda: queue(finish))  # after FSDP's own callback


class ShardedLocalStep(LocalStep):
    def begin(self, joint: JointBatch, batch_idx: int) -> None:
        super().begin(joint, batch_idx)
        sharding_of(self.federation).checks.compares = self.bank.own.compares_all

    def _step_of(self, part: ClientBatch, step: Callable[..., Any]) -> Callable[..., Any]:
        if self.module.automatic_optimization:
            step = partial(watching_states, self.module.trainer.optimizers, step)
        return partial(self._gathering, super()._step_of(part, step))

    def _gathering(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        output = self.federation.sharding.run(partial(step, *args, **kwargs))
        if self.module.automatic_optimization:
            if output is None:
                warnings.warn(
                    "With shard_client, a client's ranks wait until the timeout unless all of them return None from "
                    "training_step. To leave out one rank's minibatch, multiply its loss by 0.",
                    stacklevel=1,
                )
            weigh_loss(output, self.passes.weight, sharding_of(self.federation))
        return output

    def prepare_backward(self, loss: Tensor) -> dict[str, Any]:
        if not self.module.automatic_optimization and self.part is not None:
            weigh_loss(loss, self.part.weight, sharding_of(self.federation))
        return super().prepare_backward(loss)


class ShardedBackward(Backward):
    def __init__(self, federation: Federation, module: LightningModule) -> None:
        super().__init__(federation, module)
        self.has_replicas = False  # FSDP averages the gradients

    def _finish(self) -> None:
        super()._finish()
        sharding_of(self._federation).checks.after_backward()
