"""Which divergences make a narrow student cover both modes of its teacher, and which keep it on one.

The teacher is an equal mixture of N(-2, 0.5^2) and N(2, 0.5^2), the student ``b + a z`` begins at (1.2, 0.6).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from line_distributions import AffineStudent, ExactTeacher, LineNetwork, Mixture
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed.modules.diffusion.distillation.density_ratio import DensityRatio
from lightning_fed.modules.diffusion.distillation.divergences import Divergence
from lightning_fed.modules.diffusion.distillation.f_distill import FDistill

START = 1.2, 0.6
ORDER = ["reverse_kl", "softened_reverse_kl", "jensen_shannon", "squared_hellinger", "forward_kl", "jeffreys"]


# ------------------------------------------------------------------------------------------------- everything is known


def settled(bounds: tuple[float, float] | None, steps: int = 3000, rate: float = 0.02) -> Tensor:
    """Where gradient descent with exact scores and ratios ends, ``[divergences, 2]``.

    The score difference has weight 1 at eight noise levels from 0.05 to 5, and h mean 1 at each.
    """
    double = torch.float64
    sigma = torch.logspace(torch.tensor(0.05).log10(), torch.tensor(5.0).log10(), 8, dtype=double).view(1, -1, 1)
    u = torch.linspace(-7, 7, 113, dtype=double)
    weights = (-(u**2) / 2).exp() / (-(u**2) / 2).exp().sum()
    ratio, mixture = DensityRatio(bounds), Mixture()
    b, a = (torch.full((len(ORDER), 1, 1), value, dtype=double) for value in START)
    for _ in range(steps):
        std = (a**2 + sigma**2).sqrt()
        x = b + std * u
        log_q = -(u**2) / 2 - std.log() - 0.5 * torch.log(torch.tensor(2 * torch.pi, dtype=double))
        r = ratio.clipped(mixture.log_density(x, sigma) - log_q)
        h = torch.stack([Divergence.of(name, "divergence").h(r[i]) for i, name in enumerate(ORDER)])
        h = h / (h * weights).sum(dim=-1, keepdim=True)
        slope = -h * (mixture.score(x, sigma) + u / std) * weights
        # x is b + a z + sigma noise, and a z is a share of a^2 / std^2 of its distance from b.
        b, a = (
            b - rate * slope.sum(dim=-1, keepdim=True).mean(dim=1, keepdim=True),
            a - rate * (slope * a * u / std).sum(dim=-1, keepdim=True).mean(dim=1, keepdim=True),
        )
    return torch.cat([b, a], dim=-1).squeeze(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        (None, [(1.96, 0.51), (1.97, 0.51), (1.94, 0.53), (0.0, 2.00), (0.0, 2.06), (0.0, 1.81)]),
        ((0.1, 20.0), [(1.96, 0.51), (1.97, 0.51), (1.94, 0.53), (1.94, 0.53), (0.0, 1.95), (1.92, 0.55)]),
    ],
    ids=["unclipped", "clipped"],
)
def test_where_students_settle(bounds: Any, expected: list[tuple[float, float]]) -> None:
    """Clipping the ratio biases those that cover modes, and keeps two of them from it."""
    found = settled(bounds)
    assert (found - torch.tensor(expected, dtype=torch.float64)).abs().max() <= 0.0051, dict(zip(ORDER, found.tolist()))


# ----------------------------------------------------------------------------------------------- everything is learned


class Samples(IterableDataset):
    """Batches of the teacher's samples, ``[256, 1, 1, 1]``."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __iter__(self) -> Iterator[Tensor]:
        source = torch.Generator().manual_seed(0)
        for _ in range(self.count):
            sides = torch.randint(2, (256, 1, 1, 1), generator=source) * 4.0 - 2
            yield sides + 0.5 * torch.randn(256, 1, 1, 1, generator=source)


class Quiet(FDistill):
    """Half of the time of such small networks would be that of logging."""

    def log(self, *args: Any, **kwargs: Any) -> None:
        return


def distilled(divergence: str, seed: int, student_steps: int = 1500, **settings: Any) -> tuple[float, float]:
    """Ratio and fake score are perceptrons, and there is no adversarial loss."""
    pl.seed_everything(seed, verbose=False)
    module = Quiet(
        ExactTeacher(Mixture()),
        student=AffineStudent(*START),
        fake_score=LineNetwork(denoises=True, width=32),
        discriminator=LineNetwork(denoises=False, width=32),
        divergence=divergence,
        **{
            "objective": {"name": "vsd", "weight": "score"},
            "sigma_min": 0.05,
            "sigma_max": 5.0,
            "sigma_data": 2.0,
            "gan": {"weight": 0.0},
            "optimizers": {"lr": 5e-3, "fake_lr": 2e-3, "discriminator_lr": 2e-3, "weight_decay": 0.0},
            "ema_decay": None,
            **settings,
        },
    )
    trainer = silent_trainer("auto", max_epochs=1)
    trainer.fit(module, DataLoader(Samples(student_steps * module.student_every), batch_size=None))
    assert module.steps_done == student_steps
    student: Any = module.denoiser.network
    return float(student.b.detach()), float(student.a.detach())


@pytest.mark.slow
@pytest.mark.parametrize(("divergence", "seed"), [("forward_kl", 0), ("reverse_kl", 1), ("jensen_shannon", 2)])
def test_a_learned_student_covers_or_seeks(divergence: str, seed: int) -> None:
    b, a = distilled(divergence, seed)
    if divergence == "forward_kl":
        assert abs(b) < 0.2 and a > 1.8, (b, a)
    else:
        assert b > 1.8 and a < 0.65, (b, a)
