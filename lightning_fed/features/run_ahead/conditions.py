"""Whether anything looks at the clients between the steps of a round, as far as settings tell."""

from __future__ import annotations

import signal
import threading
from typing import Any

from torch.optim import Optimizer

from lightning_fed._lightning import PACKAGE, Callback, ModelCheckpoint, ProgressBar
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.state import declared
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.steps.direct_calls import has_step_hooks
from lightning_fed.federation.steps.hooks_in_use import IN_A_STEP, OF_BATCHES, is_in_use
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.optimizer_trials import is_of_torch
from lightning_fed.federation.steps.rules import Proximal, SharpnessAwareRule
from lightning_fed.federation.trainer.companion import Companion
from lightning_fed.module_state.objects import INFRASTRUCTURE, is_ours
from lightning_fed.module_state.shared_values import is_users

OF_STEPS = *OF_BATCHES, *IN_A_STEP


def is_unobserved(local: LocalStep, steps: int) -> bool:
    """Of the round that begins now, and has so many Trainer steps."""
    trainer: Any = local.module.trainer
    validates_at_end = isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1
    return (
        not (trainer.should_stop or 0 <= trainer.max_steps < trainer.global_step + steps)
        and local.batch_idx + steps <= trainer.num_training_batches
        and (validates_at_end or not trainer.enable_validation)
        and trainer.accumulate_grad_batches == 1
        and all(config.interval == "epoch" for config in trainer.lr_scheduler_configs)
        and all(map(ignores_steps, trainer.callbacks))
        and all(map(is_plain_optimizer, trainer.optimizers))
        and can_start_again(local)
        and not has_concurrent_code()
    )


def ignores_steps(callback: Callback) -> bool:
    hooks = [hook for hook in OF_STEPS if is_in_use(hook, callback, Callback)]
    if not hooks or isinstance(callback, Companion):
        return True
    if any(is_users(getattr(getattr(callback, hook), "__module__", None)) for hook in hooks):
        return False
    if isinstance(callback, ModelCheckpoint):
        return not (callback._every_n_train_steps or callback._train_time_interval)
    return isinstance(callback, ProgressBar) or type(callback).__module__ == f"{PACKAGE}.callbacks.lr_monitor"


def is_plain_optimizer(optimizer: Optimizer) -> bool:
    return is_of_torch(optimizer) and not has_step_hooks(optimizer)


def can_start_again(local: LocalStep) -> bool:
    """Whether a client's steps change only its rows and an optimizer state that the round began without."""
    federation, algorithm = local.federation, local.federation.algorithm
    has_own_steps = algorithm.gathers_gradients or algorithm.changes_loss or local.has_context
    return (
        is_ours(type(algorithm))
        and not is_in_use("after_joint_step", algorithm, Algorithm)
        and not (has_own_steps or algorithm.one_model or (algorithm.corrects and declared(algorithm, "own")))
        and all(type(rule) in (Proximal, SharpnessAwareRule) for rule in federation.rules)
        and len(algorithm.phases) == 1
        and federation.policy.optimizer_state == "reset"
        and type(federation.sampler) is ClientBatchSampler
        and not (federation.extensions or federation.client_options.changes_rates or federation.data.shares_full_batch)
        and federation.sources is None
        and federation.ranks.replicas is None
    )


def has_concurrent_code() -> bool:
    """Whether the program has its own thread or signal handler, whose writes a restart would undo."""
    threads = [each for each in threading.enumerate() if each is not threading.current_thread()]
    handlers = [*map(signal.getsignal, signal.valid_signals())]
    handlers += [inner for each in handlers for inner in getattr(each, "signal_handlers", ())]  # Lightning joins some
    code = [*filter(callable, handlers), *(getattr(each, "_target", None) or each.run for each in threads)]
    packages = {str(getattr(each, "__module__", None) or "builtins").partition(".")[0] for each in code}
    return not packages <= {*INFRASTRUCTURE, "lightning_fed", "fsspec", "ipykernel", "IPython", "sentry_sdk"}
