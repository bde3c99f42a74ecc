"""Federated and decentralized training for PyTorch Lightning: pass one strategy to the Trainer."""

from typing import TYPE_CHECKING

from lightning_fed import _interrupts, strategies  # noqa: F401  `_interrupts` before the slow imports
from lightning_fed._lazy import export_lazily
from lightning_fed._lightning import mismatch as _lightning_mismatch
from lightning_fed.compat.api import federation as _deprecated
from lightning_fed.compat.api import strategy_registry as _strategy_registry

if TYPE_CHECKING:
    from lightning_fed._version import __version__ as __version__
    from lightning_fed.aggregation.centered_clipping import CenteredClipping as CenteredClipping
    from lightning_fed.aggregation.pre_aggregation import Bucketing as Bucketing
    from lightning_fed.aggregation.pre_aggregation import NearestNeighborMixing as NearestNeighborMixing
    from lightning_fed.aggregation.robust import CoordinateMedian as CoordinateMedian
    from lightning_fed.aggregation.robust import GeometricMedian as GeometricMedian
    from lightning_fed.aggregation.robust import Krum as Krum
    from lightning_fed.aggregation.robust import NearestNeighborAverage as NearestNeighborAverage
    from lightning_fed.aggregation.robust import TrimmedMean as TrimmedMean
    from lightning_fed.attacks import ALittleIsEnough as ALittleIsEnough
    from lightning_fed.attacks import FallOfEmpires as FallOfEmpires
    from lightning_fed.attacks import GaussianNoise as GaussianNoise
    from lightning_fed.attacks import NotANumber as NotANumber
    from lightning_fed.attacks import SignFlip as SignFlip
    from lightning_fed.attacks import Silent as Silent
    from lightning_fed.federation.checkpoints.client_models import client_models as client_models
    from lightning_fed.federation.checkpoints.client_models import export_client as export_client
    from lightning_fed.federation.checkpoints.manifest import newest_complete_checkpoint as newest_complete_checkpoint
    from lightning_fed.federation.plan.availability import AlwaysOn as AlwaysOn
    from lightning_fed.federation.plan.availability import AvailabilityTrace as AvailabilityTrace
    from lightning_fed.federation.plan.availability import MembershipSchedule as MembershipSchedule
    from lightning_fed.federation.plan.availability import RandomChurn as RandomChurn
    from lightning_fed.federation.plan.phases import Phase as Phase
    from lightning_fed.federation.plan.virtual_clock import Constant as Constant
    from lightning_fed.federation.plan.virtual_clock import LogNormal as LogNormal
    from lightning_fed.federation.plan.virtual_clock import Uniform as Uniform
    from lightning_fed.federation.plan.virtual_clock import VirtualClock as VirtualClock
    from lightning_fed.privacy import AdaptiveClipping as AdaptiveClipping
    from lightning_fed.privacy import SampleLevelPrivacy as SampleLevelPrivacy
    from lightning_fed.privacy import UserLevelPrivacy as UserLevelPrivacy
    from lightning_fed.strategies import *  # noqa: F403
    from lightning_fed.strategies.cohorts.client_curriculum import ClientCurriculum as ClientCurriculum
    from lightning_fed.strategies.cohorts.power_of_choice import PowerOfChoice as PowerOfChoice
    from lightning_fed.strategies.cohorts.sample_curriculum import SampleCurriculum as SampleCurriculum
    from lightning_fed.strategies.cohorts.stragglers import Stragglers as Stragglers
    from lightning_fed.strategies.server.optimizers import FedAdagrad as FedAdagrad
    from lightning_fed.strategies.server.optimizers import FedAdam as FedAdam
    from lightning_fed.strategies.server.optimizers import FedYogi as FedYogi
    from lightning_fed.strategies.weights.fedau import FedAU as FedAU
    from lightning_fed.strategies.weights.fedce import FedCE as FedCE
    from lightning_fed.strategies.weights.feddisco import FedDisco as FedDisco
    from lightning_fed.strategies.weights.fednova import FedNova as FedNova
    from lightning_fed.strategies.weights.ida import IDA as IDA

export_lazily(__name__, star=strategies)
_deprecated.install()
_strategy_registry.install()
_lightning_mismatch.install()
