"""Manual optimization, in which the ``training_step`` backpropagates and steps by itself."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial, partialmethod, update_wrapper
from inspect import signature
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.idle_steps import IdleSteps
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.module_state.shared_values import parameters_of


class ManualSteps:
    """Intercepts the optimizers' steps in a client's turn, also those that bypass Lightning."""

    def __init__(self, local: LocalStep) -> None:
        self.local, self.module, self.bank = local, local.module, local.bank
        self.idle = IdleSteps(local)

    def intercepted(self) -> Patches:
        """A context for a client's hooks and its step."""
        patches, self.local.stepped = Patches(), []
        for optimizer in self.module.trainer.optimizers:
            step = optimizer.step
            patches.set(optimizer, "step", update_wrapper(partial(self._intercept, optimizer, step), step))
            vars(optimizer.step)["_wrapped_by_lr_sched"] = True  # a scheduler that the step creates cannot wrap it
        return patches

    def share_zero_grad(self, patches: Patches) -> None:
        """Let ``zero_grad`` between steps, in an epoch hook or before Lightning's validation, reach all clients."""

        def zero_grad(owner: Any, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
            if self.local.joint is None and self.bank.own.keeps:
                self.bank.training.zero_grad(owner.parameters() if isinstance(owner, Module) else parameters_of(owner))
            original(owner, *args, **kwargs)

        for kind in (Module, Optimizer):
            patches.set(kind, "zero_grad", partialmethod(zero_grad, kind.zero_grad))

    def training_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the bound client's ``training_step``."""
        output = self.local.training_step(step, *args, **kwargs)
        if self.local.federation.single_step_required_by is not None:
            self.require_single_steps(self.local.federation.single_step_required_by)
        return output

    def end_round(self) -> None:
        """All clients have run the round's last ``training_step``."""

    def require_single_steps(self, algorithm: str) -> None:
        """Raise a ValueError unless the client has stepped each optimizer once."""
        stepped, optimizers = self.local.stepped or [], self.module.trainer.optimizers
        if sorted(map(id, stepped)) != sorted(map(id, optimizers)):
            raise ValueError(
                f"{algorithm} requires one step of each optimizer per minibatch, but {type(self.module).__name__}"
                f".training_step has taken {len(stepped)} with {len(optimizers)} optimizer(s). Use automatic "
                "optimization, which can accumulate gradients, or another strategy."
            )

    def take_step(self, optimizer: Optimizer, step: Callable[..., Any], closure: Any) -> Any:
        """Step an optimizer with a closure that also corrects the gradients."""
        loss, federation = step(closure=closure), self.local.federation
        is_uncorrected = optimizer not in (self.local.stepped or ())
        if is_uncorrected and any(each.corrects for each in (*federation.rules, federation.algorithm)):
            rank_zero_warn(
                f"{type(optimizer).__name__}.step has not called its `closure` argument, so the strategy could not "
                "correct the gradients, as with a proximal term. Call it before the update, unless it is None."
            )
        return loss

    def _intercept(self, optimizer: Optimizer, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        names = argument_names(type(optimizer).step)
        if "closure" in names or any(map(callable, (*args, *kwargs.values()))):  # corrections must follow a closure
            kwargs.update(zip(names[: len(args)], args, strict=True))
        elif "closure" not in kwargs:
            step = partial(after_closure, step, *args)
        closure = kwargs.pop("closure", None)
        local, replay = self.local, self.local.passes.manual
        vars(optimizer)["_opt_called"] = True  # as a scheduler's wrapper does
        if replay is not None and replay.is_repeating:
            return replay.replay_step(closure)
        if local.is_in_lightning:
            return self.take_step(optimizer, partial(step, **kwargs), closure)

        def corrected() -> Any:
            loss = None if closure is None else self.bank.training.entries.as_user(closure)
            local.before_optimizer_step(optimizer)
            return loss

        with self.bank.training.entries.watch(optimizer):
            loss = self.take_step(optimizer, partial(step, **kwargs), corrected)
        if replay is not None:
            replay.record_step()
        return loss


@cache
def argument_names(step: Callable[..., Any]) -> list[str]:
    """Those after ``self``. A ``step`` with ``**kwargs`` is taken to accept a closure."""
    arguments = [*signature(step).parameters.values()][1:]
    return ["closure" if x.kind is x.VAR_KEYWORD else x.name for x in arguments if x.kind is not x.VAR_POSITIONAL]


def after_closure(step: Callable[..., Any], /, *args: Any, closure: Any, **kwargs: Any) -> Any:
    """Call a ``step`` that takes no closure."""
    if closure is not None:
        closure()
    return step(*args, **kwargs)
