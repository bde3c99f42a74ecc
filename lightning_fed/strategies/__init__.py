"""What a user passes to the Trainer."""

from functools import partial
from typing import Any

from torch.optim import SGD

from lightning_fed._lightning import StrategyRegistry
from lightning_fed.federation.plan.virtual_clock import LogNormal, VirtualClock
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.strategies.adapters.fedex_lora import FedExLoRAStrategy
from lightning_fed.strategies.adapters.fedit import FedITStrategy, FFALoRAStrategy
from lightning_fed.strategies.adapters.fedpeft import FedPEFTStrategy
from lightning_fed.strategies.adapters.fedsa_lora import FedSALoRAStrategy
from lightning_fed.strategies.adapters.ferret import FerretStrategy
from lightning_fed.strategies.adapters.flexlora import FlexLoRAStrategy
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy
from lightning_fed.strategies.asynchronous.fedasmu import FedASMUStrategy
from lightning_fed.strategies.asynchronous.fedasync import FedAsyncStrategy
from lightning_fed.strategies.asynchronous.fedbuff import FedBuffStrategy
from lightning_fed.strategies.asynchronous.fedcompass import FedCompassStrategy
from lightning_fed.strategies.asynchronous.fedfix import FedFixStrategy
from lightning_fed.strategies.asynchronous.overlapped import CO2Strategy, OverlappedStrategy
from lightning_fed.strategies.clusters.fedem import FedEMStrategy
from lightning_fed.strategies.clusters.fedgmm import FedGMMStrategy
from lightning_fed.strategies.clusters.fedrc import FedRCStrategy
from lightning_fed.strategies.clusters.ifca import IFCAStrategy
from lightning_fed.strategies.collapse.ccvr import CCVRStrategy
from lightning_fed.strategies.collapse.fedetf import FedETFStrategy
from lightning_fed.strategies.collapse.fedloge import FedLoGeStrategy
from lightning_fed.strategies.collapse.ggeur import GGEURStrategy
from lightning_fed.strategies.compressed.econtrol import EControlStrategy
from lightning_fed.strategies.compressed.fed_econtrol import FedEControlStrategy
from lightning_fed.strategies.counted_names import accept_counted_names
from lightning_fed.strategies.distillation.fedftg import FedFTGStrategy
from lightning_fed.strategies.distillation.fedgen import FedGenStrategy
from lightning_fed.strategies.distillation.fedproto import FedProtoStrategy
from lightning_fed.strategies.distillation.fedsa import FedSAStrategy
from lightning_fed.strategies.drift.fedamd import FedAMDStrategy
from lightning_fed.strategies.drift.fedcm import FedCMStrategy
from lightning_fed.strategies.drift.feddyn import FedDynStrategy
from lightning_fed.strategies.drift.fedgamma import FedGammaStrategy
from lightning_fed.strategies.drift.fedinit import FedInitStrategy
from lightning_fed.strategies.drift.fedmoswa import FedMoSWAStrategy
from lightning_fed.strategies.drift.fedsmoo import FedSMOOStrategy
from lightning_fed.strategies.drift.fedspeed import FedSpeedStrategy
from lightning_fed.strategies.drift.fedswa import FedSWAStrategy
from lightning_fed.strategies.drift.mofedsam import MoFedSAMStrategy
from lightning_fed.strategies.drift.scaffold import ScaffoldStrategy
from lightning_fed.strategies.drift.scaffold_m import ScaffoldMStrategy
from lightning_fed.strategies.gossip.adpsgd import ADPSGDStrategy
from lightning_fed.strategies.gossip.beer import BEERStrategy
from lightning_fed.strategies.gossip.cdproxsgt import CDProxSGTStrategy
from lightning_fed.strategies.gossip.choco import ChocoStrategy
from lightning_fed.strategies.gossip.dadao import DADAOStrategy
from lightning_fed.strategies.gossip.dfedsam import DFedSAMStrategy
from lightning_fed.strategies.gossip.dimat import DIMATStrategy
from lightning_fed.strategies.gossip.dproxsgt import DProxSGTStrategy
from lightning_fed.strategies.gossip.dsgt import DSGTStrategy
from lightning_fed.strategies.gossip.gossip import GossipStrategy
from lightning_fed.strategies.gossip.independent import IndependentGossipStrategy
from lightning_fed.strategies.gossip.network_lasso import NetworkLassoStrategy
from lightning_fed.strategies.gossip.pairwise import PairwiseGossipStrategy
from lightning_fed.strategies.gossip.variance_corrected import VarianceCorrectedStrategy
from lightning_fed.strategies.layers.fedlama import FedLAMAStrategy
from lightning_fed.strategies.layers.fedld import FedLDStrategy
from lightning_fed.strategies.layers.fedlex import FedLExStrategy
from lightning_fed.strategies.modest.modest import MoDeSTStrategy
from lightning_fed.strategies.personalized.ditto import DittoStrategy
from lightning_fed.strategies.personalized.fedins import FedInsStrategy
from lightning_fed.strategies.personalized.fedper import FedPerStrategy
from lightning_fed.strategies.personalized.fedrep import FedRepStrategy
from lightning_fed.strategies.personalized.finetuning import FineTunedFedAvgStrategy, LocalTrainingStrategy
from lightning_fed.strategies.personalized.hyperfl import HyperFLStrategy
from lightning_fed.strategies.personalized.instance_setup import load_fedins
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy
from lightning_fed.strategies.personalized.pfedgate import PFedGateStrategy
from lightning_fed.strategies.personalized.pfedme import PFedMeStrategy
from lightning_fed.strategies.server.diff2 import DIFF2Strategy
from lightning_fed.strategies.server.diloco import DiLoCoStrategy
from lightning_fed.strategies.server.fald import FALDStrategy
from lightning_fed.strategies.server.fedavg import FedAvgStrategy
from lightning_fed.strategies.server.fedexp import FedExPStrategy
from lightning_fed.strategies.server.fedhyper import FedHyperStrategy
from lightning_fed.strategies.server.fedhyper_clients import FedHyperCLStrategy, FedHyperSLStrategy
from lightning_fed.strategies.server.fedvarp import FedVARPStrategy, MIFAStrategy
from lightning_fed.strategies.server.optimizers import FedAdagrad, FedAdam, FedYogi
from lightning_fed.strategies.server.server import ServerStrategy
from lightning_fed.strategies.submodels.fedp3 import FedP3Strategy
from lightning_fed.strategies.submodels.heterofl import HeteroFLStrategy
from lightning_fed.strategies.submodels.inco import InCoStrategy
from lightning_fed.strategies.submodels.reduction import DynamicReductionStrategy
from lightning_fed.strategies.weights.fednova import FedNova

__all__ = [
    "ADPSGDStrategy",
    "AsynchronousStrategy",
    "BEERStrategy",
    "CCVRStrategy",
    "CDProxSGTStrategy",
    "CO2Strategy",
    "ChocoStrategy",
    "DADAOStrategy",
    "DFedSAMStrategy",
    "DIFF2Strategy",
    "DIMATStrategy",
    "DProxSGTStrategy",
    "DSGTStrategy",
    "DiLoCoStrategy",
    "DittoStrategy",
    "DynamicReductionStrategy",
    "EControlStrategy",
    "FALDStrategy",
    "FFALoRAStrategy",
    "FedAMDStrategy",
    "FedASMUStrategy",
    "FedAsyncStrategy",
    "FedAvgStrategy",
    "FedBuffStrategy",
    "FedCMStrategy",
    "FedCompassStrategy",
    "FedDynStrategy",
    "FedEControlStrategy",
    "FedEMStrategy",
    "FedETFStrategy",
    "FedExLoRAStrategy",
    "FedExPStrategy",
    "FedFTGStrategy",
    "FedFixStrategy",
    "FedGMMStrategy",
    "FedGammaStrategy",
    "FedGenStrategy",
    "FedHyperCLStrategy",
    "FedHyperSLStrategy",
    "FedHyperStrategy",
    "FedITStrategy",
    "FedInitStrategy",
    "FedInsStrategy",
    "FedLAMAStrategy",
    "FedLDStrategy",
    "FedLExStrategy",
    "FedLoGeStrategy",
    "FedMoSWAStrategy",
    "FedP3Strategy",
    "FedPEFTStrategy",
    "FedPerStrategy",
    "FedProtoStrategy",
    "FedRCStrategy",
    "FedRepStrategy",
    "FedSALoRAStrategy",
    "FedSAStrategy",
    "FedSMOOStrategy",
    "FedSWAStrategy",
    "FedSpeedStrategy",
    "FedVARPStrategy",
    "FederatedStrategy",
    "FerretStrategy",
    "FineTunedFedAvgStrategy",
    "FlexLoRAStrategy",
    "GGEURStrategy",
    "GossipStrategy",
    "HeteroFLStrategy",
    "HyperFLStrategy",
    "IFCAStrategy",
    "InCoStrategy",
    "IndependentGossipStrategy",
    "LocalTrainingStrategy",
    "MIFAStrategy",
    "MoDeSTStrategy",
    "MoFedSAMStrategy",
    "NetworkLassoStrategy",
    "OverlappedStrategy",
    "PFedGateStrategy",
    "PFedMeStrategy",
    "PairwiseGossipStrategy",
    "PersonalizedStrategy",
    "ScaffoldMStrategy",
    "ScaffoldStrategy",
    "ServerStrategy",
    "VarianceCorrectedStrategy",
    "load_fedins",
]

# Published methods that are options of a strategy.
PRESETS: dict[str, tuple[type[FederatedStrategy], dict[str, Any]]] = {
    "fedprox": (FedAvgStrategy, {"mu": 0.1}),
    "fedavgm": (FedAvgStrategy, {"server_optimizer": partial(SGD, lr=1.0, momentum=0.9)}),
    "fedadam": (FedAvgStrategy, {"server_optimizer": partial(FedAdam, lr=0.01)}),
    "fedyogi": (FedAvgStrategy, {"server_optimizer": partial(FedYogi, lr=0.01)}),
    "fedadagrad": (FedAvgStrategy, {"server_optimizer": partial(FedAdagrad, lr=0.01)}),
    "fednova": (FedAvgStrategy, {"weighting": FedNova()}),
    "dfedavg": (GossipStrategy, {}),
    "dfedsam-mgs": (DFedSAMStrategy, {"gossip_steps": 4}),
}


def register_names() -> list[str]:
    """Let ``Trainer(strategy="dfedsam")`` and its like work; returns the names, except those that were taken."""
    clock = VirtualClock(LogNormal(median=0.1, sigma=0.5))
    aliases: tuple[tuple[str, type[FederatedStrategy], dict[str, Any]], ...] = (
        ("fedavg", FedAvgStrategy, {}),
        ("diloco", DiLoCoStrategy, {}),
        ("fa-ld", FALDStrategy, {}),
        ("fedexp", FedExPStrategy, {}),
        ("fedhyper", FedHyperStrategy, {}),
        ("fedhyper-cl", FedHyperCLStrategy, {}),
        ("fedhyper-sl", FedHyperSLStrategy, {}),
        ("fedlama", FedLAMAStrategy, {}),
        ("fedld", FedLDStrategy, {}),
        ("fedlex", FedLExStrategy, {}),
        ("fedvarp", FedVARPStrategy, {}),
        ("mifa", MIFAStrategy, {}),
        ("scaffold", ScaffoldStrategy, {}),
        ("feddyn", FedDynStrategy, {}),
        ("fedspeed", FedSpeedStrategy, {}),
        ("fedcm", FedCMStrategy, {}),
        ("fedamd", FedAMDStrategy, {}),
        ("fedgamma", FedGammaStrategy, {}),
        ("fedinit", FedInitStrategy, {}),
        ("fedmoswa", FedMoSWAStrategy, {}),
        ("fedsmoo", FedSMOOStrategy, {}),
        ("fedswa", FedSWAStrategy, {}),
        ("mofedsam", MoFedSAMStrategy, {}),
        ("scaffold-m", ScaffoldMStrategy, {}),
        ("gossip", GossipStrategy, {}),
        ("dpsgd", GossipStrategy, {"local_steps": 1, "rounds_per_epoch": "pass"}),
        ("dfedsam", DFedSAMStrategy, {}),
        ("choco", ChocoStrategy, {}),
        ("dsgt", DSGTStrategy, {}),
        ("dproxsgt", DProxSGTStrategy, {}),
        ("cdproxsgt", CDProxSGTStrategy, {}),
        ("beer", BEERStrategy, {}),
        ("modest", MoDeSTStrategy, {}),
        ("fedbuff", FedBuffStrategy, {"clock": clock}),
        ("fedasync", FedAsyncStrategy, {"clock": clock}),
        ("fedfix", FedFixStrategy, {"clock": clock}),
        ("fedasmu", FedASMUStrategy, {"clock": clock}),
        ("fedcompass", FedCompassStrategy, {"clock": clock}),
        ("co2", CO2Strategy, {}),
        ("econtrol", EControlStrategy, {}),
        ("fedecontrol", FedEControlStrategy, {}),
        ("local", LocalTrainingStrategy, {}),
        ("fedavg-ft", FineTunedFedAvgStrategy, {}),
        ("fedper", FedPerStrategy, {}),
        ("fedrep", FedRepStrategy, {}),
        ("ditto", DittoStrategy, {}),
        ("fedproto", FedProtoStrategy, {}),
        ("fedpeft", FedPEFTStrategy, {}),
        ("fedit", FedITStrategy, {}),
        ("ffa-lora", FFALoRAStrategy, {}),
        ("fedex-lora", FedExLoRAStrategy, {}),
        ("flexlora", FlexLoRAStrategy, {}),
        ("fedsa-lora", FedSALoRAStrategy, {}),
        ("ferret", FerretStrategy, {}),
        ("pfedme", PFedMeStrategy, {}),
        ("hyperfl", HyperFLStrategy, {}),
        ("pfedgate", PFedGateStrategy, {}),
        ("fedins", FedInsStrategy, {}),
        ("fedetf", FedETFStrategy, {}),
        ("ccvr", CCVRStrategy, {}),
        ("ggeur", GGEURStrategy, {}),
        ("fedloge", FedLoGeStrategy, {}),
        ("fedsa", FedSAStrategy, {}),
        ("fedgen", FedGenStrategy, {}),
        ("fedftg", FedFTGStrategy, {}),
        ("ifca", IFCAStrategy, {}),
        ("fedem", FedEMStrategy, {}),
        ("fedrc", FedRCStrategy, {}),
        ("fedgmm", FedGMMStrategy, {}),
        ("heterofl", HeteroFLStrategy, {}),
        ("dynamic-reduction", DynamicReductionStrategy, {}),
        ("fedp3", FedP3Strategy, {}),
        ("inco", InCoStrategy, {}),
        ("pairwise-gossip", PairwiseGossipStrategy, {}),
        ("single-merge", PairwiseGossipStrategy, {"rate": 0.2, "final_merge": True}),
        ("variance-corrected", VarianceCorrectedStrategy, {}),
        ("ad-psgd", ADPSGDStrategy, {}),
        ("dadao", DADAOStrategy, {}),
        ("dimat", DIMATStrategy, {}),
        ("network-lasso", NetworkLassoStrategy, {}),
        ("diff2", DIFF2Strategy, {}),
        *((name, *preset) for name, preset in PRESETS.items()),
    )
    free = [alias for alias in aliases if alias[0] not in StrategyRegistry]
    for name, strategy, settings in free:
        summary = (strategy.__doc__ or name).strip().splitlines()[0]
        StrategyRegistry.register(name, strategy, description=summary, **settings)
    return [name for name, _, _ in free]


SHORT_NAMES = register_names()
accept_counted_names()
