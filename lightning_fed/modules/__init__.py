"""LightningModules that run under any strategy, federated or not."""

from lightning_fed.modules.binarize import Binarize
from lightning_fed.modules.character_model import CharacterModel
from lightning_fed.modules.diffusion import (
    ConsistencyTraining,
    ContinuousConsistencyTraining,
    DiffusionModule,
    DiffusionTraining,
    FDistill,
    GuidanceDistillation,
    MeanFlow,
)
from lightning_fed.modules.equiangular_head import EquiangularHead
from lightning_fed.modules.image_classifier import ImageClassifier
from lightning_fed.modules.local_learning import ForwardGradient, LocalLearning
from lightning_fed.modules.lora_classifier import LoraClassifier
from lightning_fed.modules.losses import (
    ALDRKL,
    LDRKL,
    MESA,
    SAF,
    BalancedAccuracyLoss,
    BalancedSoftmax,
    ClassNormalizedLoss,
    DomainAlignment,
    FBetaLoss,
    SpectralDecoupling,
    SpectralRegularization,
    StableMaxCrossEntropy,
    balanced_softmax,
)
from lightning_fed.modules.modular_classifier import ModularClassifier
from lightning_fed.modules.networks import MLP, SmallConvNet
from lightning_fed.modules.tabular_model import TabularModel

__all__ = [
    "ALDRKL",
    "LDRKL",
    "MESA",
    "MLP",
    "SAF",
    "BalancedAccuracyLoss",
    "BalancedSoftmax",
    "Binarize",
    "CharacterModel",
    "ClassNormalizedLoss",
    "ConsistencyTraining",
    "ContinuousConsistencyTraining",
    "DiffusionModule",
    "DiffusionTraining",
    "DomainAlignment",
    "EquiangularHead",
    "FBetaLoss",
    "FDistill",
    "ForwardGradient",
    "GuidanceDistillation",
    "ImageClassifier",
    "LocalLearning",
    "LoraClassifier",
    "MeanFlow",
    "ModularClassifier",
    "SmallConvNet",
    "SpectralDecoupling",
    "SpectralRegularization",
    "StableMaxCrossEntropy",
    "TabularModel",
    "balanced_softmax",
]
