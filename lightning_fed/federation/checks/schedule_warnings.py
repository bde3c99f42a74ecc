"""Warns about schedules that are sized for the steps of all clients together."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checks.step_reads import watch_step_reads
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.scheduler_steps import held_schedulers
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.step_watchers.rate_formulas import watch_rate_formula
from lightning_fed.step_watchers.rate_jumps import watch_rate_jumps


def watch_schedules(
    federation: Federation,
    trainer: Trainer,
    estimate: Callable[[], float],
    is_sized: Callable[[], bool],
    patches: Patches,
) -> None:
    """Warn about schedules that count the steps of all clients; ``is_sized`` if the program knows the fit's length."""
    sampler, epochs = federation.sampler, trainer.max_epochs or -1
    if federation.num_clients > 1:
        watch_rate_jumps(trainer, partial(pooled_steps, federation, 1), patches)
        warn_of_frequency(trainer, sampler.max_steps_per_epoch)
    if federation.num_clients == 1 or epochs < 0:
        return
    steps = epochs * sampler.rounds_per_epoch * sampler.work.optimizer_steps_per_round(max(sampler.sizes))
    least, most = pooled_steps(federation, epochs)
    is_shorter = trainer.max_steps < 0 and least > 1.3 * steps
    is_per_client = federation.policy.schedule_by == "client_steps"

    def check_lengths() -> bool:
        if not (schedulers := step_schedulers(trainer)):
            return False
        from lightning_fed.federation.checks.schedule_lengths import warn_of_schedule_length

        per_step = [each for each in schedulers if follows_steps(each, trainer)]
        has_warned = warn_of_schedule_length(schedulers, per_step, estimate(), (least, most), is_per_client)
        if per_step and is_shorter and not (has_warned or is_sized() or is_per_client):
            rank_zero_info(
                f"Clients step together, so per-step schedulers count about {steps} steps in this fit, while "
                f"epochs * len(loader) is about {most}. If a warm-up, period or decay assumes the latter, pass "
                "schedule_by='client_steps' to the strategy."
            )
        return has_warned

    if not (has_warned := check_lengths()):
        if not (step_schedulers(trainer) and (is_sized() or is_per_client)):
            watch_rate_formula(trainer, partial(pooled_steps, federation), patches)
        watch_further_schedulers(trainer, check_lengths, patches)
    if not is_shorter:
        return

    def report(reader: str) -> None:
        if not is_sized():
            rank_zero_warn(
                f"{reader} reads global_step. Clients step together, so this fit has about {steps} Trainer "
                f"steps, while epochs * len(loader) is about {most}. If a schedule or a threshold depends on it, "
                "scale that with trainer.estimated_stepping_batches, or limit the fit by max_steps."
            )

    if not trainer.lightning_module._compiler_ctx:
        watch_step_reads(trainer, report, patches)
    if not (is_per_client or has_warned):
        warn_of_stored_length(federation, trainer.lightning_module, epochs, steps)


def watch_further_schedulers(trainer: Trainer, check_lengths: Callable[[], bool], patches: Patches) -> None:
    """Check the lengths again once user code advances a scheduler with the steps."""

    def check(on_advance_end: Callable[..., None], *args: Any) -> None:
        if any(follows_steps(scheduler, trainer) for scheduler in others):
            others.clear()
            check_lengths()
        on_advance_end(*args)

    if others := [each for each in all_schedulers(trainer) if not follows_steps(each, trainer)]:
        patches.wrap(trainer.fit_loop.epoch_loop, "on_advance_end", check)


def warn_of_frequency(trainer: Trainer, steps: int) -> None:
    """Lightning counts a per-step scheduler's ``frequency`` anew in each epoch, which has at most these steps."""
    for config in trainer.lr_scheduler_configs:
        if config.interval == "step" and config.frequency > steps:
            rank_zero_warn(
                f"{type(config.scheduler).__name__} never advances: its frequency={config.frequency} counts within an "
                f"epoch, which has at most {steps} Trainer steps because clients step together. Lower the frequency, "
                "or use interval='epoch'."
            )


def warn_of_stored_length(federation: Federation, module: LightningModule, epochs: int, steps: int) -> None:
    """Warn if the module keeps ``len(loader)`` of all clients' data, as for a schedule by ``batch_idx``."""
    sizes, work = federation.sampler.sizes, federation.sampler.work
    lengths = {work.batches_per_pass(sum(sizes)), sum(map(work.batches_per_pass, sizes))}
    others = {*range(10), epochs, steps, len(sizes), work.batch_size, module.trainer.num_training_batches}
    others |= {sum(sizes)} if federation.sources is None or work.batch_size > 1 else set()  # else it counts minibatches
    others |= {size for weight in module.parameters() for size in weight.shape}
    suspects = {length * factor for length in lengths for factor in (1, epochs)} - others
    hparams = vars(module).get("_hparams")
    stored = {**(hparams if isinstance(hparams, dict) else {}), **vars(module)} if is_users(module.__module__) else {}
    if names := [name for name, value in stored.items() if type(value) is int and value in suspects]:
        rank_zero_warn(
            f"The module's {names[0]}={stored[names[0]]} equals the minibatches of all clients together, but they step "
            f"together, about {steps // epochs} times per epoch. If a schedule depends on it, use "
            "trainer.num_training_batches or trainer.estimated_stepping_batches."
        )


def all_schedulers(trainer: Trainer) -> list[Any]:
    """Those of the Trainer, and those in the module's attributes."""
    known = [config.scheduler for config in trainer.lr_scheduler_configs]
    return known + [each for each in held_schedulers(trainer.lightning_module) if each not in known]


def step_schedulers(trainer: Trainer) -> list[Any]:
    """The schedulers that advance at every step, or that only the module can advance."""
    automatic = trainer.lr_scheduler_configs if trainer.lightning_module.automatic_optimization else []
    per_epoch = [config.scheduler for config in automatic if not follows_steps(config.scheduler, trainer)]
    return [each for each in all_schedulers(trainer) if each not in per_epoch]


def follows_steps(scheduler: Any, trainer: Trainer) -> bool:
    """Whether it is declared per step, or has advanced more than once per epoch."""
    is_ahead = isinstance(count := getattr(scheduler, "last_epoch", None), int) and count > trainer.current_epoch + 1
    return is_ahead or any(x.scheduler is scheduler and x.interval == "step" for x in trainer.lr_scheduler_configs)


def pooled_steps(federation: Federation, epochs: int) -> tuple[int, int]:
    """Bounds of ``epochs * len(loader)``: for one loader of all data, or one for each client."""
    sizes, work = federation.sampler.sizes, federation.sampler.work
    of_clients = math.ceil(sum(map(work.batches_per_pass, sizes)) / work.accumulate)
    of_all = sum(sizes) // work.client_batch_size // work.accumulate  # the larger one with drop_last
    return epochs * min(of_clients, of_all), epochs * max(of_clients, of_all)
