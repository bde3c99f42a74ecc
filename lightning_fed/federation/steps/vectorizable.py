"""Whether the settings of a fit would allow vectorized steps, and the hint to try them."""

from __future__ import annotations

from lightning_fed._lightning import rank_zero_info
from lightning_fed._lightning.direct_logs import overrides_log
from lightning_fed.federation.steps.direct_calls import has_step_hooks
from lightning_fed.federation.steps.local_step import LocalStep

# A sequential fit suggests vectorization after this many joint steps of many clients with small models.
HINT_STEPS, HINT_CLIENTS = 100, 8
SMALL_MODEL = 100_000  # parameters


class CannotVectorize(RuntimeError):
    """A group of clients cannot be trained in one step; the message says why, and ends without a full stop."""


def check_step_settings(local_step: LocalStep) -> None:
    """Raise CannotVectorize for a setting that needs sequential steps. It runs no user code."""
    federation, module = local_step.federation, local_step.module
    ranks_per_client = len(federation.layout.ranks_of(federation.exchange.host))
    if not module.automatic_optimization:
        raise CannotVectorize(f"{type(module).__name__} has automatic_optimization=False, which cannot be vectorized")
    if getattr(module, "_compiler_ctx", None) is not None:
        raise CannotVectorize(f"{type(module).__name__} is compiled, and vmap does not support compiled code")
    if overrides_log(module):
        raise CannotVectorize(f"{type(module).__name__} overrides log, which must get the values of single clients")
    if ranks_per_client > 1:
        raise CannotVectorize(f"ranks_per_client={ranks_per_client} trains one client on several ranks")
    if local_step.hooks_in_use:
        raise CannotVectorize(f"{local_step.hooks_in_use[0]} needs access to the local step of a single client")
    for rule in federation.rules:
        if not rule.is_vectorizable:
            raise CannotVectorize(f"{type(rule).__name__} is a local rule for single clients (works_on_waves=False)")
        if rule.takes_second_pass and module.trainer.accumulate_grad_batches > 1:
            raise CannotVectorize(f"{type(rule).__name__} takes its second pass over accumulated minibatches")
    if any(each._backward_hooks or each._post_accumulate_grad_hooks for each in federation.bank.parameters):
        raise CannotVectorize("a parameter has a hook, which would get the gradients of several clients")
    if local_step.gradient_step is None:
        optimizer = federation.bank.training.optimizers[0]
        if has_step_hooks(optimizer):
            raise CannotVectorize(f"the optimizer {type(optimizer).__name__} has hooks on the steps of single clients")


class VectorizationHint:
    """Tells a sequential fit once that it would probably gain from ``clients_per_step``."""

    def __init__(self, local: LocalStep) -> None:
        self._local, self._steps = local, 0

    def count_step(self, num_parts: int) -> None:
        if num_parts < HINT_CLIENTS:
            return
        self._steps += 1
        if self._steps == HINT_STEPS and self._would_gain():
            rank_zero_info('Small models often train faster with clients_per_step="auto" in the strategy.')

    def _would_gain(self) -> bool:
        federation = self._local.federation
        if federation.local_privacy is not None:
            return False
        try:
            check_step_settings(self._local)
        except CannotVectorize:
            return False
        return federation.bank.rows.width <= SMALL_MODEL
