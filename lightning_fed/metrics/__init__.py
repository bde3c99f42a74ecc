"""Metrics built on torchmetrics, for use with any strategy."""

from lightning_fed.metrics.class_moments import ClassMoments, Moments
from lightning_fed.metrics.fairness import FairnessDecomposition
from lightning_fed.metrics.group_accuracy import GroupAccuracy
from lightning_fed.metrics.image_features import DigitsFeatures, InceptionFeatures, PixelFeatures, TimmFeatures
from lightning_fed.metrics.kernel_distance import KernelDistance
from lightning_fed.metrics.maximum_mean_discrepancy import MaximumMeanDiscrepancy
from lightning_fed.metrics.memorization import Memorization
from lightning_fed.metrics.mode_coverage import ModeCoverage, NearestMode
from lightning_fed.metrics.neural_collapse import (
    NearestCentreAgreement,
    NeuralCollapse,
    collapse_measures,
    orthogonal_frame_norms,
)
from lightning_fed.metrics.precision_recall import PrecisionRecall
from lightning_fed.metrics.sliced_wasserstein import SlicedWasserstein
from lightning_fed.metrics.uniformity import WassersteinUniformity
from lightning_fed.metrics.vendi_score import VendiScore

__all__ = [
    "ClassMoments",
    "DigitsFeatures",
    "FairnessDecomposition",
    "GroupAccuracy",
    "InceptionFeatures",
    "KernelDistance",
    "MaximumMeanDiscrepancy",
    "Memorization",
    "ModeCoverage",
    "Moments",
    "NearestCentreAgreement",
    "NearestMode",
    "NeuralCollapse",
    "PixelFeatures",
    "PrecisionRecall",
    "SlicedWasserstein",
    "TimmFeatures",
    "VendiScore",
    "WassersteinUniformity",
    "collapse_measures",
    "orthogonal_frame_norms",
]
