"""The setting that turns local steps into steps of DP-SGD, and what it shares with user-level privacy."""

from __future__ import annotations

import warnings
from typing import Any, Literal
from weakref import WeakKeyDictionary

from lightning_fed.checks import check_choice, check_counts, check_flags, check_numbers, given
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.selection import load


class SampleLevelPrivacy:
    """DP-SGD (Abadi et al. 2016) at every client: protects each training sample, also from other sites.

    A local step samples each of a client's n samples with probability ``q = 1 / ceil(len(loader) / k)``, where k is
    ``accumulate_grad_batches``, and uses the gradient ``(sum_j clip(g_j) + N(0, (z C)^2)) / floor(q n)``. Each g_j is
    computed from its sample alone. Epsilon is that of Opacus's Renyi accountant, for datasets that differ by adding or
    removing one sample. docs/guides/privacy.md has the threat model.

    Args:
        clip: C, the largest 2-norm of a sample's gradient.
        noise_multiplier: z, the noise's standard deviation in units of C.
        target_epsilon: instead of ``noise_multiplier``; chooses the least z with which no client exceeds this epsilon
            within the Trainer's ``max_epochs`` or ``max_steps``.
        noise_per_client: with ``target_epsilon``, chooses the least z for each client, so larger ones get less noise.
        delta: the probability that the bound by epsilon may fail; below 1/n for every client.
        max_epsilon: the fit saves a checkpoint and stops before the round in which a client would exceed it. It may
            change on resume.
        loss_reduction: whether ``training_step`` returns the ``"mean"`` or the ``"sum"`` of its samples' losses. With
            a sum, the gradient is not divided by ``floor(q n)``.
        secret_seed: makes noise and minibatches a function of this number, to repeat a simulation. This voids the
            guarantee.

    Raises:
        ValueError: if a setting is out of range.
        ImportError: if Opacus is not installed.
    """

    noise_per_client = False  # for objects that earlier releases have pickled

    def __init__(
        self,
        *,
        clip: float,
        noise_multiplier: float | None = None,
        target_epsilon: float | None = None,
        noise_per_client: bool = False,
        delta: float,
        max_epsilon: float | None = None,
        loss_reduction: Literal["mean", "sum"] = "mean",
        secret_seed: int | None = None,
    ) -> None:
        noise = given(noise_multiplier=noise_multiplier, target_epsilon=target_epsilon)
        check_numbers("(0, inf)", clip=clip, **noise, **given(max_epsilon=max_epsilon))
        if len(noise) != 1:
            raise ValueError(
                f"Got noise_multiplier={noise_multiplier} and target_epsilon={target_epsilon}. Set exactly one of them."
            )
        check_flags(noise_per_client=noise_per_client)
        if noise_per_client and target_epsilon is None:
            raise ValueError("noise_per_client=True needs target_epsilon. Set that instead of noise_multiplier.")
        check_numbers("(0, 1)", delta=delta)
        check_choice("loss_reduction", loss_reduction, "mean", "sum")
        check_counts(0, **given(secret_seed=secret_seed))
        try:
            import opacus  # noqa: F401
        except ImportError:
            raise ImportError("SampleLevelPrivacy needs Opacus: pip install opacus.") from None
        if target_epsilon and target_epsilon <= (least := load("sample_privacy.accountants").least_epsilon(delta)):
            raise ValueError(
                f"target_epsilon={target_epsilon} cannot be reached: at delta={delta}, the accountant reports at least "
                f"{least:.4g} for any noise. Raise target_epsilon or delta."
            )
        self.target_epsilon, self.noise_per_client = target_epsilon, noise_per_client
        self.clip, self.noise_multiplier, self.delta = clip, noise_multiplier, delta
        self.max_epsilon, self.loss_reduction, self.secret_seed = max_epsilon, loss_reduction, secret_seed

    def __repr__(self) -> str:
        """The settings that a resumed run must share. It is logged and sent to other sites, so it has no secret."""
        noise = "noise_multiplier" if self.target_epsilon is None else "target_epsilon"
        return (
            f"SampleLevelPrivacy(clip={self.clip}, {noise}={getattr(self, noise)}, delta={self.delta}, "
            f"loss_reduction={self.loss_reduction!r}{', noise_per_client=True' * self.noise_per_client})"
        )


def warn_of_new_buffers(bank: ClientBank) -> None:
    if names := [name for name, place in bank.own.places.items() if place.is_in_state_dict]:
        warnings.warn(
            f"A training step has set {names[0]!r}, which is saved with the weights but gets no noise. Epsilon holds "
            "only if it does not depend on training data. Register it as a buffer with persistent=False.",
            stacklevel=1,
        )


class SpentByModule(WeakKeyDictionary[Any, Any]):
    """Keeps no module alive, but is pickled and copied like a dict."""

    __deepcopy__: Any = None  # the inherited one would keep the original modules as keys

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (), None, None, self.items()
