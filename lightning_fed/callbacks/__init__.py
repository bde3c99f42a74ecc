"""Callbacks that monitor training or modify gradients before the optimizer step."""

from lightning_fed.callbacks.adaptive_batch_size import AdaptiveBatchSize
from lightning_fed.callbacks.federation.federation_monitor import FederationMonitor
from lightning_fed.callbacks.federation.round_progress_bar import RoundProgressBar
from lightning_fed.callbacks.generators.diffusion_monitor import DiffusionMonitor
from lightning_fed.callbacks.generators.generative_metrics import GenerativeMetrics
from lightning_fed.callbacks.generators.sample_grid import SampleGrid
from lightning_fed.callbacks.geometry.geometry_report import GeometryReport
from lightning_fed.callbacks.geometry.gradient_coherence import GradientCoherence
from lightning_fed.callbacks.geometry.gradient_weight_alignment import GradientWeightAlignment
from lightning_fed.callbacks.geometry.health_monitor import HealthMonitor
from lightning_fed.callbacks.geometry.hessian_spectrum import HessianSpectrum
from lightning_fed.callbacks.geometry.local_lipschitz import LocalLipschitz
from lightning_fed.callbacks.geometry.neural_collapse import NeuralCollapseMonitor
from lightning_fed.callbacks.geometry.sharpness_monitor import SharpnessMonitor
from lightning_fed.callbacks.gradients.grokfast import Grokfast
from lightning_fed.callbacks.gradients.median_gradient import MedianGradient
from lightning_fed.callbacks.gradients.orthogonal_gradient import OrthogonalGradient
from lightning_fed.callbacks.gradients.sharpness_aware import SharpnessAware
from lightning_fed.callbacks.schedule_free import ScheduleFree
from lightning_fed.callbacks.tables.table_monitor import TableMonitor
from lightning_fed.isolation.check import IsolationCheck

__all__ = [
    "AdaptiveBatchSize",
    "DiffusionMonitor",
    "FederationMonitor",
    "GenerativeMetrics",
    "GeometryReport",
    "GradientCoherence",
    "GradientWeightAlignment",
    "Grokfast",
    "HealthMonitor",
    "HessianSpectrum",
    "IsolationCheck",
    "LocalLipschitz",
    "MedianGradient",
    "NeuralCollapseMonitor",
    "OrthogonalGradient",
    "RoundProgressBar",
    "SampleGrid",
    "ScheduleFree",
    "SharpnessAware",
    "SharpnessMonitor",
    "TableMonitor",
]
