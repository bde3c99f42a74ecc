"""Checks the options of a server strategy against each other and against the fit."""

from __future__ import annotations

from typing import Any

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.federation.plan.participation import FullParticipation, Participation, UniformSample
from lightning_fed.federation.rounds.momentum import check_sgd
from lightning_fed.federation.selection import load
from lightning_fed.privacy import UserLevelPrivacy


def participation_for(
    size: int | None, fraction: float | None, rule: Participation | None, privacy: UserLevelPrivacy | None
) -> Participation:
    """The client sampling that ``cohort_size``, ``cohort_fraction`` and ``participation`` ask for."""
    check_counts(**given(cohort_size=size))
    check_numbers("(0, 1]", **given(cohort_fraction=fraction))
    sampled = size is not None or fraction is not None
    sample = UniformSample if privacy is None else privacy.participation
    implied = sample(size, fraction) if sampled else FullParticipation()
    if rule is None or (type(rule) is type(implied) and vars(rule) == vars(implied)):  # a pickled strategy passes both
        return implied
    if sampled or isinstance(rule, (FullParticipation, UniformSample)):
        raise ValueError(
            f"participation={type(rule).__name__} duplicates the client sampling of cohort_size or cohort_fraction. "
            "Use one of those two for uniform sampling, or participation alone for another rule."
        )
    return rule


def check_options(strategy: Any, is_sampled: bool) -> None:
    """Raise a ValueError for options that privacy or sharding does not support."""
    weighting, privacy, server_optimizer = strategy.weighting, strategy.privacy, strategy.server_optimizer
    if privacy is not None:
        privacy.check_algorithm(type(strategy).__name__, strategy.declares("is_plain_average"), is_sampled)
    if strategy.looks_at_updates or strategy.client_means:
        warn_if_robust(strategy)
    if strategy.sample_privacy is not None:
        load("sample_privacy.checks").reject(
            (not isinstance(weighting, str), f"weighting={weighting!r}, which may read data", "Use 'samples'"),
            (privacy is not None, "user-level privacy in the same run", "Remove one of them"),
        )
    if strategy.federation.policy.shard_client:
        if not isinstance(weighting, str):
            raise ValueError(f"weighting={weighting!r} may read whole models: use a name, or set shard_client=False.")
        if server_optimizer:
            load("sharding.module").check_optimizers([server_optimizer([torch.zeros(1, requires_grad=True)])])


def warn_if_robust(strategy: Any) -> None:
    if strategy.robust is not None:
        rank_zero_warn(
            f"{type(strategy).__name__} also uses the clients' messages outside the robust aggregator, so one "
            "Byzantine client can ruin the model, or training can stall without any. Use FedAvgStrategy with robust."
        )


def warn_of_clipping(strategy: Any) -> None:
    if (what := strategy._in_gradient) and strategy.lightning_module.trainer.gradient_clip_val:
        rank_zero_warn(f"gradient_clip_val also clips {what}, which is applied to the gradient. Remove it.")


def check_plain_steps(strategy: Any) -> None:
    """Require plain SGD, and one step per minibatch, if the algorithm or its weighting relies on that."""
    strategy.federation.single_step_required_by, weights = None, strategy.client_weights
    for name, part in ((type(strategy).__name__, strategy), (f"weighting={weights!r}", weights)):
        if part.needs_plain_steps:
            strategy.federation.single_step_required_by = name
            check_sgd(strategy.optimizers, name, allows_momentum(part))


def allows_momentum(part: object) -> bool:
    """Whether it has declared so, and no subclass has replaced the correction that the declaration was made for."""
    names = ("allows_momentum", "correct")
    nearest = next(vars(each) for each in (part, *type(part).__mro__) if any(name in vars(each) for name in names))
    return bool(nearest.get("allows_momentum"))
