"""Warns about optimizers and steps that would behave differently in a federation without any sign of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from torch.optim import SGD

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.sample_checksums import nested
from lightning_fed.federation.checkpoints.saved_metrics import HELD, named_metrics
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import has_own_zero_grad, is_in_use
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.module_state.tensor_subclasses import is_variable
from lightning_fed.module_state.weight_views import watch_weight_views
from lightning_fed.second_pass import warn_if_maximized
from lightning_fed.step_watchers.gradient_reads import watch_gradient_reads
from lightning_fed.step_watchers.hidden_schedulers import watch_hidden_schedulers
from lightning_fed.step_watchers.late_initialization import watch_late_initialization
from lightning_fed.step_watchers.overwritten_files import watch_overwritten_files
from lightning_fed.step_watchers.sample_order import watch_lengths, watch_sample_order


def warn_of_discarded_state(federation: Federation, trainer: Trainer) -> None:
    """Warn if the default policy resets a stateful optimizer after every step."""
    sampler = federation.sampler
    is_one_step = federation.has_even_turns and sampler.work.optimizer_steps_per_phase(max(sampler.sizes)) == 1
    if federation.policy.optimizer_state == "keep" or not is_one_step or sampler.work.most is not None:
        return
    for optimizer in trainer.optimizers:
        if not isinstance(optimizer, SGD) or any(group["momentum"] for group in optimizer.param_groups):
            rank_zero_warn(
                f"Rounds have one step and reset the state of {type(optimizer).__name__}, so momentum and moment "
                "estimates have no effect. Pass optimizer_state='keep' in a new run, or 'reset' if this is intended."
            )


def warn_of_buffer_gradients(federation: Federation, module: LightningModule) -> None:
    """Each client has its own values of an averaged buffer, but the tensor is one object."""
    averaged = {layer.name for layer in federation.bank.buffer_layers}
    if names := [name for name, buffer in module.named_buffers() if name in averaged and is_variable(buffer)]:
        rank_zero_warn(
            f"The buffer {names[0]!r} requires a gradient, which the clients of a rank share. If training uses that "
            "gradient, register the buffer with persistent=False; otherwise detach it."
        )


def watch_steps(federation: Federation, trainer: Trainer, patches: Patches) -> None:
    """After the start hooks of a fit, install the checks that watch its steps."""
    watch_weight_views(trainer, patches)
    if any(hasattr(optimizer, "first_step") for optimizer in trainer.optimizers):
        from lightning_fed.step_watchers.two_step_optimizers import watch_two_step_optimizer

        watch_two_step_optimizer(trainer, patches)
    joint_step = trainer.strategy.fit.joint_step  # type: ignore[attr-defined]
    hooks, module = joint_step.hooks, trainer.lightning_module
    if federation.algorithm.changes_loss or any(rule.takes_second_pass for rule in federation.rules):
        warn_if_maximized(module)
    is_compiled = module._compiler_ctx or federation.policy.compile_clients
    if federation.algorithm.changes_loss and not is_compiled:
        from lightning_fed.step_watchers.recomputed_layers import watch_recomputed_layers

        watch_recomputed_layers(joint_step, type(federation.algorithm).__name__, patches)
    if hooks.local.passes.has_replicas and any(
        name.endswith(".on_after_backward") for name in hooks.local.hooks_in_use
    ):
        rank_zero_warn(
            "on_after_backward sees the gradient of one rank's samples: unlike under DDP, the ranks of a client "
            "average afterwards. Clip, check or log the whole gradient in on_before_optimizer_step."
        )
    if federation.num_clients > 1:
        warn_of_buffer_gradients(federation, module)
        if (metrics := named_metrics(module)) and not module._compiler_ctx:
            from lightning_fed.step_watchers.metric_reads import MetricReads

            metrics = [(type(each).__name__ if name.startswith(HELD) else name, each) for name, each in metrics]
            MetricReads(module, metrics, lambda: federation.bank.bound, is_users).install(hooks, patches)
        watch_overwritten_files(lambda: federation.bank.bound if federation.bank.own.has_turn else None, patches)
        if not is_compiled:
            watch_hidden_schedulers(trainer, lambda: federation.bank.bound, patches)
        ends = "on_train_epoch_end", "on_validation_epoch_end", "on_train_end", "on_fit_end"
        has_hooks = any(is_in_use(hook, module) for hook in ends)
        has_hooks |= any(is_users(type(each).__module__) for each in vars(trainer)["callbacks"])
        if has_hooks and not (module._compiler_ctx or federation.algorithm.hides_clients):
            from lightning_fed.federation.checks.client_attributes import ClientAttributes

            ClientAttributes(federation.bank, module, federation.policy.float_buffers == "mix").install(patches)
        if federation.policy.evaluate == "consensus" and not (is_compiled or federation.algorithm.hides_clients):
            watch_first_validation(federation, trainer, patches.enter_context(Patches()))
        if not (module.automatic_optimization or federation.algorithm.gathers_gradients):
            from lightning_fed.step_watchers.missing_updates import watch_missing_updates

            watch_missing_updates(federation, patches)
        if not federation.algorithm.has_consensus:
            from lightning_fed.federation.checks.unseen_writes import watch_unseen_writes

            watch_unseen_writes(trainer, federation, patches)
        if federation.layout.num_hosts > 1:
            from lightning_fed.federation.checks.collectives import watch_collectives
            from lightning_fed.step_watchers.first_rank_writes import watch_first_rank_methods, watch_first_rank_writes
            from lightning_fed.step_watchers.hook_results import watch_hook_results

            watch_hook_results(module, federation.ranks.site.gather_plain, patches)
            watch_first_rank_writes(federation, patches)
            watch_first_rank_methods(hooks.local, patches)
            watch_collectives(hooks, patches)
        if federation.sharding.size == 1:
            watch_late_initialization(hooks, patches)
            has_personal = (
                federation.bank.num_shared < federation.bank.rows.width or not federation.algorithm.has_consensus
            )
            if has_personal or federation.policy.optimizer_state == "keep":
                from lightning_fed.federation.checks.hook_copies import watch_hook_copies

                watch_hook_copies(federation, module, patches)
            if federation.bank.buffers.width and federation.policy.float_buffers == "mix" and not is_compiled:
                from lightning_fed.step_watchers.running_extrema import watch_running_extrema

                watch_running_extrema(hooks.local, patches)
        has_own_schedule = any(is_users(type(each.scheduler).__module__) for each in trainer.lr_scheduler_configs)
        has_own_schedule |= is_in_use("lr_scheduler_step", module)
        if has_own_schedule and len(federation.exchange.clients) > 1 and not federation.bank.one_model:
            from lightning_fed.federation.checks.scheduler_writes import watch_scheduler_writes

            watch_scheduler_writes(hooks.local, patches)
        if federation.sources is None:
            watch_sample_order(trainer, partial(training_sets, trainer), patches)
            watch_lengths(trainer, partial(training_sets, trainer), patches)
        if len(federation.exchange.clients) > 1 and module.automatic_optimization and not module._compiler_ctx:
            watch_gradient_reads(hooks.local, patches)
            if is_in_use("on_before_zero_grad", module):
                watch_gradient_reads(module, patches, "on_before_zero_grad")
            if is_in_use("optimizer_zero_grad", module) or any(map(has_own_zero_grad, trainer.optimizers)):
                from lightning_fed.step_watchers.kept_gradients import watch_kept_gradients

                watch_kept_gradients(module, patches)


def watch_first_validation(federation: Federation, trainer: Trainer, patches: Patches) -> None:
    """Check one validation step, once clients have values of their own."""

    def step(run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if trainer.sanity_checking or not federation.bank.own.places:
            return run(*args, **kwargs)
        from lightning_fed.federation.checks.client_attributes import watching_validation

        patches.close()
        return watching_validation(federation.bank, trainer.lightning_module, partial(run, *args, **kwargs))

    patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "_evaluation_step", step)


def training_sets(trainer: Trainer) -> Iterator[Any]:
    return nested(getattr(getattr(trainer.train_dataloader, "dataset", None), "data_of_user", None))
