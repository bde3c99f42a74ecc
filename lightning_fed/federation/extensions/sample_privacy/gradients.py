"""Per-sample gradients, clipping and noise, by Opacus."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.extensions.sample_privacy.setting import SampleLevelPrivacy
from lightning_fed.federation.steps.direct_calls import backpropagate


class PrivateGradients:
    """Opacus's hooks on a module, which are active only in :meth:`per_sample`.

    Args:
        module: the user's.
        parameters: those that the optimizer trains.
        privacy: the clipping norm and the noise.

    Attributes:
        noise_device: the parameters' GPU, or the CPU. With ``secret_seed`` it is the CPU, so that all devices get the
            same numbers.
    """

    def __init__(self, module: nn.Module, parameters: Sequence[nn.Parameter], privacy: SampleLevelPrivacy) -> None:
        self.module, self.parameters, self.privacy = module, parameters, privacy
        is_on_gpu = privacy.secret_seed is None and any(parameter.is_cuda for parameter in parameters)
        self.noise_device = parameters[0].device if is_on_gpu else torch.device("cpu")
        self.trainable = {name: each for name, each in module.named_parameters() if each.requires_grad}
        self._layers = [layer for layer in module.modules() if [*layer.parameters(recurse=False)]]

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Afterwards the module is as it was."""
        from opacus.grad_sample.grad_sample_module import GradSampleHooks

        with ExitStack() as undo:
            for layer in self.module.modules():
                undo.enter_context(Patch(layer, "_is_full_backward_hook", layer._is_full_backward_hook))
                if vars(layer).get("inplace") is True:  # backward hooks forbid it
                    undo.enter_context(Patch(layer, "inplace", False))
            self._hooks = GradSampleHooks(self.module, loss_reduction=self.privacy.loss_reduction)
            del vars(self.module)["autograd_grad_sample_hooks"]  # else it would count as state of the clients
            self._hooks.disable_hooks()
            self._clipper = self._dp_optimizer(self.parameters)
            self._noise = [
                nn.Parameter(p.new_zeros((), device=self.noise_device).expand(p.shape)) for p in self.parameters
            ]
            self._noiser = self._dp_optimizer(self._noise)
            warnings.filterwarnings("ignore", "Full backward hook is firing when gradients are computed with respect")
            try:
                yield
            finally:
                self.clear()
                self._hooks.cleanup()
                for parameter in self.trainable.values():
                    vars(parameter).pop("summed_grad", None)
                del self._hooks, self._clipper, self._noise, self._noiser

    @contextmanager
    def unhooked(self) -> Iterator[None]:
        """Inside, a layer can be pickled alone. The hooks refer to the whole module, with its training metrics."""
        handles = self._hooks.autograd_grad_sample_hooks if hasattr(self, "_hooks") else []
        with ExitStack() as undo:
            for handle in handles:
                hooks = handle.hooks_dict_ref()
                undo.callback(hooks.update, {handle.id: hooks.pop(handle.id)})
            yield

    def _dp_optimizer(self, parameters: Sequence[nn.Parameter]) -> Any:
        from opacus.optimizers import DPOptimizer

        return DPOptimizer(
            torch.optim.SGD(parameters),  # never stepped
            noise_multiplier=self.privacy.noise_multiplier,
            max_grad_norm=self.privacy.clip,
            expected_batch_size=None,
            loss_reduction="sum",
        )

    def per_sample(self, step: Callable[[], Any], size: int) -> Any:
        """Run a step on ``size`` samples, leave their gradients in ``grad_sample``, and return the step's output.

        Raises:
            ValueError: if the step does not give one gradient per sample.
        """
        self.clear()
        self._hooks.enable_hooks()
        try:
            output = step()
            if any(vars(p)["grad_sample"] is not None or p.grad is not None for p in self.trainable.values()):
                raise ValueError(
                    "training_step runs a backward pass itself, but sample_privacy accounts for one gradient per "
                    "step. Only return the loss."
                )
            if (loss := loss_of(output)) is not None:
                backpropagate(loss)
        finally:
            self._hooks.disable_hooks()
        for name, parameter in self.trainable.items():
            found = vars(parameter)
            if "_current_grad_sample" in found or isinstance(found["grad_sample"], list):
                raise ValueError(
                    f"The layer of {name!r} has more forward passes than backward passes, or the reverse, so Opacus "
                    "cannot match them. Run passes that do not enter the loss under torch.no_grad()."
                )
            if found["grad_sample"] is None:  # whether a layer was used must not show, so it gets noise too
                found["grad_sample"] = parameter.new_zeros(()).expand(size, *parameter.shape)
            if len(found["grad_sample"]) != size:
                raise ValueError(
                    f"The layer of {name!r} got an input of length {len(found['grad_sample'])} for {size} samples, so "
                    "sample_privacy cannot clip per sample. Keep the samples in the first dimension of its input."
                )
        return output

    def noisy_sum(self, generator: torch.Generator, is_empty: bool) -> list[Tensor]:
        """The sum of the clipped gradients, which are then cleared, plus noise; one tensor per parameter."""
        if not is_empty:
            self._clipper.clip_and_accumulate()
        for noise in self._noise:
            vars(noise)["summed_grad"] = noise.detach()
        self._noiser.generator = generator
        self._noiser.add_noise()
        sums = []
        for parameter, noise in zip(self.parameters, self._noise):
            assert noise.grad is not None
            total, clipped = noise.grad.to(parameter.device), vars(parameter)["summed_grad"]
            sums.append(total if clipped is None else total.add_(clipped))
            noise.grad = None
        self.clear()
        return sums

    def clear(self) -> None:
        """Remove all that a pass has left in the module."""
        for parameter in self.trainable.values():
            parameter.grad = None
            vars(parameter).update(grad_sample=None, summed_grad=None, _forward_counter=0)
            vars(parameter).pop("_current_grad_sample", None)
        for layer in self._layers:
            vars(layer).pop("activations", None)
            vars(layer).pop("max_batch_len", None)


def loss_of(output: Any) -> Tensor | None:
    """The loss in what a ``training_step`` has returned."""
    loss: Tensor | None = output.get("loss") if isinstance(output, Mapping) else output
    return loss


class LossWithGradients(torch.autograd.Function):
    """A loss that has the given gradients, so that hooks and optimizers see no others.

    Its value is NaN: the true loss is not private, and some optimizers choose their step size from it.
    """

    @staticmethod
    def forward(ctx: Any, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        return parameters[0].new_full((), torch.nan)

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        return None, *vars(ctx).pop("gradients")
