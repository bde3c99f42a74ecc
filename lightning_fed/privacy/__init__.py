"""User-level differential privacy: bounds what the global model reveals about any one client.

The unit of protection is a client with all its data. docs/guides/privacy.md has the threat model.

Shapes: N = clients, S = clients in a cohort, P = parameters per model.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence
from functools import lru_cache
from types import ModuleType
from typing import Literal

import numpy as np
from torch import nn

from lightning_fed._lightning import LRSchedulerConfig, rank_zero_info, rank_zero_warn
from lightning_fed.checks import check_choice, check_counts, check_kinds, check_numbers, given
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.exchange.update_clipping import Clipping
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.plan.randomness import Stream
from lightning_fed.federation.plan.secret import SECRET_BYTES as SECRET_BYTES
from lightning_fed.federation.plan.secret import Secret as Secret
from lightning_fed.federation.privacy_options import SampleLevelPrivacy as SampleLevelPrivacy
from lightning_fed.privacy.adaptive_clipping import AdaptiveClipping as AdaptiveClipping

_History = dict[tuple[float, int, int], int]  # rounds by their z, S and N


class UserLevelPrivacy:
    """DP-FedAvg (McMahan, Ramage, Talwar, Zhang 2018): clipped updates, a fixed denominator, Gaussian noise.

    In every round ``x <- x + 1/S (sum_k clip(x_k - x) + N(0, (z C)^2))``. Epsilon is that of the Renyi accountant of
    `dp-accounting`, for federations that differ in all data of one client (replaced by any other; N is public). Such a
    change moves the sum by up to 2 C, so the accountant is given the noise multiplier ``z / 2``. A cohort that is drawn
    uniformly without replacement amplifies privacy (Wang, Balle, Kasiviswanathan 2019, Theorem 27).

    Both the noise and the cohorts are kept secret: they come from 256 bits of the operating system's entropy, drawn
    when a fit starts, which are neither printed nor a function of the federation's ``seed``. Checkpoints hold them
    beside the clients' models, so that a resumed run repeats rounds with the same noise.

    Args:
        clip: C, the largest 2-norm of a client's update.
        noise_multiplier: z, the noise's standard deviation (per element of the sum) in units of C.
        delta: the probability that the bound by epsilon may fail; below 1/N.
        clipping: clip an update as a ``"whole"`` (as in the paper), or set ``"layers"`` to norms ``C / sqrt(L)``, or
            ``"layers_by_size"`` to ``C sqrt(d_l / d)``, of every update that is longer than C (Pelikan et al. 2023).
        secret_seed: makes noise and cohorts a function of this number, to repeat an experiment. Whoever knows or
            guesses it can subtract the noise: leave it out when the model is to be released.
        sampling: ``"fixed"`` cohorts of size S, or ``"poisson"``: each client takes part with probability S / N.
            Epsilon is then for adding or removing one client, which moves the sum by up to C.
        adaptive_clipping: adapts C to a quantile of the update norms, starting from ``clip``. Epsilon is unchanged.

    Raises:
        ValueError: if a setting is out of range.
        ImportError: if dp-accounting is not installed.
    """

    def __init__(
        self,
        clip: float,
        noise_multiplier: float,
        delta: float,
        clipping: Clipping = "whole",
        secret_seed: int | None = None,
        *,
        sampling: Literal["fixed", "poisson"] = "fixed",
        adaptive_clipping: AdaptiveClipping | None = None,
    ) -> None:
        check_numbers("(0, inf)", clip=clip)
        check_numbers("(0, inf)", noise_multiplier=noise_multiplier)
        check_numbers("(0, 1)", delta=delta)
        check_choice("clipping", clipping, "whole", "layers", "layers_by_size")
        check_counts(0, **given(secret_seed=secret_seed))
        check_choice("sampling", sampling, "fixed", "poisson")
        check_kinds(AdaptiveClipping, **given(adaptive_clipping=adaptive_clipping))
        count_noise = None if adaptive_clipping is None else adaptive_clipping.count_noise
        if count_noise is not None and 2 * count_noise <= noise_multiplier:
            raise ValueError(
                f"count_noise={count_noise} alone would spend the budget of noise_multiplier={noise_multiplier}. "
                f"Raise it above {noise_multiplier / 2}."
            )
        accounting()
        self.sampling, self.adaptive_clipping = sampling, adaptive_clipping
        self.clip = clip
        self.noise_multiplier = noise_multiplier
        self.delta = delta
        self.clipping = clipping
        self.secret_seed = secret_seed

    def member(self) -> OptionConstraints:
        """What the other settings must keep, so that nothing but the noisy sum depends on a client's data."""
        return OptionConstraints(
            f"privacy={self}",
            needs={
                "uniform_weights": "the noise does not hide data-dependent weights",
                "own_data_only": "otherwise epsilon is undefined",
                "one_update": "clipping bounds only that update",
                "uniform_cohorts": "the privacy accountant assumes it",
                "known_rounds": "epsilon depends on the number of rounds",
                "all_ranks_live": "all ranks add the same noise to one sum",
                "whole_models": "it clips their norm",
            },
            role="clip updates",
        )

    def epsilon(self, rounds: int, cohort_size: int, num_clients: int) -> float:
        """What the accountant states after so many rounds; 0 before the first one."""
        return self._composed({(self.noise_multiplier, cohort_size, num_clients): rounds}) if rounds > 0 else 0.0

    def _composed(self, history: _History) -> float:
        found = [(rounds, *rdp_of_round(self.sampling, *kind)) for kind, rounds in history.items() if rounds > 0]
        total = sum(rounds * rdp for rounds, _, rdp in found)
        return float(accounting().rdp.compute_epsilon(found[0][1], total, self.delta)[0])

    def _epsilon_with(self, history: _History, rounds: int, cohort_size: int, num_clients: int) -> float:
        """After so many rounds in all; those that are not in the history have the present settings."""
        present = self.noise_multiplier, cohort_size, num_clients
        if others := {kind: count for kind, count in history.items() if kind != present and count}:
            return self._composed(others | {present: rounds - sum(others.values())})
        return self.epsilon(rounds, cohort_size, num_clients)

    def __repr__(self) -> str:
        text = f"clip={self.clip}, noise_multiplier={self.noise_multiplier}, clipping={self.clipping!r}"
        text += "" if self.sampling == "fixed" else f", sampling={self.sampling!r}"
        text += "" if self.adaptive_clipping is None else f", adaptive_clipping={self.adaptive_clipping}"
        return f"UserLevelPrivacy({text})"

    def participation(self, size: int | None, fraction: float | None) -> SecretSample:
        """The sampling rule that the accountant assumes."""
        return (PoissonSample if self.sampling == "poisson" else SecretSample)(size, fraction)

    def check_algorithm(self, name: str, is_plain_average: bool, is_sampled: bool) -> None:
        """Raise a ValueError if Poisson sampling or adaptive clipping does not fit a strategy."""
        if not is_plain_average and (self.sampling == "poisson" or self.adaptive_clipping is not None):
            raise ValueError(
                f"Poisson sampling and adaptive clipping need a plain average of updates, which {name} does not "
                "declare (is_plain_average). Use FedAvgStrategy or DiLoCoStrategy."
            )
        if self.sampling == "poisson" and not is_sampled:
            raise ValueError("sampling='poisson' needs the expected number of clients per round. Set cohort_size.")


class SecretSample(UniformSample):
    """A uniform sample that nobody can predict from the federation's seed; privacy is amplified by that.

    Attributes:
        secret: given when a fit is set up.
    """

    secret: Secret | None = None

    def forecast(self, rounds: int, num_clients: int, seed: int) -> list[dict[int, int]] | None:
        return None  # a schedule must not depend on the secret

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        assert self.secret is not None, "with privacy, cohorts are available only after `fit` has been set up"
        draw = self.secret.generator(Stream.COHORT, round)
        return np.sort(draw.choice(num_clients, self.cohort_size(num_clients), replace=False))


class PoissonSample(SecretSample):
    """Each client takes part independently, with probability S / N."""

    may_be_empty = True

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        assert self.secret is not None, "with privacy, cohorts are available only after `fit` has been set up"
        draw = self.secret.generator(Stream.COHORT, round)
        return np.flatnonzero(draw.random(num_clients) < self.cohort_size(num_clients) / num_clients)


def is_not_about_skipped_order(record: logging.LogRecord) -> bool:
    """The accountant warns in every round of Renyi orders that it skips; epsilon is an upper bound all the same."""
    return "Excluding this order" not in str(record.msg)


@lru_cache
def rdp_of_round(
    sampling: str, noise_multiplier: float, cohort_size: int, num_clients: int
) -> tuple[np.ndarray, np.ndarray]:
    """The Renyi orders and one round's RDP at each. It adds up over rounds, and takes long to compute."""
    dp = accounting()
    if sampling == "poisson":
        of_round = dp.PoissonSampledDpEvent(cohort_size / num_clients, dp.GaussianDpEvent(noise_multiplier))
        relation = dp.NeighboringRelation.ADD_OR_REMOVE_ONE
    else:
        noise = dp.GaussianDpEvent(noise_multiplier / 2)  # in units of the sensitivity, 2 C
        of_round = dp.SampledWithoutReplacementDpEvent(num_clients, cohort_size, noise)
        relation = dp.NeighboringRelation.REPLACE_ONE
    logging.getLogger("absl").addFilter(is_not_about_skipped_order)
    accountant = dp.rdp.RdpAccountant(neighboring_relation=relation).compose(of_round)
    return accountant.orders, accountant.rdp


def accounting() -> ModuleType:
    """The accountant's package.

    Raises:
        ImportError: naming the extra that brings it.
    """
    try:
        import dp_accounting
    except ImportError:
        raise ImportError(
            "UserLevelPrivacy needs dp-accounting to compute epsilon: pip install dp-accounting."
        ) from None
    return dp_accounting


def check_frozen(parameters: Iterable[tuple[str, nn.Parameter]]) -> None:
    """Reject frozen parameters in clients' models, which would get noise in every round.

    Raises:
        ValueError: naming one of them and the fix.
    """
    frozen = [name for name, parameter in parameters if not parameter.requires_grad]
    if frozen:
        raise ValueError(
            f"{frozen[0]!r} is frozen until a callback (BackboneFinetuning) trains it, but privacy adds noise to all "
            "that may be trained: fit twice, and unfreeze between the two fits."
        )


def check_buffers(floats: int, integers: int, float_buffers: str, on_nonfinite: str) -> None:
    """Reject buffers that would reach the server's model without noise.

    Args:
        floats: numbers in the module's float buffers.
        integers: those in its integer buffers.
        float_buffers: the strategy's setting.
        on_nonfinite: likewise.

    Raises:
        ValueError: naming them and the fix.
    """
    if floats and (float_buffers == "mix" or on_nonfinite == "drop"):
        raise ValueError(
            f"the module has {floats} elements in float buffers (BatchNorm statistics), which would be averaged "
            f"without noise (float_buffers={float_buffers!r}, on_nonfinite={on_nonfinite!r}): use a module without "
            "them (GroupNorm), or, if they never change, float_buffers='local' and on_nonfinite='raise', where the "
            "global model keeps its initial buffers."
        )
    if integers:
        raise ValueError(
            f"the module has {integers} integers in buffers (BatchNorm counts its batches), and the exported model "
            "takes over those of client 0 without noise: use a module without them (GroupNorm), or register them with "
            "persistent=False."
        )


def check_schedulers(
    configs: Sequence[LRSchedulerConfig], *, has_fixed_steps: bool = True, counts_clients: bool = False
) -> None:
    """Reject learning rates that follow what is logged, and warn if one client can change those of the others.

    Args:
        configs: the module's schedulers.
        has_fixed_steps: whether no client's size can change the length of another client's rounds.
        counts_clients: whether a per-step schedule advances by the secret size of a Poisson cohort.

    Raises:
        ValueError: naming the scheduler.
    """
    watching = [config for config in configs if config.reduce_on_plateau]
    if watching:
        raise ValueError(
            f"the scheduler {type(watching[0].scheduler).__name__} watches {watching[0].monitor!r}, and logged "
            "metrics are not private: with privacy use a scheduler that depends on the epoch alone."
        )
    if (counts_clients or not has_fixed_steps) and any(config.interval == "step" for config in configs):
        cause = "presence" if counts_clients else "number of minibatches"
        fix = "local_steps and schedule_by='trainer_steps'" if counts_clients else "local_steps"
        rank_zero_warn(
            f"The reported epsilon does not hold: with a per-step scheduler, one client's {cause} can change the "
            f"learning rates of the others, which the noise does not hide. Set {fix}, or use interval='epoch'."
        )


def announce(
    privacy: UserLevelPrivacy, rounds: int, cohort_size: int, num_clients: int, *, history: _History | None = None
) -> None:
    """Print what the planned rounds will cost, with the relation that epsilon is meant for; before the first step.

    Args:
        privacy: what is stated.
        rounds: below 1 if nobody knows.
        cohort_size: S.
        num_clients: N.
        history: those of the rounds that are over, by their z, S and N.

    Raises:
        ValueError: if delta means nothing for so few clients, or if the noise is so small that there is no epsilon.
    """
    if privacy.delta >= 1 / num_clients:
        raise ValueError(
            f"delta={privacy.delta} is not below 1/num_clients={1 / num_clients}: it would permit publishing all data "
            "of one client. Lower delta."
        )
    epsilon = privacy._epsilon_with(history or {}, max(rounds, 1), cohort_size, num_clients)
    if math.isinf(epsilon):
        raise ValueError(f"noise_multiplier={privacy.noise_multiplier} is so small that epsilon is infinite: raise it.")
    plan = f"epsilon={epsilon} at delta={privacy.delta} after {rounds} rounds"
    drawn = "" if cohort_size == num_clients else ", drawn without replacement"
    differ = "in all data of one client (replaced by any other)"
    if privacy.sampling == "poisson":
        drawn, differ = " on average, by Poisson sampling", "by adding or removing one client"
    rank_zero_info(
        "User-level differential privacy: "
        f"{plan if rounds > 0 else 'the number of rounds is open, watch fed/epsilon'} ({cohort_size} of {num_clients} "
        f"clients per round{drawn}), for federations that differ {differ}. "
        "It covers the global models, but not logged training metrics, client models or full checkpoints "
        "(docs/guides/privacy.md)."
    )
    if privacy.secret_seed is not None:
        rank_zero_info(
            "The noise is a function of secret_seed: epsilon holds only against an adversary who cannot guess it."
        )
