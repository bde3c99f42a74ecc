"""The setting that turns local steps into steps of DP-SGD."""

from __future__ import annotations

from typing import Literal

from lightning_fed.checks import check_choice, check_counts, check_numbers, given


class SampleLevelPrivacy:
    """DP-SGD (Abadi et al. 2016) at every client, with Opacus: protects each training sample, also from other sites.

    A local step samples each of a client's n samples with probability ``q = 1 / len(loader)``, and uses the gradient
    ``(sum_j clip(g_j) + N(0, (z C)^2)) / floor(q n)``. Epsilon is that of Opacus's Renyi accountant, for datasets that
    differ by adding or removing one sample. docs/guides/privacy.md has the threat model.

    Args:
        clip: C, the largest 2-norm of a sample's gradient.
        noise_multiplier: z, the noise's standard deviation in units of C.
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

    def __init__(
        self,
        *,
        clip: float,
        noise_multiplier: float,
        delta: float,
        max_epsilon: float | None = None,
        loss_reduction: Literal["mean", "sum"] = "mean",
        secret_seed: int | None = None,
    ) -> None:
        check_numbers("(0, inf)", clip=clip, noise_multiplier=noise_multiplier, **given(max_epsilon=max_epsilon))
        check_numbers("(0, 1)", delta=delta)
        check_choice("loss_reduction", loss_reduction, "mean", "sum")
        check_counts(0, **given(secret_seed=secret_seed))
        try:
            import opacus  # noqa: F401
        except ImportError:
            raise ImportError("SampleLevelPrivacy needs Opacus: pip install opacus.") from None
        self.clip, self.noise_multiplier, self.delta = clip, noise_multiplier, delta
        self.max_epsilon, self.loss_reduction, self.secret_seed = max_epsilon, loss_reduction, secret_seed

    def __repr__(self) -> str:
        """The settings that a resumed run must share. It is logged and sent to other sites, so it has no secret."""
        return (
            f"SampleLevelPrivacy(clip={self.clip}, noise_multiplier={self.noise_multiplier}, delta={self.delta}, "
            f"loss_reduction={self.loss_reduction!r})"
        )
