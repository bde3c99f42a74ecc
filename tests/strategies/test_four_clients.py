"""Four quadratic clients without any chance (T4): three rounds of each algorithm to six digits, and where it ends.

``f_i(x) = 1/2 sum_j a_ij (x_j - b_ij)^2``, from ``x = 0``, eta = 0.1, K = 3 local steps, clients count the same. The
digits come from equations in NumPy, written before and without this package. To add an algorithm, add its rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import (
    CO2Strategy,
    DiLoCoStrategy,
    FedAMDStrategy,
    FedAU,
    FedAvgStrategy,
    FedCMStrategy,
    FedDynStrategy,
    FedExPStrategy,
    FedHyperStrategy,
    FedInitStrategy,
    FedMoSWAStrategy,
    FedNova,
    FedSMOOStrategy,
    FedSpeedStrategy,
    FedSWAStrategy,
    FedVARPStrategy,
    MIFAStrategy,
    MoFedSAMStrategy,
    OverlappedStrategy,
    ScaffoldMStrategy,
    ScaffoldStrategy,
    ServerStrategy,
)
from lightning_fed.federation.plan.participation import Participation

A = torch.tensor([(1, 2, 1), (2, 1, 1), (1, 1, 2), (2, 2, 1)], dtype=torch.float64)
B = torch.tensor([(1, 0, -1), (-1, 2, 0), (0, -2, 1), (2, 1, 3)], dtype=torch.float64)
OPTIMUM = ((A * B).sum(0) / A.sum(0)).numpy()  # of the mean of f_i
FULL = [(0, 1, 2, 3)]
PART = [(0, 1), (1, 2), (0, 3)]
UNEVEN = [*PART, (1,), (2, 3), (0, 1)]


class InTurn(Participation):
    """Cohorts that follow each other, and then again from the first."""

    def __init__(self, cohorts: Sequence[Sequence[int]]) -> None:
        self.cohorts = cohorts

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        return np.array(self.cohorts[round % len(self.cohorts)])

    def validate(self, num_clients: int) -> None:
        assert num_clients == len(A)


class Quadratic(LightningModule):
    """The model x; a client's minibatches are all the same, ``(a_i, b_i)``."""

    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.zeros(3, dtype=torch.float64))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        a, b = batch
        return (a * (self.x - b) ** 2).sum() / 2

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Models(Callback):
    """The server's model after each epoch."""

    def __init__(self) -> None:
        self.seen: list[np.ndarray] = []

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        assert isinstance(trainer.strategy, ServerStrategy)
        self.seen.append(trainer.strategy.x.numpy().copy())


def train(
    make: partial[ServerStrategy],
    cohorts: Sequence[Sequence[int]],
    epochs: int,
    rounds: int = 1,
    steps: Sequence[int] = (3, 3, 3, 3),
) -> np.ndarray:
    """The server's model after each epoch of so many rounds, ``[epochs, 3]``."""
    strategy = make(num_clients=4, participation=InTurn(cohorts), rounds_per_epoch=rounds)
    owner = np.repeat(range(4), steps)  # a client passes once over as many equal samples as it takes steps
    data = TensorDataset(A[owner], B[owner])
    data.client_indices = [np.flatnonzero(owner == client) for client in range(4)]  # type: ignore[attr-defined]
    models = Models()
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    trainer = Trainer(strategy=strategy, accelerator="cpu", max_epochs=epochs, callbacks=[models], **quiet)
    trainer.fit(Quadratic(), DataLoader(data))
    return np.stack(models.seen)


FEDDYN = partial(FedDynStrategy, alpha=0.5)
FEDSPEED = partial(FedSpeedStrategy, alpha=0.5, rho=0.1)
CO2 = partial(CO2Strategy, momentum=0.5)
NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
FEDCM = partial(FedCMStrategy, beta=0.5)
FEDSMOO = partial(FedSMOOStrategy, alpha=0.5, rho=0.1)
SCAFFOLD_M = partial(ScaffoldMStrategy, beta=0.5)

SLOWMO = partial(FedAvgStrategy, server_optimizer=partial(torch.optim.SGD, lr=1.0, momentum=0.5))

# fmt: off
DIGITS = [
    (partial(FedAvgStrategy), FULL, "FedAvg",
     ".189750 .122000 .257500 | .307490 .197701 .431248 | .380547 .244673 .548485"),
    (partial(FedAvgStrategy), PART, "FedAvg",
     "-.108500 .271000 -.135500 | -.311324 .197559 .159922 | .430323 .345150 .387583"),
    (partial(DiLoCoStrategy, local_steps=3), FULL, "DiLoCo",
     ".252367 .162260 .342475 | .484945 .311796 .682804 | .642658 .413198 .944156"),
    (SLOWMO, FULL, "SlowMo", ".189750 .122000 .257500 | .402365 .258701 .559998 | .545725 .350874 .786608"),
    (partial(FedAvgStrategy, weighting=FedAU()), PART, "FedAU",
     "-.054250 .135500 -.067750 | -.165956 .117140 .067106 | .177284 .210558 .193513"),
    (partial(FedVARPStrategy), PART, "FedVARP",
     "-.108500 .271000 -.135500 | -.121574 .062059 .092172 | .378901 .239054 .553655"),
    (partial(ScaffoldStrategy), FULL, "SCAFFOLD",
     ".189750 .122000 .257500 | .309931 .203191 .436434 | .383923 .253752 .557079"),
    (partial(ScaffoldStrategy), PART, "SCAFFOLD",
     "-.108500 .271000 -.135500 | -.159436 .075157 .101770 | .357026 .257941 .544159"),
    (FEDDYN, FULL, "FedDyn", ".359875 .231250 .488500 | .597385 .384945 .859957 | .685823 .443424 1.050611"),
    (FEDDYN, PART, "FedDyn", "-.153938 .385875 -.192937 | -.428920 .315967 .193775 | .538618 .506087 .615723"),
    (FEDSPEED, FULL, "FedSpeed", ".370244 .239410 .502283 | .605284 .388251 .873445 | .685838 .437712 1.053968"),
    (FEDSPEED, PART, "FedSpeed", "-.162864 .400429 -.206580 | -.455730 .327488 .207377 | .559017 .509823 .630320"),
    (partial(FEDSPEED, share=0.5), FULL, "FedSpeed, share=0.5",
     ".365036 .235337 .495419 | .601366 .386636 .866815 | .685880 .440567 1.052436"),
    (FEDCM, FULL, "FedCM", ".103406 .067750 .139063 | .233360 .152893 .319115 | .348743 .228491 .486953"),
    (CO2, FULL, "CO2", ".000000 .000000 .000000 | .189750 .122000 .257500 | .474375 .305000 .643750"),
    (partial(CO2, clip=0.2), FULL, "CO2, clip=0.2",
     ".000000 .000000 .000000 | .189750 .122000 .200000 | .389750 .305000 .400000"),
    (partial(OverlappedStrategy, server_optimizer=NESTEROV), FULL, "DiLoCo a round late",
     ".000000 .000000 .000000 | .252367 .162260 .342475 | .612323 .393694 .830952"),
    (FEDCM, PART, "FedCM", "-.064188 .142625 -.071313 | -.216166 .190089 .045880 | .100404 .295513 .237676"),
    (SCAFFOLD_M, FULL, "SCAFFOLD-M", ".103406 .067750 .139063 | .234122 .154502 .320682 | .350332 .232117 .490493"),
    (SCAFFOLD_M, PART, "SCAFFOLD-M", "-.064188 .142625 -.071313 | -.123518 .122283 .012823 | .121529 .206269 .301425"),
    (partial(MoFedSAMStrategy, rho=0.1, beta=0.5), FULL, "MoFedSAM",
     ".106227 .070216 .143241 | .238774 .157215 .327596 | .355130 .232783 .497809"),
    (partial(FedInitStrategy), FULL, "FedInit",
     ".189750 .122000 .257500 | .308078 .199025 .432499 | .381241 .246593 .550281"),
    (partial(FedInitStrategy), PART, "FedInit",
     "-.108500 .271000 -.135500 | -.305564 .197559 .151514 | .405059 .355265 .402377"),
    (partial(FedSWAStrategy), FULL, "FedSWA",
     ".211320 .137640 .285000 | .333328 .217108 .467776 | .403770 .262989 .584994"),
    (partial(FedMoSWAStrategy), FULL, "FedMoSWA",
     ".211320 .137640 .285000 | .182346 .121730 .262070 | .247286 .163876 .347938"),
    (partial(FedMoSWAStrategy), PART, "FedMoSWA",
     "-.127920 .294720 -.147360 | -.131715 -.012736 .163535 | .419613 .298237 .589562"),
    (FEDSMOO, FULL, "FedSMOO", ".370305 .239393 .502211 | .604304 .387117 .872166 | .686818 .436464 1.052273"),
    (FEDSMOO, PART, "FedSMOO", "-.162722 .400486 -.206580 | -.455138 .327562 .207267 | .559296 .507593 .630966"),
]
# fmt: on


@pytest.mark.parametrize(
    ("make", "cohorts", "digits"),
    [
        pytest.param(make, cohorts, digits, id=f"{name}, {'all' if cohorts is FULL else 'two'} clients")
        for make, cohorts, name, digits in DIGITS
    ],
)
def test_three_rounds(make: partial[ServerStrategy], cohorts: Sequence[Sequence[int]], digits: str) -> None:
    expected = [[float(number) for number in model.split()] for model in digits.split("|")]
    np.testing.assert_allclose(train(make, cohorts, epochs=3), expected, rtol=0, atol=6e-7)


def test_three_rounds_of_fednova_with_other_steps_for_each_client() -> None:
    expected = [(0.134500, 0.098083, 0.200370), (0.225461, 0.163497, 0.345182), (0.286978, 0.207122, 0.449841)]
    models = train(partial(FedAvgStrategy, weighting=FedNova("uniform")), FULL, epochs=3, steps=(1, 2, 3, 4))
    np.testing.assert_allclose(models, expected, rtol=0, atol=6e-7)


@pytest.mark.parametrize(
    ("make", "cohorts", "rounds", "digits"),
    [
        pytest.param(partial(FedHyperStrategy), FULL, 4, (0.438817, 0.282138, 0.650465), id="FedHyper"),
        pytest.param(partial(FedExPStrategy), FULL, 2, (-2.905736, -1.868246, -0.279297), id="FedExP"),
        pytest.param(partial(MIFAStrategy), PART, 3, (0.120472, 0.192197, 0.269798), id="MIFA"),
        pytest.param(partial(FedAvgStrategy, weighting=FedAU()), UNEVEN, 6, (0.489840, 0.369890, 0.668816), id="FedAU"),
        pytest.param(
            partial(FedAvgStrategy, weighting=FedAU(cutoff=2)), UNEVEN, 6, (0.346542, 0.326558, 0.515036), id="FedAU, 2"
        ),
    ],
)
def test_one_later_round(
    make: partial[ServerStrategy], cohorts: Sequence[Sequence[int]], rounds: int, digits: Sequence[float]
) -> None:
    (model,) = train(make, cohorts, epochs=1, rounds=rounds)
    np.testing.assert_allclose(model, digits, rtol=0, atol=6e-7)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("make", "rounds"),
    [
        pytest.param(partial(ScaffoldStrategy), 60, id="SCAFFOLD"),
        pytest.param(partial(FedDynStrategy, alpha=2.0), 60, id="FedDyn"),
        pytest.param(partial(FedSpeedStrategy, alpha=2.0, rho=1e-7), 60, id="FedSpeed with next to no ball"),
        pytest.param(SCAFFOLD_M, 60, id="SCAFFOLD-M"),
        pytest.param(partial(FedAMDStrategy, anchors=0.7), 120, id="FedAMD"),
    ],
)
def test_it_reaches_the_optimum_with_two_clients_a_round(make: partial[ServerStrategy], rounds: int) -> None:
    (end,) = train(make, PART, epochs=1, rounds=rounds)
    np.testing.assert_allclose(end, OPTIMUM, rtol=0, atol=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("make", "distance"),
    [
        pytest.param(FEDCM, 0.48, id="FedCM"),
        pytest.param(partial(FedAvgStrategy), 0.53, id="FedAvg"),
        pytest.param(partial(FedMoSWAStrategy), 0.48, id="FedMoSWA"),
        pytest.param(partial(FedSpeedStrategy, alpha=2.0, rho=0.1), 0.01, id="FedSpeed"),  # the ball's doing
    ],
)
def test_it_stays_away_from_the_optimum_with_two_clients_a_round(
    make: partial[ServerStrategy], distance: float
) -> None:
    after_each_cohort = train(make, PART, epochs=3, rounds=25)
    assert np.linalg.norm(after_each_cohort - OPTIMUM, axis=1).mean() == pytest.approx(distance, abs=0.005)
