"""Checks whether clients can be vectorized, before a wrong result is kept, and explains why not."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_fed._lightning import DoublePrecision, HalfPrecision, rank_zero_warn
from lightning_fed.features.vectorized.below_vmap import map_tensors
from lightning_fed.features.vectorized.optimizer_trial import stacking_problem
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.steps.direct_calls import loss_and_extra
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize, check_step_settings
from lightning_fed.module_state.snapshot import Snapshot

TF32_EPS = 2.0**-10
# Other rounding may flip one ReLU or pooling index among a CNN's many, which changes a gradient by less than this.
FLIP_DISTANCE = 0.03


# ------------------------------------------------------------------------------------------------------ the settings


def check_vectorized(local_step: LocalStep) -> None:
    """Refuse settings under which the clients of a vectorized group would not train as they do one by one.

    Raises:
        CannotVectorize: naming the setting.
    """
    check_step_settings(local_step)
    if any(isinstance(part, torch.jit.ScriptModule) and [*part.buffers()] for part in local_step.module.modules()):
        raise CannotVectorize("the module has TorchScript code with buffers, whose assignments cannot be seen")
    if local_step.gradient_step is None:
        check_optimizer(local_step.bank.training.given[0])


def check_optimizer(optimizer: Optimizer) -> None:
    """Raise CannotVectorize if an optimizer steps stacked parameters differently from those of single clients."""
    if (problem := stacking_problem(optimizer)) is not None:
        raise CannotVectorize(f"the optimizer {type(optimizer).__name__} {problem}")


# ---------------------------------------------------------------------------------------------------- the first group


class Trial:
    """Compares the gradients of the bound group's first and last client with those of sequential steps.

    Attributes:
        together: by their number, the loss, the gradient, and whether the loss depends on another client's parameters.
    """

    def __init__(self, local_step: LocalStep, parts: Sequence[ClientBatch], losses: Tensor | None) -> None:
        self.local_step, self.parts = local_step, parts
        self.bank, self.module = local_step.bank, local_step.module
        self.together: dict[int, tuple[float, list[Tensor | None], bool]] = {}
        if losses is not None:
            of_all = self._gradients(losses.sum())
            for number in (0, len(parts) - 1):
                of_one = (each for each in self._gradients(losses[number]) if each is not None)
                mixes = any(each[:number].any() or each[number + 1 :].any() for each in of_one)
                own = [None if each is None else each[number].clone() for each in of_all]
                self.together[number] = losses[number].item(), own, mixes

    def _gradients(self, loss: Tensor) -> list[Tensor | None]:
        trained = [parameter for parameter in self.bank.parameters if parameter.requires_grad]
        loss = loss if (scaler := self.bank.training.scaler) is None else scaler.scale(loss)
        found = torch.autograd.grad(loss, trained, retain_graph=True, allow_unused=True)
        return [*map(dict(zip(trained, found)).get, self.bank.parameters)]

    def _sequential(
        self, part: ClientBatch, step: Callable[..., Any], metrics: Iterable[nn.Module]
    ) -> tuple[float, list[Tensor | None]]:
        """One client's loss and gradient without vmap. The step is known to be pure."""
        losses, before = [math.nan], Snapshot()

        def recording(*args: Any) -> Any:
            loss, _ = loss_and_extra(output := step(*args), self.module.trainer.accumulate_grad_batches)
            losses.append(math.nan if loss is None else loss.item())
            return output

        part = replace(part, batch=map_tensors(torch.clone, part.batch))  # the step may change its containers
        for metric in metrics:
            before.add(metric)
        try:
            with self.bank.without_traces():
                gradient = self.local_step.gradient_of(part, recording)
        finally:
            before.restore()
        return losses[-1], gradient

    def compare(self, step: Callable[..., Any], metrics: Iterable[nn.Module], may_retry: bool) -> bool:
        """Returns whether the comparison is conclusive; else the next group has to be tried too.

        In ResNet-18, ReLUs that rounding has flipped change the gradient by about 1% in float32, 15% at the precision
        of TF32 and 30% at that of bfloat16. But they do not change the loss, or make it depend on another client.

        Args:
            step: the ``training_step``.
            metrics: those that it may update.
            may_retry: a difference that one flipped activation explains is left to the next group.

        Raises:
            CannotVectorize: if rounding cannot explain a difference.
        """
        eps, is_conclusive, largest = self._eps(), bool(self.together), 0.0
        for number, (loss, together, mixes) in self.together.items():
            loss_alone, alone = self._sequential(self.parts[number], step, metrics)
            distance = relative_distance(together, alone)
            is_same_loss = abs(loss - loss_alone) <= eps ** (2 / 3) * max(abs(loss_alone), 1)
            has_overflowed = self.bank.training.scaler is not None and math.isinf(distance)
            may_be_flip = may_retry and self._convolves() and distance < FLIP_DISTANCE
            if distance <= eps**0.5 or (is_same_loss and not mixes and distance < 3 * eps**0.25):
                largest = max(largest, distance)
            elif math.isnan(distance) or has_overflowed or may_be_flip:
                is_conclusive = False
            else:
                raise CannotVectorize(
                    f"the gradient of client {self.parts[number].client} differs by {distance:.1%} from its sequential "
                    f"gradient, so an operation of the step mixes the vectorized clients"
                )
        if is_conclusive and largest > FLIP_DISTANCE:
            rank_zero_warn(
                f"A vectorized gradient differs by {largest:.0%} from the sequential one. Rounding in this precision "
                "can explain that; to rule out another cause, compare with clients_per_step=1."
            )
        return is_conclusive

    def _eps(self) -> float:
        plugin, dtypes = self.local_step.precision, {parameter.dtype for parameter in self.bank.parameters}
        is_of_rows = self.local_step.context_is_empty or isinstance(plugin, (DoublePrecision, HalfPrecision))
        eps = max(torch.finfo(dtype if is_of_rows else torch.bfloat16).eps for dtype in dtypes)
        return max(eps, TF32_EPS if self._may_be_tf32() else 0.0)

    def _convolves(self) -> bool:
        return any(isinstance(part, nn.modules.conv._ConvNd) for part in self.module.modules())

    def _may_be_tf32(self) -> bool:
        if self.local_step.device.type != "cuda" or self.bank.rows.matrix.dtype != torch.float32:
            return False
        backends: Any = torch.backends
        matmul, cudnn = backends.cuda.matmul, backends.cudnn
        return matmul.fp32_precision == "tf32" or (self._convolves() and cudnn.conv.fp32_precision == "tf32")


def relative_distance(gradients: Sequence[Tensor | None], others: Sequence[Tensor | None]) -> float:
    """``||g - h|| / ||h||`` of two gradients of a model; None is zero."""
    pairs = [(g, h) for g, h in zip(gradients, others) if g is not None or h is not None]
    differences = [h if g is None else g if h is None else g - h for g, h in pairs]
    distance = norm_of(differences)
    norm = norm_of([h for _, h in pairs])
    return distance / norm if norm else float(distance > 0)


def norm_of(tensors: Sequence[Tensor | None]) -> float:
    """The Euclidean norm over all tensors; None is zero."""
    norms = [float(tensor.double().norm()) for tensor in tensors if tensor is not None]
    return math.hypot(*norms)
