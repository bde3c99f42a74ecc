"""Warns about schedules that are sized for the steps of all clients together."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiStepLR, OneCycleLR, ReduceLROnPlateau, StepLR

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checks.step_reads import watch_step_reads
from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.objects import closure_of, walk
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
    if federation.num_clients == 1 or epochs < 0:
        return
    steps = epochs * sampler.rounds_per_epoch * sampler.work.optimizer_steps_per_round(max(sampler.sizes))
    least, most = pooled_steps(federation, epochs)
    is_shorter = trainer.max_steps < 0 and least > 1.3 * steps
    is_per_client = federation.policy.schedule_by == "client_steps"

    def check_lengths() -> bool:
        has_warned = warn_of_schedule_length(federation, trainer, estimate)
        is_per_step = any(follows_steps(scheduler, trainer) for scheduler in all_schedulers(trainer))
        if is_per_step and is_shorter and not (has_warned or is_sized() or is_per_client):
            rank_zero_info(
                f"Clients step together, so per-step schedulers advance about {steps} times in this fit, while "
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
    known, held = [config.scheduler for config in trainer.lr_scheduler_configs], vars(trainer.lightning_module).values()
    return known + [each for each in held if isinstance(each, LRScheduler) and each not in known]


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


def warn_of_schedule_length(federation: Federation, trainer: Trainer, estimate: Callable[[], float]) -> bool:
    """Warn about a per-step schedule whose length counts other steps than those that advance it, and tell if so."""
    schedulers, epochs, has_warned = step_schedulers(trainer), trainer.max_epochs or -1, False
    if not schedulers:
        return False
    per_step = [each for each in schedulers if follows_steps(each, trainer)]
    steps, (least, most) = estimate(), pooled_steps(federation, epochs)
    for scheduler in (each for each in schedulers if not isinstance(each, ReduceLROnPlateau)):
        name, lengths = type(scheduler).__name__, set(numbers_of(scheduler))
        is_cycle = scheduler in per_step and isinstance(scheduler, OneCycleLR)
        if federation.policy.schedule_by == "client_steps":
            if steps in lengths and steps < 0.7 * least:
                has_warned = True
                rank_zero_warn(
                    f"{name} is sized for the {steps} Trainer steps of trainer.estimated_stepping_batches, so it ends "
                    "early with schedule_by='client_steps'. Remove that setting."
                )
        elif steps not in lengths and (
            any(max(1.2 * steps, 0.7 * least) < length <= 1.05 * most for length in lengths)  # 0.7: after a warm-up
            or (scheduler in per_step and decays_between(scheduler, int(steps), least - 1))
            or (is_cycle and (scheduler.total_steps < steps or 1.2 * steps < scheduler.total_steps <= most))
        ):
            if is_open_ended(scheduler, most) and not any(least <= length <= most for length in lengths):
                continue
            has_warned = True
            rank_zero_warn(
                f"The length of {name} does not match the {steps} Trainer steps of this fit, in which clients step "
                f"together; epochs * len(loader) is about {most}. Size it with trainer.estimated_stepping_batches, or "
                "pass schedule_by='client_steps' to the strategy to advance it with every client's step."
            )
    return has_warned


def numbers_of(scheduler: Any) -> Iterator[float]:
    """The numbers in a scheduler, its nested schedulers and its functions; its length is usually among them."""

    def children(depth: int, value: Any) -> list[tuple[int, Any]]:
        if isinstance(value, partial):
            value = [*value.args, *value.keywords.values()]
        elif isinstance(function := getattr(value, "__func__", value), FunctionType):
            value = [inner for _, inner in closure_of(function)]
        elif hasattr(value, "optimizer"):
            value = [each for name, each in vars(value).items() if name not in ("last_epoch", "_step_count")]
        return [(depth + 1, each) for each in value] if depth < 5 and isinstance(value, (list, tuple)) else []

    return (value for _, value in walk([(0, scheduler)], children) if isinstance(value, (int, float)))


def is_open_ended(scheduler: Any, steps: int) -> bool:
    """Whether a ``LambdaLR`` has no length: it does not decay within these steps, or goes on decaying after them."""
    if isinstance(scheduler, LambdaLR):
        with suppress(Exception):  # a function that is undefined later on has a length
            factors = [scheduler.lr_lambdas[0](steps * eighths // 8) for eighths in range(25)]
            within, later = factors[:9], factors[9:]
            return within == sorted(within) or (later == sorted(later, reverse=True) and later[0] > later[-1] > 0)
    return False


def decays_between(scheduler: Any, start: int, stop: int) -> bool:
    """Whether a milestone, the first decay of a ``StepLR`` or most of a ``LambdaLR``'s lies between two steps."""
    if isinstance(scheduler, (MultiStepLR, StepLR)) and stop > 1.2 * start:
        milestones = scheduler.milestones if isinstance(scheduler, MultiStepLR) else [scheduler.step_size]
        return any(start < step < stop for step in milestones)
    if isinstance(scheduler, LambdaLR) and stop > 1.2 * start:
        with suppress(Exception):  # the function need not be defined beyond the end of the fit
            factor = scheduler.lr_lambdas[0]
            return factor(start) > 0.4 * factor(start // 2) and 0 <= factor(stop) < 0.2 * factor(start)
    return False
