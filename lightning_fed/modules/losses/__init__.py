"""Losses for labels that are wrong, classes of unequal sizes, and domains that differ: docs/extras/losses.md."""

from lightning_fed.modules.losses.any_loss import BalancedAccuracyLoss, FBetaLoss
from lightning_fed.modules.losses.balanced_softmax import BalancedSoftmax, balanced_softmax
from lightning_fed.modules.losses.class_normalized import ClassNormalizedLoss
from lightning_fed.modules.losses.domain_alignment import DomainAlignment
from lightning_fed.modules.losses.label_robust import ALDRKL, LDRKL
from lightning_fed.modules.losses.mesa import MESA
from lightning_fed.modules.losses.saf import SAF
from lightning_fed.modules.losses.spectral_decoupling import SpectralDecoupling
from lightning_fed.modules.losses.spectral_regularization import SpectralRegularization
from lightning_fed.modules.losses.stable_max import StableMaxCrossEntropy

__all__ = [
    "ALDRKL",
    "LDRKL",
    "MESA",
    "SAF",
    "BalancedAccuracyLoss",
    "BalancedSoftmax",
    "ClassNormalizedLoss",
    "DomainAlignment",
    "FBetaLoss",
    "SpectralDecoupling",
    "SpectralRegularization",
    "StableMaxCrossEntropy",
    "balanced_softmax",
]
