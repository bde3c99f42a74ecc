"""Bad settings of modules, of networks, and of the parts of diffusion modules."""

from __future__ import annotations

from typing import Any

import small_pipelines
import torch
from bad_input.bad_values import (
    CHOICE,
    COUNT,
    COUNT_FROM_TWO,
    COUNT_FROM_ZERO,
    FLAG,
    NOT_NEGATIVE,
    NUMBER,
    PART,
    PATH,
    POSITIVE,
    SHARE,
    SHARE_BELOW_ONE,
    Case,
    Catalogue,
    Fine,
    inf,
    nan,
    optional,
)
from small_denoisers import unet_config
from small_distillations import teacher
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from lightning_fed.modules import (
    ALDRKL,
    LDRKL,
    MESA,
    MLP,
    SAF,
    BalancedAccuracyLoss,
    BalancedSoftmax,
    Binarize,
    CharacterModel,
    ClassNormalizedLoss,
    ConsistencyTraining,
    ContinuousConsistencyTraining,
    DiffusionModule,
    DiffusionTraining,
    DomainAlignment,
    EquiangularHead,
    FBetaLoss,
    FDistill,
    ForwardGradient,
    GuidanceDistillation,
    ImageClassifier,
    LocalLearning,
    MeanFlow,
    ModularClassifier,
    SmallConvNet,
    SpectralDecoupling,
    SpectralRegularization,
    StableMaxCrossEntropy,
    TabularModel,
)
from lightning_fed.modules.diffusion import (
    SIM,
    VSD,
    ClassifierFreeGuidance,
    DensityRatio,
    DiscriminatorSettings,
    DoublingPairs,
    EasyPairs,
    EDMDenoiser,
    EDMWeighting,
    FeatureDiscriminator,
    FixedPairs,
    ForwardKL,
    GANSettings,
    GaussianStart,
    Jeffreys,
    JensenShannon,
    KarrasUniform,
    LatentDataset,
    LogNormal,
    NeymanChi2,
    OptimizerSettings,
    PearsonChi2,
    ProjectedGuidance,
    RatioSettings,
    ReverseKL,
    ScoreWeighting,
    SiD,
    SoftenedReverseKL,
    SquaredHellinger,
    UniformWeighting,
    UniInstruct,
)

BETAS = ((0.9,), (0.9, 1.0), (-0.1, 0.9), (0.9, nan), ("a", "b"), 3, None)
GROUP = ("other", 3, {"field": 1})
NAMED = ("other", "", 3, None, {"name": "other"}, {"field": 1})
BOUNDS = ((0.1,), (2.0, 3.0), (-0.1, 3.0), (0.1, nan), (0.1, inf), ("low", "high"), 3)
EMA = optional(SHARE_BELOW_ONE)
FROM_ZERO_TO_ONE = (-0.1, 1.5, *NUMBER)
LAYERS = ("mid_block", 3, None, ["nowhere"], [3])
SHAPE = ("wide", 3, (1, 8), (1, 8, 0), (1, 8, "8"))
SIGMAS = ("some", 3, None, (100.0,), (1.0, 2.0), (nan,), ("one",))
SOURCE = (3, ["network"], "/nowhere/network", "nowhere.ckpt")
LEVELS: dict[str, Any] = {
    "sigma_data": optional(POSITIVE),
    "sigma_min": optional(POSITIVE),
    "sigma_max": optional(POSITIVE),
}
GUIDANCE: dict[str, Any] = {
    "scale": NOT_NEGATIVE,
    "interval": ((0.5,), (2.0, 1.0), (-0.1, 3.0), (0.1, nan), ("low", "high"), 3),
    "no_class": optional(COUNT_FROM_ZERO),
    "no_text": optional(PATH),
}
# Each bad value builds this network anew.
ONE_BLOCK = unet_config(
    block_out_channels=[8], down_block_types=["DownBlock2D"], up_block_types=["UpBlock2D"], add_attention=False
)
TEACHER = teacher()


class Teacher(nn.Module):
    """Small, because it is copied for every try."""

    sample_shape = (1, 4, 4)

    def __init__(self) -> None:
        super().__init__()
        self.mid_block, self.out = nn.Conv2d(1, 8, 1), nn.Conv2d(8, 1, 1)

    def forward(self, x: Tensor, sigma: Tensor, class_labels: Tensor | None = None) -> Tensor:
        return self.out(self.mid_block(x))


WITHOUT_SETTINGS = (
    EDMWeighting,
    ForwardKL,
    Jeffreys,
    JensenShannon,
    NeymanChi2,
    PearsonChi2,
    ReverseKL,
    ScoreWeighting,
    SoftenedReverseKL,
    SquaredHellinger,
    UniformWeighting,
)
CATALOGUE: Catalogue = {
    **{kind: Case() for kind in WITHOUT_SETTINGS},
    TabularModel: Case(
        {
            "target": ("", 3, None),
            "task": CHOICE,
            "columns": ("age", {"age": "word"}, {"age": {"min": 1, "max": 0}}, {"sex": ["f", "f"]}),
            "ignore": ("age", 3),
            "class_weights": ("equal", 3, {"ill": 0}, {"ill": "9"}),
            "hidden_size": COUNT,
            "hidden_layers": COUNT_FROM_ZERO,
            "optimizer": CHOICE,
            "lr": NOT_NEGATIVE,
            "weight_decay": NOT_NEGATIVE,
        },
        lambda: {"target": "outcome"},
    ),
    ImageClassifier: Case(
        {
            "model": ("nowhere", 3, None),
            "num_classes": COUNT_FROM_TWO,
            "in_channels": COUNT,
            "image_size": optional(COUNT),
            "pretrained": FLAG,
            "optimizer": CHOICE,
            "lr": NOT_NEGATIVE,
            "momentum": NOT_NEGATIVE,
            "weight_decay": NOT_NEGATIVE,
            "lr_decay_per_epoch": SHARE,
            "label_smoothing": SHARE_BELOW_ONE,
            "loss": optional(PART),
        }
    ),
    LocalLearning: Case(
        {
            "blocks": ("0", 3, [3], ["nowhere", "0"], ["0"]),
            "auxiliary": CHOICE,
            "input_shape": SHAPE,
            "backward_each": FLAG,
            "depth": COUNT,
            "momentum_of_copy": SHARE_BELOW_ONE,
            "reconstruct": optional(CHOICE),
            "reconstruction_weight": POSITIVE,
            "classifier": Fine("they are ImageClassifier's"),
        },
        valid=lambda: {
            "model": nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Linear(8, 10)),
            "input_shape": (1, 8, 8),
        },
    ),
    ForwardGradient: Case({"directions": COUNT, "classifier": Fine("they are ImageClassifier's")}),
    Binarize: Case({"power": (0.5, *NUMBER), "clip": POSITIVE, "flat": POSITIVE, "scale": FLAG}),
    CharacterModel: Case(
        {"embedding_size": COUNT, "hidden_size": COUNT, "num_layers": COUNT, "lr": NOT_NEGATIVE},
    ),
    ModularClassifier: Case(
        {
            "p": COUNT_FROM_TWO,
            "embedding_size": COUNT,
            "hidden_size": COUNT,
            "lr": NOT_NEGATIVE,
            "weight_decay": NOT_NEGATIVE,
            "decoupled": FLAG,
            "network": CHOICE,
            "warmup_steps": COUNT_FROM_ZERO,
            "loss": CHOICE,
        }
    ),
    SmallConvNet: Case({"num_classes": COUNT, "in_channels": COUNT}),
    MLP: Case({"num_classes": COUNT, "in_channels": COUNT, "image_size": COUNT, "hidden_size": COUNT}),
    EquiangularHead: Case(
        {"num_features": COUNT, "num_classes": COUNT_FROM_TWO, "scale": POSITIVE, "seed": COUNT_FROM_ZERO},
        valid=lambda: {"num_features": 4, "num_classes": 3},
    ),
    StableMaxCrossEntropy: Case({"reduction": CHOICE, "dtype": CHOICE}),
    LDRKL: Case({"lamb": POSITIVE, "margin": NOT_NEGATIVE, "normalize": FLAG}),
    ALDRKL: Case({"lamb": POSITIVE, "margin": NOT_NEGATIVE, "alpha": (1.0, *POSITIVE)}),
    SpectralDecoupling: Case({"lamb": NOT_NEGATIVE, "loss": optional(PART)}),
    ClassNormalizedLoss: Case({name: Fine("there are none; Python names others") for name in ("args", "kwargs")}),
    SpectralRegularization: Case({"power": COUNT}),
    SAF: Case(
        {
            "num_samples": COUNT,
            "num_classes": COUNT_FROM_TWO,
            "lamb": NOT_NEGATIVE,
            "temperature": POSITIVE,
            "epochs_back": COUNT,
            "start_epoch": (2, *COUNT),
            "loss": optional(PART),
        },
        valid=lambda: {"num_samples": 9, "num_classes": 3},
    ),
    MESA: Case(
        {
            "network": PART,
            "lamb": NOT_NEGATIVE,
            "decay": SHARE_BELOW_ONE,
            "temperature": POSITIVE,
            "loss": optional(PART),
        },
        valid=lambda: {"network": nn.Linear(2, 2)},
    ),
    BalancedSoftmax: Case({"num_classes": COUNT_FROM_TWO}, valid=lambda: {"num_classes": 3}),
    FBetaLoss: Case({"beta": POSITIVE, "amplification": POSITIVE, "exact_gradient": FLAG}),
    BalancedAccuracyLoss: Case({"amplification": POSITIVE, "exact_gradient": FLAG}),
    DomainAlignment: Case({"num_domains": COUNT_FROM_TWO, "kind": CHOICE}, valid=lambda: {"num_domains": 2}),
    DiffusionModule: Case({"denoiser": PART, "ema_decay": EMA}, valid=lambda: {"denoiser": TEACHER, "ema_decay": None}),
    EDMDenoiser: Case(
        {
            "network": PART,
            "sigma_data": POSITIVE,
            "sigma_min": (80.0, *POSITIVE),
            "sigma_max": (0.002, *POSITIVE),
            "parametrisation": CHOICE,
            "boundary": FLAG,
        },
        valid=lambda: {"network": TEACHER.network},
    ),
    LatentDataset: Case(
        {"samples": PART, "autoencoder": PART},
        valid=lambda: {"samples": TensorDataset(), "autoencoder": small_pipelines.autoencoder()},
    ),
    DensityRatio: Case({"bounds": BOUNDS, "bins": COUNT_FROM_ZERO, "rate": SHARE_BELOW_ONE}),
    DiffusionTraining: Case(
        {
            "network": (*SOURCE, None, {"_class_name": "UNet"}),
            **LEVELS,
            "parametrisation": optional(CHOICE),
            "noise": optional(NAMED),
            "weighting": NAMED,
            "lr": NOT_NEGATIVE,
            "betas": BETAS,
            "warmup_steps": COUNT_FROM_ZERO,
            "ema_decay": EMA,
            "sampling_steps": COUNT,
            "sampler": CHOICE,
            "label_dropout": optional(SHARE_BELOW_ONE),
            "noisy_data": FLAG,
            "contrast": (0.05, *SHARE_BELOW_ONE),
            "augmented_dimensions": optional(COUNT),
            "guidance": GROUP,
        },
        valid=lambda: {"network": ONE_BLOCK},
    ),
    ConsistencyTraining: Case(
        {
            "network": (*SOURCE, {"_class_name": "UNet"}),
            "teacher": SOURCE,
            **LEVELS,
            "parametrisation": optional(CHOICE),
            "pairs": NAMED,
            "huber_c": optional(NOT_NEGATIVE),
            "total_steps": optional(COUNT),
            "lr": NOT_NEGATIVE,
            "betas": BETAS,
            "ema_decay": EMA,
            "sampling_sigmas": SIGMAS,
            "guidance": GROUP,
        },
        valid=lambda: {"network": ONE_BLOCK},
    ),
    ContinuousConsistencyTraining: Case(
        {
            "network": (*SOURCE, {"_class_name": "UNet"}),
            "teacher": SOURCE,
            **LEVELS,
            "parametrisation": ("flow", *CHOICE),
            "noise": optional(NAMED),
            "warmup_steps": COUNT_FROM_ZERO,
            "constant": POSITIVE,
            "lr": NOT_NEGATIVE,
            "betas": BETAS,
            "ema_decay": EMA,
            "sampling_sigmas": SIGMAS,
            "guidance": GROUP,
        },
        valid=lambda: {"network": ONE_BLOCK},
    ),
    GuidanceDistillation: Case(
        {
            "teacher": SOURCE,
            "guidance": GROUP,
            "network": (*SOURCE, {"_class_name": "UNet"}),
            **LEVELS,
            "parametrisation": optional(CHOICE),
            "sampling_steps": COUNT,
            "lr": NOT_NEGATIVE,
            "betas": BETAS,
            "ema_decay": EMA,
        },
        valid=lambda: {
            "teacher": DiffusionTraining({**ONE_BLOCK, "num_class_embeds": 4}, label_dropout=0.1),
            "guidance": {"name": "cfg", "scale": 2.0},
        },
    ),
    GaussianStart: Case(
        {"images": Fine("their shape is checked: test_sampling.py"), "sigma": POSITIVE},
        valid=lambda: {"images": torch.zeros(4, 1, 2, 2)},
    ),
    MeanFlow: Case(
        {
            "network": (*SOURCE, None, {"_class_name": "UNet"}),
            "noise": optional(NAMED),
            "earlier_noise": optional(NAMED),
            "flow_share": FROM_ZERO_TO_ONE,
            "power": FROM_ZERO_TO_ONE,
            "constant": POSITIVE,
            "label_dropout": SHARE_BELOW_ONE,
            "guidance_scale": NOT_NEGATIVE,
            "lr": NOT_NEGATIVE,
            "betas": BETAS,
            "ema_decay": EMA,
        },
        valid=lambda: {"network": ONE_BLOCK},
    ),
    FDistill: Case(
        {
            "teacher": (*SOURCE, None),
            "student": SOURCE,
            "fake_score": SOURCE,
            "discriminator": GROUP,
            **LEVELS,
            "student_sigma": LEVELS["sigma_max"],
            "parametrisation": optional(CHOICE),
            "divergence": NAMED,
            "objective": NAMED,
            "noise": NAMED,
            "fake_noise": optional(NAMED),
            "fake_weighting": NAMED,
            "guidance": GROUP,
            "ratio": GROUP,
            "gan": GROUP,
            "optimizers": GROUP,
            "student_every": (1, *COUNT),
            "sampling_steps": optional(COUNT),
            "sampling_sigmas": SIGMAS,
            "ema_decay": EMA,
            "match": optional(CHOICE),
        },
        valid=lambda: {"teacher": Teacher(), "student": Teacher(), "fake_score": Teacher()},
    ),
    RatioSettings: Case(
        {"bounds": BOUNDS, "bins": COUNT_FROM_ZERO, "rate": SHARE_BELOW_ONE, "warmup": COUNT_FROM_ZERO},
        make=lambda **settings: FDistill(Teacher(), Teacher(), Teacher(), ratio=settings),
    ),
    GANSettings: Case({"weight": NOT_NEGATIVE, "r1_weight": NOT_NEGATIVE, "r1_scale": NOT_NEGATIVE}),
    OptimizerSettings: Case(
        {
            "lr": POSITIVE,
            "fake_lr": optional(POSITIVE),
            "discriminator_lr": optional(POSITIVE),
            "betas": BETAS,
            "weight_decay": NOT_NEGATIVE,
            "accumulate": COUNT,
            "gradient_clip": optional(POSITIVE),
        }
    ),
    DiscriminatorSettings: Case(
        {"features": CHOICE, "layers": LAYERS, "shape": SHAPE},
        make=lambda **settings: FDistill(TEACHER, discriminator=settings),
    ),
    ClassifierFreeGuidance: Case(GUIDANCE, valid=lambda: {"scale": 2.0}),
    ProjectedGuidance: Case(
        {**GUIDANCE, "eta": NUMBER, "norm": optional(POSITIVE), "momentum": (1.0, -1.0, *NUMBER)},
        valid=lambda: {"scale": 2.0},
    ),
    FeatureDiscriminator: Case(
        {"denoiser": PART, "layers": LAYERS, "shape": SHAPE}, valid=lambda: {"denoiser": TEACHER}
    ),
    LogNormal: Case({"mean": NUMBER, "std": POSITIVE}),
    KarrasUniform: Case({"low": (1.5, *NOT_NEGATIVE), "high": (0.0, 1.5, *NOT_NEGATIVE), "steps": COUNT_FROM_TWO}),
    DoublingPairs: Case(
        {"smallest": (2000, *COUNT), "largest": (5, *COUNT), "mean": NUMBER, "std": POSITIVE},
    ),
    FixedPairs: Case({"levels": COUNT_FROM_TWO}),
    EasyPairs: Case({"q": COUNT_FROM_TWO, "stages": COUNT, "mean": NUMBER, "std": POSITIVE}),
    VSD: Case({"weight": CHOICE}),
    SIM: Case({"weight": CHOICE}),
    SiD: Case({"alpha": NUMBER, "weight": CHOICE}),
    UniInstruct: Case({"weight": CHOICE, "drop_fgm": FLAG, "detach_ratio": FLAG}),
}
