"""Bad settings of callbacks."""

from __future__ import annotations

from bad_input.bad_values import (
    CHOICE,
    COUNT,
    COUNT_FROM_TWO,
    COUNT_FROM_ZERO,
    FLAG,
    FUNCTION,
    NAME,
    NOT_NEGATIVE,
    NUMBER,
    PAIR,
    PART,
    PATH,
    POSITIVE,
    SHARE,
    Case,
    Catalogue,
    inf,
    nan,
    optional,
)

from lightning_fed.callbacks import (
    AdaptiveBatchSize,
    DiffusionMonitor,
    FederationMonitor,
    GenerativeMetrics,
    GeometryReport,
    GradientCoherence,
    GradientWeightAlignment,
    Grokfast,
    HealthMonitor,
    HessianSpectrum,
    IsolationCheck,
    LocalLipschitz,
    MedianGradient,
    NeuralCollapseMonitor,
    OrthogonalGradient,
    RoundProgressBar,
    SampleGrid,
    ScheduleFree,
    SharpnessAware,
    SharpnessMonitor,
    TableMonitor,
)

DIRECTORY = optional(PATH)
NAMES = ("fc", 3)  # a text is a sequence of its letters
CATALOGUE: Catalogue = {
    AdaptiveBatchSize: Case(
        {
            "max_batch_size": COUNT,
            "eta": POSITIVE,
            "num_samples": COUNT_FROM_TWO,
            "every_n_epochs": COUNT,
            "data": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        },
        valid=lambda: {"max_batch_size": 64},
    ),
    DiffusionMonitor: Case({"bins": COUNT, "prefix": NAME, "directory": DIRECTORY, "plots": FLAG}),
    TableMonitor: Case(),
    FederationMonitor: Case({"directory": DIRECTORY, "every_n_rounds": COUNT, "plots": FLAG}),
    GenerativeMetrics: Case(
        {
            "every_n_epochs": COUNT,
            "num": COUNT,
            "steps": optional(COUNT),
            "seed": COUNT_FROM_ZERO,
            "data": CHOICE,
            "max_batches": optional(COUNT),
            "batch_size": COUNT,
            "measures": ("mmd", 3, (), ("fid",), ("mmd", 3)),
            "extractor": CHOICE,
            "classifier": optional(PART),
            "scales": ((-1.0,), 2.0, ("1",)),
            "prefix": NAME,
            "directory": DIRECTORY,
            "plots": FLAG,
        }
    ),
    GeometryReport: Case({"directory": DIRECTORY}),
    GradientCoherence: Case(
        {
            "num_samples": COUNT_FROM_TWO,
            "every_n_epochs": COUNT,
            "data": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
    GradientWeightAlignment: Case(
        {
            "head": optional(NAME),
            "every_n_epochs": COUNT,
            "num_batches": COUNT,
            "batch_size": optional(COUNT),
            "data": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
    Grokfast: Case(
        {
            "filter": CHOICE,
            "alpha": (-0.1, 1.0, *NUMBER),
            "lamb": NOT_NEGATIVE,
            "window": COUNT,
            "warmup": optional(COUNT_FROM_ZERO),
            "stop_step": optional(COUNT_FROM_ZERO),
            "stop_monitor": optional(NAME),
            "stop_threshold": NUMBER,
        }
    ),
    HealthMonitor: Case(
        {
            "head": optional(NAME),
            "every_n_epochs": COUNT,
            "num_batches": COUNT,
            "batch_size": optional(COUNT),
            "data": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
    HessianSpectrum: Case(
        {
            "top": (40, *COUNT),
            "steps": (10, *COUNT),
            "probes": COUNT_FROM_TWO,
            "blocks": ("layers", 3, ["fc", 3], [""]),
            "every_n_epochs": COUNT,
            "num_batches": COUNT,
            "batch_size": optional(COUNT),
            "data": CHOICE,
            "mode": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
    IsolationCheck: Case({"num_clients": COUNT, "tolerance": NOT_NEGATIVE, "timeout": POSITIVE}),
    LocalLipschitz: Case(
        {
            "epsilon": POSITIVE,
            "points": COUNT,
            "network": optional(NAME),
            "every_n_epochs": COUNT,
            "num_batches": COUNT,
            "batch_size": optional(COUNT),
            "data": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
    MedianGradient: Case({"tau": POSITIVE}, valid=lambda: {"tau": 0.1}),
    NeuralCollapseMonitor: Case(
        {
            "head": optional(NAME),
            "layer": optional(NAME),
            "layers": (*NAMES, ["fc", 3], [""]),
            "every_n_epochs": COUNT,
            "data": CHOICE,
            "max_batches": optional(COUNT),
            "batch_size": optional(COUNT),
            "nearest_centre": FLAG,
            "labels": (False, *FLAG),
            "split_batch": optional(FUNCTION),
            "pool": optional(FUNCTION),
            "decays": optional(PAIR),
            "prefix": NAME,
            "directory": DIRECTORY,
            "plots": FLAG,
        }
    ),
    OrthogonalGradient: Case({"rescale": FLAG}),
    RoundProgressBar: Case({"refresh_rate": COUNT_FROM_ZERO, "process_position": COUNT_FROM_ZERO, "leave": FLAG}),
    SampleGrid: Case(
        {
            "every_n_epochs": COUNT,
            "num": optional(COUNT),
            "steps": optional(COUNT),
            "seed": COUNT_FROM_ZERO,
            "class_labels": ("cat", 3, [], [-1], [1.5], ["cat"]),
            "prefix": NAME,
            "directory": DIRECTORY,
        }
    ),
    ScheduleFree: Case(),
    SharpnessAware: Case(
        {
            "rho": (-1.0, *NUMBER),
            "adaptive": FLAG,
            "eta": NOT_NEGATIVE,
            "p": (1.0, 0.5, nan, "two", True, None),
            "share": SHARE,
            "every_n_steps": COUNT,
            "reuse": NOT_NEGATIVE,
            "m_sharpness": FLAG,
            "parameters": ("some", 3, None, ["fc.*", 3]),
            "rho_schedule": optional(FUNCTION),
        }
    ),
    SharpnessMonitor: Case(
        {
            "every_n_epochs": COUNT,
            "num_batches": COUNT,
            "batch_size": optional(COUNT),
            "data": CHOICE,
            "rho": (0, -1.0, nan, inf, "small", True, None),
            "iterations": COUNT,
            "tolerance": (0.0, 1.0, -0.1, *NUMBER),
            "trace_samples": COUNT_FROM_TWO,
            "mode": CHOICE,
            "loss": optional(FUNCTION),
            "prefix": NAME,
        }
    ),
}
