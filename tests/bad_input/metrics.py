"""Bad settings of metrics."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import torch
from bad_input.bad_values import (
    COUNT,
    COUNT_FROM_TWO,
    COUNT_FROM_ZERO,
    FLAG,
    PAIR,
    POSITIVE,
    SHARE,
    Case,
    Catalogue,
    Fine,
    inf,
    nan,
    optional,
)
from torch import nn

from lightning_fed.metrics import (
    ClassMoments,
    DigitsFeatures,
    FairnessDecomposition,
    GroupAccuracy,
    InceptionFeatures,
    KernelDistance,
    MaximumMeanDiscrepancy,
    Memorization,
    ModeCoverage,
    NearestCentreAgreement,
    NearestMode,
    NeuralCollapse,
    PixelFeatures,
    PrecisionRecall,
    SlicedWasserstein,
    TimmFeatures,
    VendiScore,
    WassersteinUniformity,
)


def inception_without_download(**settings: Any) -> InceptionFeatures:
    with patch("torch_fidelity.feature_extractor_inceptionv3.FeatureExtractorInceptionV3"):
        return InceptionFeatures(**settings)


SETTINGS = Fine("those of torchmetrics, which names others")
CATALOGUE: Catalogue = {
    ClassMoments: Case(
        {"num_classes": COUNT_FROM_TWO, "num_features": COUNT, "settings": SETTINGS},
        valid=lambda: {"num_classes": 3, "num_features": 2},
    ),
    NeuralCollapse: Case(
        {"num_classes": COUNT_FROM_TWO, "num_features": COUNT, "decays": optional(PAIR), "settings": SETTINGS},
        valid=lambda: {"num_classes": 3, "num_features": 2},
    ),
    NearestCentreAgreement: Case(
        {"means": ("zero", 3, None), "classes": ("all", 3), "settings": SETTINGS},
        valid=lambda: {"means": torch.zeros(3, 2)},
    ),
    WassersteinUniformity: Case({"num_features": COUNT, "settings": SETTINGS}, valid=lambda: {"num_features": 2}),
    PixelFeatures: Case({"num_features": COUNT}, valid=lambda: {"num_features": 4}),
    DigitsFeatures: Case(),
    InceptionFeatures: Case({"weights": ("nowhere.pth", 3, "")}, make=inception_without_download),
    TimmFeatures: Case(
        {"name": ("resnet8", 3, None, ""), "pretrained": FLAG}, valid=lambda: {"name": "resnet10t", "pretrained": False}
    ),
    GroupAccuracy: Case({"num_groups": COUNT_FROM_TWO, "settings": SETTINGS}, valid=lambda: {"num_groups": 2}),
    FairnessDecomposition: Case(
        {
            "num_groups": COUNT_FROM_TWO,
            "num_predictions": COUNT_FROM_TWO,
            "num_clients": COUNT,
            "settings": SETTINGS,
        },
        valid=lambda: {"num_groups": 2, "num_predictions": 3, "num_clients": 4},
    ),
    MaximumMeanDiscrepancy: Case(
        {
            "bandwidths": ("wide", 3, (), (0.0,), (1.0, -1.0), (nan,), (inf,), ("wide",)),
            "reset_real": FLAG,
            "settings": SETTINGS,
        }
    ),
    KernelDistance: Case({"reset_real": FLAG, "settings": SETTINGS}),
    VendiScore: Case({"reset_real": FLAG, "settings": SETTINGS}),
    Memorization: Case({"reset_real": FLAG, "settings": SETTINGS}),
    ModeCoverage: Case(
        {
            "assign": ("nearest", 3, None),
            "num_modes": COUNT,
            "least": SHARE,
            "reset_real": FLAG,
            "settings": SETTINGS,
        },
        valid=lambda: {"assign": nn.Identity(), "num_modes": 3},
    ),
    NearestMode: Case(
        {"means": ("zero", 3, None), "std": POSITIVE, "within": POSITIVE},
        valid=lambda: {"means": torch.zeros(3, 2), "std": 1.0},
    ),
    PrecisionRecall: Case({"k": COUNT, "reset_real": FLAG, "settings": SETTINGS}),
    SlicedWasserstein: Case(
        {
            "projections": COUNT,
            "p": (3, *COUNT),
            "seed": COUNT_FROM_ZERO,
            "reset_real": FLAG,
            "settings": SETTINGS,
        }
    ),
}
