"""Manual optimization under algorithms that exchange gradients before any optimizer steps.

``optimizer.step()`` only records the client's gradients. The optimizers step once all clients have done so, which
gives the same result unless the rest of ``training_step`` uses the new weights. That raises an error.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import dropwhile
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import Callback, LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.steps.direct_calls import call_closure
from lightning_fed.federation.steps.hooks_in_use import EngineCallback, GradientFilter, is_in_use
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.manual_optimization import ManualSteps
from lightning_fed.module_state.shared_values import parameters_of

SCHEDULED = ("lr", "betas", "momentum", "weight_decay")  # a scheduler may change them before the deferred step


class DeferredSteps(ManualSteps):
    """Defers the optimizer steps until the clients' gradients have been exchanged."""

    def __init__(self, local: LocalStep) -> None:
        super().__init__(local)
        self._name = type(local.federation.algorithm).__name__
        self._hyperparameters: dict[Optimizer, list[dict[str, Any]]] = {}  # when `step` was called
        self._gradients: dict[nn.Parameter, Tensor | None] = {}  # likewise, of the current client
        self._hooked: dict[Optimizer, int] = {}  # `global_step` when Lightning last called the callbacks for one
        self._progress = local.module.trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress
        self._guards = ExitStack()

    def training_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Also hands over the gradients with which the client called ``step``."""
        if self.local.passes.rule is not None or self.bank.training.scaler is not None:
            raise ValueError(
                f"{self._name} supports manual optimization neither with a second pass (SAM) nor with "
                "precision='16-mixed'. Use automatic optimization, or remove the rule and use 'bf16-mixed'."
            )
        self._gradients = {}
        with self._guards:
            for callback in self._filters():
                self._guards.enter_context(Patch(callback, "on_before_optimizer_step", self._defer_hook))
            output = self.local.training_step(step, *args, **kwargs)
        self.require_single_steps(self._name)
        assert self.local.gradient_step is not None and self.bank.bound is not None
        for parameter in self.bank.parameters:
            parameter.grad = self._gradients.pop(parameter, None)
        self.local.gradient_step.gather([self.bank.bound])
        with self._as_when_stepped():
            self.local.gradient_step.keep_rates(self.bank.bound)
        self.local.gradient_step.row.end_turn()
        return output

    def take_step(self, optimizer: Optimizer, step: Callable[..., Any], closure: Any) -> Any:
        if names := [*getattr(step, "keywords", ())]:
            rank_zero_warn(
                f"{self._name} steps the optimizer after the exchange of gradients, without the arguments {names} of "
                "your call. Set them in its param_groups, or use FedAvg or gossip."
            )
        with torch.enable_grad():
            loss = call_closure(closure)
        held = {*parameters_of(optimizer)}
        parameters = [parameter for parameter in self.bank.parameters if parameter in held]
        if any(parameter in self._gradients for parameter in parameters):
            raise ValueError(
                f"{self._name} updates each parameter once per minibatch, but {type(self.module).__name__}"
                ".training_step has stepped one twice. Step it once, or use FedAvg or gossip."
            )
        self._gradients |= {each: None if each.grad is None else each.grad.detach().clone() for each in parameters}
        self._hyperparameters[optimizer] = [*map(scheduled_values, optimizer.param_groups)]
        optimizer._opt_called = True  # type: ignore[attr-defined]  # or a scheduler would warn of the order
        torch.clear_autocast_cache()  # which would hide a use of the weights
        self._guards.enter_context(UseGuard(parameters, self._refuse_use))
        return loss

    def _refuse_use(self, parameter: Tensor) -> None:
        name = next((name for name, each in self.module.named_parameters() if each is parameter), "a parameter")
        raise ValueError(
            f"{type(self.module).__name__}.training_step uses {name} after optimizer.step(), but {self._name} "
            "updates the weights only after all clients have exchanged their gradients. Call step() after the last "
            "use of the weights, or use FedAvg or gossip."
        )

    def end_round(self) -> None:
        assert self.local.gradient_step is not None
        self.local.gradient_step.row.end()
        with self._as_when_stepped():
            self.local.gradient_step.step(None, self._step_optimizers, self.local.shows_gradients)

    @contextmanager
    def _as_when_stepped(self) -> Iterator[None]:
        """Inside, the optimizers have the hyperparameters with which the latest client called ``step``."""
        with ExitStack() as undo:
            for optimizer in self.module.trainer.optimizers:
                for group, earlier in zip(optimizer.param_groups, self._hyperparameters.get(optimizer, ())):
                    undo.callback(group.update, {key: group[key] for key in earlier})
                    group.update(earlier)
            yield

    def _step_optimizers(self, closure: Callable[[], Any]) -> None:
        for optimizer in self.module.trainer.optimizers:
            for callback in self._filters() if optimizer in self._hooked else ():
                with Patch(self._progress.total, "completed", self._hooked[optimizer]):
                    callback.on_before_optimizer_step(self.module.trainer, self.module, optimizer)
            with self.bank.training.entries.watch(optimizer):
                optimizer.step(closure=closure)

    def _defer_hook(self, trainer: Any, module: LightningModule, optimizer: Optimizer) -> None:
        if not self._hooked and (later := hooks_after_filters(module)):
            rank_zero_warn(
                f"{self._name} filters gradients after their exchange, so under manual optimization {later[0]} runs "
                f"before {type(self._filters()[0]).__name__}, and not after it as in Lightning. If that order matters, "
                "use automatic optimization, FedAvg or gossip."
            )
        self._hooked[optimizer] = trainer.global_step

    def _filters(self) -> list[GradientFilter]:
        """These act on the exchanged gradient, as under automatic optimization."""
        callbacks: list[Any] = self.module.trainer.callbacks  # type: ignore[attr-defined]
        return [each for each in callbacks if isinstance(each, GradientFilter)]


def hooks_after_filters(module: LightningModule) -> list[str]:
    """The other ``on_before_optimizer_step`` hooks that Lightning calls after the first filter, as ``Class.hook``."""
    callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
    hook, later = "on_before_optimizer_step", dropwhile(lambda each: not isinstance(each, GradientFilter), callbacks)
    owners = [each for each in (*later, module) if not isinstance(each, (GradientFilter, EngineCallback))]
    return [f"{type(each).__name__}.{hook}" for each in owners if is_in_use(hook, each)]


def scheduled_values(group: dict[str, Any]) -> dict[str, Any]:
    return {key: copy.deepcopy(group[key]) for key in SCHEDULED if key in group}


class UseGuard(TorchDispatchMode):
    """Inside, an operation on the values of one of these parameters, or of a view of it, calls ``refuse`` with it."""

    def __init__(self, parameters: Sequence[Tensor], refuse: Callable[[Tensor], None]) -> None:
        super().__init__()
        self._parameters, self._refuse = parameters, refuse

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if not (func.is_view or name.endswith("_like") or name.startswith("new_")):
            for tensor in tree_leaves((args, kwargs)):
                if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided:
                    self._check(tensor)
        return func(*args, **(kwargs or {}))

    def _check(self, tensor: Tensor) -> None:
        """The engine's own views of a whole row reach beyond any one parameter, and so pass."""
        first = tensor.data_ptr()
        last = first + tensor.element_size() * sum((size - 1) * by for size, by in zip(tensor.shape, tensor.stride()))
        for parameter in self._parameters if tensor.numel() else ():
            start = parameter.data_ptr()  # which changes when a layer is unfrozen
            if start <= first and last < start + parameter.nbytes and tensor.device == parameter.device:
                self._refuse(parameter)
