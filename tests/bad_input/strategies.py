"""Bad settings of strategies, of who takes part, of when clients are there, and of simulated time."""

from __future__ import annotations

from typing import Any

from bad_input.bad_values import (
    CHOICE,
    COUNT,
    COUNT_FROM_ZERO,
    FLAG,
    FUNCTION,
    NOT_NEGATIVE,
    NUMBER,
    PART,
    PATH,
    POSITIVE,
    SECONDS,
    SHARE,
    SHARE_BELOW_ONE,
    Case,
    Catalogue,
    Fine,
    inf,
    nan,
    optional,
)

from lightning_fed import (
    IDA,
    AlwaysOn,
    AsynchronousStrategy,
    AvailabilityTrace,
    BEERStrategy,
    CDProxSGTStrategy,
    ChocoStrategy,
    ClientCurriculum,
    CO2Strategy,
    Constant,
    DFedSAMStrategy,
    DiLoCoStrategy,
    DProxSGTStrategy,
    DSGTStrategy,
    EControlStrategy,
    FALDStrategy,
    FedAMDStrategy,
    FedASMUStrategy,
    FedAsyncStrategy,
    FedAU,
    FedAvgStrategy,
    FedBuffStrategy,
    FedCE,
    FedCMStrategy,
    FedCompassStrategy,
    FedDisco,
    FedDynStrategy,
    FedEControlStrategy,
    FederatedStrategy,
    FedExPStrategy,
    FedFixStrategy,
    FedGammaStrategy,
    FedHyperCLStrategy,
    FedHyperSLStrategy,
    FedHyperStrategy,
    FedInitStrategy,
    FedLAMAStrategy,
    FedLDStrategy,
    FedLExStrategy,
    FedMoSWAStrategy,
    FedNova,
    FedSMOOStrategy,
    FedSpeedStrategy,
    FedSWAStrategy,
    FedVARPStrategy,
    GossipStrategy,
    LogNormal,
    MembershipSchedule,
    MIFAStrategy,
    MoDeSTStrategy,
    MoFedSAMStrategy,
    OverlappedStrategy,
    PowerOfChoice,
    RandomChurn,
    ScaffoldMStrategy,
    ScaffoldStrategy,
    ServerStrategy,
    Uniform,
    UserLevelPrivacy,
    VirtualClock,
)
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.participation import FullParticipation, UniformSample
from lightning_fed.federation.steps.rules import Proximal, SharpnessAwareRule

FEDERATION = Fine("those of FederatedStrategy; Python names others")
SERVER = Fine("those of ServerStrategy; Python names others")
CLOCK = lambda: {"clock": VirtualClock()}  # noqa: E731
RATE = (-0.1, 1.5, *NUMBER)
SCHEDULE = ("5", 3, {0: [1]}, {1.5: [1]}, {1: 2}, {1: "12"}, {1: [-1]}, {1: ["a"]})
BACKEND = ("", "glue", "cpu:gloo,cuda:ncll", 3)
TOPOLOGY = ("rung", "", 3, None, "Ring()")
RHO = (-1.0, inf, nan, "small", True, None)
GAMMA = (0.0, -0.1, 1.5, *NUMBER)
GOSSIP = Fine("those of GossipStrategy and the bases; Python names others")
COMPRESSED = {
    "topology": TOPOLOGY,
    "compressor": ("topk", 3, 0.1),
    "gamma": GAMMA,
    "start": CHOICE,
    "gossip": GOSSIP,
}
TRACKING = {
    "topology": TOPOLOGY,
    "proximal": ("l1", 3),
    "local_steps": COUNT,
    "rounds_per_epoch": (*COUNT, "all"),
    "gossip": GOSSIP,
}


def cohort(size: Any = None, fraction: Any = None) -> UniformSample:
    """With one of the two, as it must be."""
    return UniformSample(2) if size is fraction is None else UniformSample(size, fraction)


OF_SERVERS: dict[str, Any] = {
    "cohort_size": optional(COUNT),
    "cohort_fraction": optional(SHARE),
    "participation": optional(PART),
    "weighting": optional(CHOICE),
    "server_optimizer": optional(FUNCTION),
    "server_scheduler": optional(FUNCTION),
    "max_update_norm": optional(POSITIVE),
    "privacy": optional(PART),
    "robust": optional(PART),
    "attack": optional(PART),
    "federation": FEDERATION,
}


CATALOGUE: Catalogue = {
    FederatedStrategy: Case(
        {
            "num_clients": optional(COUNT),
            "participation": optional(PART),
            "local_rule": optional(PART),
            "local_epochs": COUNT,
            "local_steps": optional(COUNT),
            "rounds_per_epoch": (*COUNT, "all"),
            "optimizer_state": optional(CHOICE),
            "schedule_by": CHOICE,
            "sample_privacy": optional(PART),
            "float_buffers": CHOICE,
            "evaluate": CHOICE,
            "ranks_per_client": COUNT,
            "clients_per_step": (*COUNT, "all"),
            "log_clients": FLAG,
            "save_client_models": FLAG,
            "cross_evaluate": FLAG,
            "compile_clients": FLAG,
            "secure_aggregation": FLAG,
            "per_client": (3, "a", [1], {"a": 2}),
            "on_missing_state": CHOICE,
            "shard_client": FLAG,
            "rows_device": CHOICE,
            "on_nonfinite": CHOICE,
            "seed": optional(COUNT_FROM_ZERO),
            "process_group_backend": BACKEND,
            "timeout": optional(SECONDS),
            "start_method": CHOICE,
            "on_peer_loss": CHOICE,
            "ping_timeout": SECONDS,
            "data": CHOICE,
            "min_sites": optional(COUNT),
            "start_timeout": optional(SECONDS),
            "clock": optional(PART),
            "own_parameters": ("", 3, [""], [3]),
            "accelerator": optional(PART),
            "parallel_devices": optional(PART),
            "cluster_environment": optional(PART),
            "checkpoint_io": optional(PART),
            "precision_plugin": optional(PART),
            "unknown": Fine("all are refused: test_slips.py"),
        },
        make=GossipStrategy,
    ),
    ServerStrategy: Case(OF_SERVERS, make=FedAvgStrategy),
    FedAvgStrategy: Case({"cohort_size": optional(COUNT), "mu": NOT_NEGATIVE, "server": SERVER}),
    DiLoCoStrategy: Case(
        {
            "local_steps": COUNT,
            "outer_lr": POSITIVE,
            "outer_momentum": SHARE_BELOW_ONE,
            "weighting": optional(CHOICE),
            "optimizer_state": optional(CHOICE),
            "server": SERVER,
        }
    ),
    FALDStrategy: Case({"correlation": (-0.1, 1.5, *NUMBER), "temperature": NOT_NEGATIVE, "server": SERVER}),
    FedExPStrategy: Case({"eps": POSITIVE, "server": SERVER}),
    FedHyperStrategy: Case(OF_SERVERS),
    FedHyperSLStrategy: Case(OF_SERVERS),
    FedHyperCLStrategy: Case(OF_SERVERS),
    FedLAMAStrategy: Case({"interval": COUNT, "weighting": CHOICE, "server": SERVER}),
    FedLDStrategy: Case(OF_SERVERS),
    FedLExStrategy: Case(OF_SERVERS),
    FedVARPStrategy: Case(OF_SERVERS),
    MIFAStrategy: Case(OF_SERVERS),
    FedNova: Case({"shares": CHOICE}),
    FedAU: Case({"cutoff": optional(COUNT)}),
    FedCE: Case({"combine": CHOICE}),
    FedDisco: Case({"a": NOT_NEGATIVE, "b": NOT_NEGATIVE, "target": CHOICE}),
    IDA: Case({"eps": POSITIVE}),
    AsynchronousStrategy: Case({"server": SERVER}, valid=CLOCK, make=FedFixStrategy),
    FedBuffStrategy: Case(
        {
            "buffer_size": COUNT,
            "staleness_exponent": NOT_NEGATIVE,
            "server_lr": POSITIVE,
            "unbiased": FLAG,
            "weighting": optional(CHOICE),
            "server": SERVER,
        },
        valid=CLOCK,
    ),
    FedAsyncStrategy: Case({"alpha": SHARE, "staleness_exponent": NOT_NEGATIVE, "server": SERVER}, valid=CLOCK),
    FedFixStrategy: Case({"interval": SECONDS, "server_lr": POSITIVE, "server": SERVER}, valid=CLOCK),
    FedASMUStrategy: Case(
        {
            "lam": NOT_NEGATIVE,
            "sigma": NOT_NEGATIVE,
            "iota": NOT_NEGATIVE,
            "gamma": NOT_NEGATIVE,
            "upsilon": NOT_NEGATIVE,
            "max_staleness": optional(COUNT_FROM_ZERO),
            "refreshes": FLAG,
            "server": SERVER,
        },
        valid=CLOCK,
    ),
    FedCompassStrategy: Case(
        {
            "min_steps": COUNT,
            "max_steps": COUNT,
            "staleness_exponent": NOT_NEGATIVE,
            "server_lr": POSITIVE,
            "server": SERVER,
        },
        valid=CLOCK,
    ),
    OverlappedStrategy: Case({"server": SERVER}),
    CO2Strategy: Case(
        {
            "momentum": SHARE_BELOW_ONE,
            "server_lr": POSITIVE,
            "gap": POSITIVE,
            "clip": optional(POSITIVE),
            "server": SERVER,
        }
    ),
    ScaffoldStrategy: Case({"server_lr": POSITIVE, "server": SERVER}),
    FedDynStrategy: Case({"alpha": POSITIVE, "server": SERVER}),
    FedSpeedStrategy: Case(
        {"rho": RHO, "share": SHARE, "alpha": POSITIVE, "local_rule": optional(PART), "server": SERVER}
    ),
    FedCMStrategy: Case({"beta": SHARE, "server": SERVER}),
    ScaffoldMStrategy: Case({"beta": SHARE, "server": SERVER}),
    FedInitStrategy: Case({"beta": NOT_NEGATIVE, "server": SERVER}),
    FedSWAStrategy: Case({"rho": RATE, "server_lr": POSITIVE, "server": SERVER}),
    FedMoSWAStrategy: Case({"gamma": SHARE, "fedswa": Fine("those of FedSWAStrategy; Python names others")}),
    FedGammaStrategy: Case({"rho": RHO, "server_lr": POSITIVE, "local_rule": optional(PART), "server": SERVER}),
    MoFedSAMStrategy: Case({"rho": RHO, "beta": SHARE, "local_rule": optional(PART), "server": SERVER}),
    FedAMDStrategy: Case({"anchors": (0.0, 1.0, -0.1, *NUMBER), "local_rule": optional(PART), "server": SERVER}),
    FedSMOOStrategy: Case({"rho": RHO, "alpha": POSITIVE, "local_rule": optional(PART), "server": SERVER}),
    UserLevelPrivacy: Case(
        {
            "clip": POSITIVE,
            "noise_multiplier": POSITIVE,
            "delta": (0.0, 1.0, -0.1, *NUMBER),
            "clipping": CHOICE,
            "secret_seed": optional(COUNT_FROM_ZERO),
            "sampling": CHOICE,
            "adaptive_clipping": optional(PART),
        },
        valid=lambda: {"clip": 1.0, "noise_multiplier": 1.0, "delta": 1e-5},
    ),
    GossipStrategy: Case(
        {
            "topology": TOPOLOGY,
            "gossip_steps": COUNT,
            "message_dtype": CHOICE,
            "max_update_norm": optional(POSITIVE),
            "robust": optional(PART),
            "attack": optional(PART),
            "federation": FEDERATION,
        }
    ),
    ChocoStrategy: Case(COMPRESSED),
    DSGTStrategy: Case(TRACKING),
    DProxSGTStrategy: Case(TRACKING),
    CDProxSGTStrategy: Case(TRACKING),
    BEERStrategy: Case(TRACKING),
    DFedSAMStrategy: Case(
        {
            "topology": TOPOLOGY,
            "rho": RHO,
            "gossip_steps": COUNT,
            "local_rule": optional(PART),
            "federation": FEDERATION,
        }
    ),
    EControlStrategy: Case(
        {
            "compressor": ("topk", 3, 0.1),
            "rounds_per_epoch": (*COUNT, "all"),
            "settings": Fine("those of FedEControlStrategy and FederatedStrategy; Python names others"),
        }
    ),
    FedEControlStrategy: Case(
        {
            "compressor": ("topk", 3, 0.1),
            "error_feedback": CHOICE,
            "eta": (-0.1, 1.5, *optional(NUMBER)),
            "h0": CHOICE,
            "federation": SERVER,
        }
    ),
    MoDeSTStrategy: Case(
        {
            "sample_size": COUNT,
            "num_aggregators": COUNT,
            "success_fraction": SHARE,
            "success_rounding": CHOICE,
            "aggregation_timeout": optional(SECONDS),
            "min_models": COUNT,
            "ping_timeout": SECONDS,
            "activity_window": optional(COUNT),
            "restart_timeout": SECONDS,
            "availability": optional(PART),
            "robust": optional(PART),
            "attack": optional(PART),
            "federation": FEDERATION,
        }
    ),
    Layout: Case(
        {
            "num_clients": COUNT,
            "num_ranks": COUNT,
            "ranks_per_client": COUNT,
            "site_ranks": Fine("the strategy counts them"),
        },
        valid=lambda: {"num_clients": 4},
    ),
    FullParticipation: Case(),
    UniformSample: Case({"size": optional(COUNT), "fraction": optional(SHARE)}, make=cohort),
    PowerOfChoice: Case({"size": COUNT, "candidates": COUNT}, valid=lambda: {"size": 2, "candidates": 3}),
    ClientCurriculum: Case(
        {"size": COUNT, "rounds": COUNT, "start": SHARE, "first": CHOICE}, valid=lambda: {"size": 2, "rounds": 3}
    ),
    Proximal: Case(
        {"mu": NOT_NEGATIVE, "anchor": Fine("strategies give it, not users")},
        valid=lambda: {"mu": 1.0, "anchor": float},
    ),
    SharpnessAwareRule: Case(
        {
            "rho": RHO,
            "p": (1.0, 0.5, nan, "two", True, None),
            "adaptive": Fine("the callback gives it, not users"),
            "eta": NOT_NEGATIVE,
            "moves": Fine("the callback gives it, not users"),
            "falls_back": Fine("the callback gives it, not users"),
            "share": SHARE,
        }
    ),
    AlwaysOn: Case(),
    RandomChurn: Case(
        {"crash_rate": RATE, "return_rate": RATE, "leave_fraction": RATE, "unit": CHOICE},
        valid=lambda: {"crash_rate": 0.1, "return_rate": 0.5},
    ),
    AvailabilityTrace: Case({"path": PATH, "unit": CHOICE}, valid=lambda: {"path": "trace.csv"}),
    MembershipSchedule: Case({"joins": SCHEDULE, "leaves": SCHEDULE, "crashes": SCHEDULE}),
    Constant: Case({"value": (-1.0, nan, "much", True, None)}, valid=lambda: {"value": 1.0}),
    Uniform: Case({"low": NOT_NEGATIVE, "high": NOT_NEGATIVE}, valid=lambda: {"low": 0.1, "high": 0.2}),
    LogNormal: Case({"median": POSITIVE, "sigma": NOT_NEGATIVE}, valid=lambda: {"median": 1.0, "sigma": 0.5}),
    VirtualClock: Case(
        {
            "seconds_per_step": optional(NOT_NEGATIVE),
            "latency": optional(NOT_NEGATIVE),
            "bandwidth": (0.0, -1.0, nan, "much", True),
            "devices_csv": optional(PATH),
            "latency_csv": optional(PATH),
            "latency_matrix_ms": optional(PATH),
        }
    ),
}
