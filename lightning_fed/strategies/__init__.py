"""What a user passes to the Trainer."""

import sys
from collections import UserDict
from functools import partial
from typing import TYPE_CHECKING, Any

from torch.optim import SGD

from lightning_fed._lazy import export_lazily
from lightning_fed._lightning import StrategyRegistry
from lightning_fed.federation.plan.virtual_clock import LogNormal, VirtualClock
from lightning_fed.strategies.counted_names import accept_counted_names
from lightning_fed.strategies.server.optimizers import FedAdagrad, FedAdam, FedYogi
from lightning_fed.strategies.weights.fednova import FedNova

if TYPE_CHECKING:
    from lightning_fed.federation.strategy import FederatedStrategy as FederatedStrategy
    from lightning_fed.strategies.adapters.fedex_lora import FedExLoRAStrategy as FedExLoRAStrategy
    from lightning_fed.strategies.adapters.fedit import FedITStrategy as FedITStrategy
    from lightning_fed.strategies.adapters.fedit import FFALoRAStrategy as FFALoRAStrategy
    from lightning_fed.strategies.adapters.fedpeft import FedPEFTStrategy as FedPEFTStrategy
    from lightning_fed.strategies.adapters.fedsa_lora import FedSALoRAStrategy as FedSALoRAStrategy
    from lightning_fed.strategies.adapters.ferret import FerretStrategy as FerretStrategy
    from lightning_fed.strategies.adapters.flexlora import FlexLoRAStrategy as FlexLoRAStrategy
    from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy as AsynchronousStrategy
    from lightning_fed.strategies.asynchronous.fedasmu import FedASMUStrategy as FedASMUStrategy
    from lightning_fed.strategies.asynchronous.fedasync import FedAsyncStrategy as FedAsyncStrategy
    from lightning_fed.strategies.asynchronous.fedbuff import FedBuffStrategy as FedBuffStrategy
    from lightning_fed.strategies.asynchronous.fedcompass import FedCompassStrategy as FedCompassStrategy
    from lightning_fed.strategies.asynchronous.fedfix import FedFixStrategy as FedFixStrategy
    from lightning_fed.strategies.asynchronous.overlapped import CO2Strategy as CO2Strategy
    from lightning_fed.strategies.asynchronous.overlapped import OverlappedStrategy as OverlappedStrategy
    from lightning_fed.strategies.clusters.fedem import FedEMStrategy as FedEMStrategy
    from lightning_fed.strategies.clusters.fedgmm import FedGMMStrategy as FedGMMStrategy
    from lightning_fed.strategies.clusters.fedrc import FedRCStrategy as FedRCStrategy
    from lightning_fed.strategies.clusters.ifca import IFCAStrategy as IFCAStrategy
    from lightning_fed.strategies.collapse.ccvr import CCVRStrategy as CCVRStrategy
    from lightning_fed.strategies.collapse.fedetf import FedETFStrategy as FedETFStrategy
    from lightning_fed.strategies.collapse.fedloge import FedLoGeStrategy as FedLoGeStrategy
    from lightning_fed.strategies.collapse.ggeur import GGEURStrategy as GGEURStrategy
    from lightning_fed.strategies.compressed.econtrol import EControlStrategy as EControlStrategy
    from lightning_fed.strategies.compressed.fed_econtrol import FedEControlStrategy as FedEControlStrategy
    from lightning_fed.strategies.distillation.fedftg import FedFTGStrategy as FedFTGStrategy
    from lightning_fed.strategies.distillation.fedgen import FedGenStrategy as FedGenStrategy
    from lightning_fed.strategies.distillation.fedproto import FedProtoStrategy as FedProtoStrategy
    from lightning_fed.strategies.distillation.fedsa import FedSAStrategy as FedSAStrategy
    from lightning_fed.strategies.drift.fedamd import FedAMDStrategy as FedAMDStrategy
    from lightning_fed.strategies.drift.fedcm import FedCMStrategy as FedCMStrategy
    from lightning_fed.strategies.drift.feddyn import FedDynStrategy as FedDynStrategy
    from lightning_fed.strategies.drift.fedgamma import FedGammaStrategy as FedGammaStrategy
    from lightning_fed.strategies.drift.fedinit import FedInitStrategy as FedInitStrategy
    from lightning_fed.strategies.drift.fedmoswa import FedMoSWAStrategy as FedMoSWAStrategy
    from lightning_fed.strategies.drift.fedsmoo import FedSMOOStrategy as FedSMOOStrategy
    from lightning_fed.strategies.drift.fedspeed import FedSpeedStrategy as FedSpeedStrategy
    from lightning_fed.strategies.drift.fedswa import FedSWAStrategy as FedSWAStrategy
    from lightning_fed.strategies.drift.mofedsam import MoFedSAMStrategy as MoFedSAMStrategy
    from lightning_fed.strategies.drift.scaffold import ScaffoldStrategy as ScaffoldStrategy
    from lightning_fed.strategies.drift.scaffold_m import ScaffoldMStrategy as ScaffoldMStrategy
    from lightning_fed.strategies.gossip.adpsgd import ADPSGDStrategy as ADPSGDStrategy
    from lightning_fed.strategies.gossip.beer import BEERStrategy as BEERStrategy
    from lightning_fed.strategies.gossip.cdproxsgt import CDProxSGTStrategy as CDProxSGTStrategy
    from lightning_fed.strategies.gossip.choco import ChocoStrategy as ChocoStrategy
    from lightning_fed.strategies.gossip.dadao import DADAOStrategy as DADAOStrategy
    from lightning_fed.strategies.gossip.dfedsam import DFedSAMStrategy as DFedSAMStrategy
    from lightning_fed.strategies.gossip.dimat import DIMATStrategy as DIMATStrategy
    from lightning_fed.strategies.gossip.dproxsgt import DProxSGTStrategy as DProxSGTStrategy
    from lightning_fed.strategies.gossip.dsgt import DSGTStrategy as DSGTStrategy
    from lightning_fed.strategies.gossip.gossip import GossipStrategy as GossipStrategy
    from lightning_fed.strategies.gossip.independent import IndependentGossipStrategy as IndependentGossipStrategy
    from lightning_fed.strategies.gossip.network_lasso import NetworkLassoStrategy as NetworkLassoStrategy
    from lightning_fed.strategies.gossip.pairwise import PairwiseGossipStrategy as PairwiseGossipStrategy
    from lightning_fed.strategies.gossip.variance_corrected import (
        VarianceCorrectedStrategy as VarianceCorrectedStrategy,
    )
    from lightning_fed.strategies.layers.fedlama import FedLAMAStrategy as FedLAMAStrategy
    from lightning_fed.strategies.layers.fedld import FedLDStrategy as FedLDStrategy
    from lightning_fed.strategies.layers.fedlex import FedLExStrategy as FedLExStrategy
    from lightning_fed.strategies.modest.modest import MoDeSTStrategy as MoDeSTStrategy
    from lightning_fed.strategies.personalized.ditto import DittoStrategy as DittoStrategy
    from lightning_fed.strategies.personalized.fedins import FedInsStrategy as FedInsStrategy
    from lightning_fed.strategies.personalized.fedper import FedPerStrategy as FedPerStrategy
    from lightning_fed.strategies.personalized.fedrep import FedRepStrategy as FedRepStrategy
    from lightning_fed.strategies.personalized.finetuning import FineTunedFedAvgStrategy as FineTunedFedAvgStrategy
    from lightning_fed.strategies.personalized.finetuning import LocalTrainingStrategy as LocalTrainingStrategy
    from lightning_fed.strategies.personalized.hyperfl import HyperFLStrategy as HyperFLStrategy
    from lightning_fed.strategies.personalized.instance_setup import load_fedins as load_fedins
    from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy as PersonalizedStrategy
    from lightning_fed.strategies.personalized.pfedgate import PFedGateStrategy as PFedGateStrategy
    from lightning_fed.strategies.personalized.pfedme import PFedMeStrategy as PFedMeStrategy
    from lightning_fed.strategies.server.diff2 import DIFF2Strategy as DIFF2Strategy
    from lightning_fed.strategies.server.diloco import DiLoCoStrategy as DiLoCoStrategy
    from lightning_fed.strategies.server.fald import FALDStrategy as FALDStrategy
    from lightning_fed.strategies.server.fedavg import FedAvgStrategy as FedAvgStrategy
    from lightning_fed.strategies.server.fedexp import FedExPStrategy as FedExPStrategy
    from lightning_fed.strategies.server.fedhyper import FedHyperStrategy as FedHyperStrategy
    from lightning_fed.strategies.server.fedhyper_clients import FedHyperCLStrategy as FedHyperCLStrategy
    from lightning_fed.strategies.server.fedhyper_clients import FedHyperSLStrategy as FedHyperSLStrategy
    from lightning_fed.strategies.server.fedvarp import FedVARPStrategy as FedVARPStrategy
    from lightning_fed.strategies.server.fedvarp import MIFAStrategy as MIFAStrategy
    from lightning_fed.strategies.server.server import ServerStrategy as ServerStrategy
    from lightning_fed.strategies.submodels.fedp3 import FedP3Strategy as FedP3Strategy
    from lightning_fed.strategies.submodels.heterofl import HeteroFLStrategy as HeteroFLStrategy
    from lightning_fed.strategies.submodels.inco import InCoStrategy as InCoStrategy
    from lightning_fed.strategies.submodels.reduction import DynamicReductionStrategy as DynamicReductionStrategy

export_lazily(__name__)

# Published methods that are options of a strategy.
PRESETS: dict[str, tuple[str, dict[str, Any]]] = {
    "fedprox": ("FedAvgStrategy", {"mu": 0.1}),
    "fedavgm": ("FedAvgStrategy", {"server_optimizer": partial(SGD, lr=1.0, momentum=0.9)}),
    "fedadam": ("FedAvgStrategy", {"server_optimizer": partial(FedAdam, lr=0.01)}),
    "fedyogi": ("FedAvgStrategy", {"server_optimizer": partial(FedYogi, lr=0.01)}),
    "fedadagrad": ("FedAvgStrategy", {"server_optimizer": partial(FedAdagrad, lr=0.01)}),
    "fednova": ("FedAvgStrategy", {"weighting": FedNova()}),
    "dfedavg": ("GossipStrategy", {}),
    "dfedsam-mgs": ("DFedSAMStrategy", {"gossip_steps": 4}),
}


class _LazyEntry(UserDict[str, Any]):
    """An entry of Lightning's registry that holds the name of its class until it is read."""

    def __getitem__(self, key: str) -> Any:
        entry = self.data
        if isinstance(entry["strategy"], str):
            entry["strategy"] = getattr(sys.modules[__name__], entry["strategy"])
        if entry["description"] is None:
            entry["description"] = (entry["strategy"].__doc__ or entry["strategy_name"]).strip().splitlines()[0]
        return entry[key]


def register_names() -> list[str]:
    """Let ``Trainer(strategy="dfedsam")`` and its like work; returns the names, except those that were taken."""
    clock = VirtualClock(LogNormal(median=0.1, sigma=0.5))
    aliases: tuple[tuple[str, str, dict[str, Any]], ...] = (
        ("fedavg", "FedAvgStrategy", {}),
        ("diloco", "DiLoCoStrategy", {}),
        ("fa-ld", "FALDStrategy", {}),
        ("fedexp", "FedExPStrategy", {}),
        ("fedhyper", "FedHyperStrategy", {}),
        ("fedhyper-cl", "FedHyperCLStrategy", {}),
        ("fedhyper-sl", "FedHyperSLStrategy", {}),
        ("fedlama", "FedLAMAStrategy", {}),
        ("fedld", "FedLDStrategy", {}),
        ("fedlex", "FedLExStrategy", {}),
        ("fedvarp", "FedVARPStrategy", {}),
        ("mifa", "MIFAStrategy", {}),
        ("scaffold", "ScaffoldStrategy", {}),
        ("feddyn", "FedDynStrategy", {}),
        ("fedspeed", "FedSpeedStrategy", {}),
        ("fedcm", "FedCMStrategy", {}),
        ("fedamd", "FedAMDStrategy", {}),
        ("fedgamma", "FedGammaStrategy", {}),
        ("fedinit", "FedInitStrategy", {}),
        ("fedmoswa", "FedMoSWAStrategy", {}),
        ("fedsmoo", "FedSMOOStrategy", {}),
        ("fedswa", "FedSWAStrategy", {}),
        ("mofedsam", "MoFedSAMStrategy", {}),
        ("scaffold-m", "ScaffoldMStrategy", {}),
        ("gossip", "GossipStrategy", {}),
        ("dpsgd", "GossipStrategy", {"local_steps": 1, "rounds_per_epoch": "pass"}),
        ("dfedsam", "DFedSAMStrategy", {}),
        ("choco", "ChocoStrategy", {}),
        ("dsgt", "DSGTStrategy", {}),
        ("dproxsgt", "DProxSGTStrategy", {}),
        ("cdproxsgt", "CDProxSGTStrategy", {}),
        ("beer", "BEERStrategy", {}),
        ("modest", "MoDeSTStrategy", {}),
        ("fedbuff", "FedBuffStrategy", {"clock": clock}),
        ("fedasync", "FedAsyncStrategy", {"clock": clock}),
        ("fedfix", "FedFixStrategy", {"clock": clock}),
        ("fedasmu", "FedASMUStrategy", {"clock": clock}),
        ("fedcompass", "FedCompassStrategy", {"clock": clock}),
        ("co2", "CO2Strategy", {}),
        ("econtrol", "EControlStrategy", {}),
        ("fedecontrol", "FedEControlStrategy", {}),
        ("local", "LocalTrainingStrategy", {}),
        ("fedavg-ft", "FineTunedFedAvgStrategy", {}),
        ("fedper", "FedPerStrategy", {}),
        ("fedrep", "FedRepStrategy", {}),
        ("ditto", "DittoStrategy", {}),
        ("fedproto", "FedProtoStrategy", {}),
        ("fedpeft", "FedPEFTStrategy", {}),
        ("fedit", "FedITStrategy", {}),
        ("ffa-lora", "FFALoRAStrategy", {}),
        ("fedex-lora", "FedExLoRAStrategy", {}),
        ("flexlora", "FlexLoRAStrategy", {}),
        ("fedsa-lora", "FedSALoRAStrategy", {}),
        ("ferret", "FerretStrategy", {}),
        ("pfedme", "PFedMeStrategy", {}),
        ("hyperfl", "HyperFLStrategy", {}),
        ("pfedgate", "PFedGateStrategy", {}),
        ("fedins", "FedInsStrategy", {}),
        ("fedetf", "FedETFStrategy", {}),
        ("ccvr", "CCVRStrategy", {}),
        ("ggeur", "GGEURStrategy", {}),
        ("fedloge", "FedLoGeStrategy", {}),
        ("fedsa", "FedSAStrategy", {}),
        ("fedgen", "FedGenStrategy", {}),
        ("fedftg", "FedFTGStrategy", {}),
        ("ifca", "IFCAStrategy", {}),
        ("fedem", "FedEMStrategy", {}),
        ("fedrc", "FedRCStrategy", {}),
        ("fedgmm", "FedGMMStrategy", {}),
        ("heterofl", "HeteroFLStrategy", {}),
        ("dynamic-reduction", "DynamicReductionStrategy", {}),
        ("fedp3", "FedP3Strategy", {}),
        ("inco", "InCoStrategy", {}),
        ("pairwise-gossip", "PairwiseGossipStrategy", {}),
        ("single-merge", "PairwiseGossipStrategy", {"rate": 0.2, "final_merge": True}),
        ("variance-corrected", "VarianceCorrectedStrategy", {}),
        ("ad-psgd", "ADPSGDStrategy", {}),
        ("dadao", "DADAOStrategy", {}),
        ("dimat", "DIMATStrategy", {}),
        ("network-lasso", "NetworkLassoStrategy", {}),
        ("diff2", "DIFF2Strategy", {}),
        *((name, *preset) for name, preset in PRESETS.items()),
    )
    free = [alias for alias in aliases if alias[0] not in StrategyRegistry]
    for name, strategy, settings in free:
        StrategyRegistry[name] = _LazyEntry(
            description=None, init_params={**settings}, strategy=strategy, strategy_name=name
        )
    return [name for name, _, _ in free]


SHORT_NAMES = register_names()
accept_counted_names()
