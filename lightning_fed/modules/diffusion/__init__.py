"""Diffusion models and their distillation into one-step generators, on any image network of diffusers."""

from lightning_fed.compat.api import diffusion as _deprecated
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.gaussian_start import GaussianStart
from lightning_fed.modules.diffusion.denoisers.guidance import (
    ClassifierFreeGuidance,
    Guidance,
    ProjectedGuidance,
)
from lightning_fed.modules.diffusion.denoisers.noise import (
    EDMWeighting,
    KarrasUniform,
    LogNormal,
    NoiseDistribution,
    ScoreWeighting,
    UniformWeighting,
    Weighting,
)
from lightning_fed.modules.diffusion.denoisers.rarity import rarity
from lightning_fed.modules.diffusion.denoisers.restoration import restore
from lightning_fed.modules.diffusion.diffusion_module import DiffusionModule
from lightning_fed.modules.diffusion.diffusion_training import DiffusionTraining
from lightning_fed.modules.diffusion.distillation.density_ratio import DensityRatio
from lightning_fed.modules.diffusion.distillation.discriminator import FeatureDiscriminator
from lightning_fed.modules.diffusion.distillation.distillation_settings import (
    DiscriminatorSettings,
    GANSettings,
    OptimizerSettings,
    RatioSettings,
)
from lightning_fed.modules.diffusion.distillation.divergences import (
    Divergence,
    ForwardKL,
    Jeffreys,
    JensenShannon,
    NeymanChi2,
    PearsonChi2,
    ReverseKL,
    SoftenedReverseKL,
    SquaredHellinger,
)
from lightning_fed.modules.diffusion.distillation.f_distill import FDistill
from lightning_fed.modules.diffusion.distillation.objectives import SIM, VSD, Objective, SiD, UniInstruct
from lightning_fed.modules.diffusion.generators.consistency_training import ConsistencyTraining
from lightning_fed.modules.diffusion.generators.continuous_consistency import ContinuousConsistencyTraining
from lightning_fed.modules.diffusion.generators.guidance_distillation import GuidanceDistillation
from lightning_fed.modules.diffusion.generators.mean_flow import MeanFlow
from lightning_fed.modules.diffusion.generators.noise_pairs import DoublingPairs, EasyPairs, FixedPairs, NoisePairs
from lightning_fed.modules.diffusion.latents import LatentDataset, decode_latents, encode_images
from lightning_fed.modules.diffusion.pretrained import load_denoiser

__all__ = [
    "SIM",
    "VSD",
    "ClassifierFreeGuidance",
    "ConsistencyTraining",
    "ContinuousConsistencyTraining",
    "DensityRatio",
    "DiffusionModule",
    "DiffusionTraining",
    "DiscriminatorSettings",
    "Divergence",
    "DoublingPairs",
    "EDMDenoiser",
    "EDMWeighting",
    "EasyPairs",
    "FDistill",
    "FeatureDiscriminator",
    "FixedPairs",
    "ForwardKL",
    "GANSettings",
    "GaussianStart",
    "Guidance",
    "GuidanceDistillation",
    "Jeffreys",
    "JensenShannon",
    "KarrasUniform",
    "LatentDataset",
    "LogNormal",
    "MeanFlow",
    "NeymanChi2",
    "NoiseDistribution",
    "NoisePairs",
    "Objective",
    "OptimizerSettings",
    "PearsonChi2",
    "ProjectedGuidance",
    "RatioSettings",
    "ReverseKL",
    "ScoreWeighting",
    "SiD",
    "SoftenedReverseKL",
    "SquaredHellinger",
    "UniInstruct",
    "UniformWeighting",
    "Weighting",
    "decode_latents",
    "encode_images",
    "load_denoiser",
    "rarity",
    "restore",
]

_deprecated.install()
