"""Bad settings of topologies, partitioners, compressors, proximal operators, optimizers of a server, radii, judges."""

from __future__ import annotations

from typing import Any

import torch
from bad_input.bad_values import (
    CHOICE,
    COUNT,
    COUNT_FROM_ZERO,
    FLAG,
    NAME,
    NOT_NEGATIVE,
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

from lightning_fed import FedAdagrad, FedAdam, FedYogi
from lightning_fed.compression import Identity, LowRank, Quantize, RandK, ScaledSign, TopK
from lightning_fed.data import DigitsDataModule
from lightning_fed.merging import Judge
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import IID, ByAttribute, ByColumn, ClassesPerClient, Dirichlet, QuantitySkew, Shards
from lightning_fed.proximal import L1Norm
from lightning_fed.sharpness import RhoSteps
from lightning_fed.topology import (
    Complete,
    ErdosRenyi,
    Exponential,
    GraphFile,
    OnePeerExponential,
    RandomRegular,
    Ring,
    Star,
    Torus,
)

ADAPTIVE: dict[str, Any] = {
    "params": Fine("torch checks them"),
    "lr": NOT_NEGATIVE,
    "beta1": SHARE_BELOW_ONE,
    "tau": POSITIVE,
    "v0": optional(NOT_NEGATIVE),
}


def of_a_server() -> dict[str, Any]:
    return {"params": [torch.nn.Parameter(torch.zeros(1))], "lr": 0.1}


CATALOGUE: Catalogue = {
    FedAdam: Case({**ADAPTIVE, "beta2": SHARE_BELOW_ONE}, valid=of_a_server),
    FedYogi: Case({**ADAPTIVE, "beta2": SHARE_BELOW_ONE}, valid=of_a_server),
    FedAdagrad: Case(ADAPTIVE, valid=of_a_server),
    Ring: Case({"mixing": CHOICE}),
    Star: Case({"mixing": CHOICE}),
    Torus: Case({"rows": optional(COUNT), "mixing": CHOICE}),
    Exponential: Case(),
    OnePeerExponential: Case(),
    Complete: Case(),
    RandomRegular: Case({"degree": COUNT, "seed": COUNT_FROM_ZERO, "mixing": CHOICE}, valid=lambda: {"degree": 3}),
    ErdosRenyi: Case(
        {"probability": SHARE, "seed": COUNT_FROM_ZERO, "mixing": CHOICE}, valid=lambda: {"probability": 0.5}
    ),
    GraphFile: Case({"path": PATH, "mixing": CHOICE, "format": CHOICE}, valid=lambda: {"path": "graph.edgelist"}),
    IID: Case(),
    Dirichlet: Case({"alpha": POSITIVE, "min_samples": COUNT_FROM_ZERO, "balanced": FLAG, "capped": FLAG}),
    ClassesPerClient: Case({"classes": (*COUNT, [], [0, 1], [[0], []], [[0, 0]], [[0.5]], [["cat"]], {"a": [0]})}),
    Shards: Case({"shards_per_client": COUNT}),
    QuantitySkew: Case({"alpha": POSITIVE, "min_samples": COUNT_FROM_ZERO}),
    ByAttribute: Case(
        {"attribute": (3, None), "column": ("", -1, 1.5, True), "order": CHOICE},
        valid=lambda: {"attribute": "writers.npy"},
    ),
    ByColumn: Case({"column": NAME, "order": CHOICE}, valid=lambda: {"column": "writer"}),
    Identity: Case(),
    TopK: Case({"ratio": SHARE, "scope": CHOICE}, valid=lambda: {"ratio": 0.1}),
    RandK: Case({"ratio": SHARE, "scope": CHOICE, "unbiased": FLAG}, valid=lambda: {"ratio": 0.1}),
    Quantize: Case(
        {"bits": (9, *COUNT), "scope": CHOICE, "bucket_size": optional(COUNT), "unbiased": FLAG},
    ),
    ScaledSign: Case({"scope": CHOICE}),
    LowRank: Case({"rank": COUNT}),
    L1Norm: Case({"weight": NOT_NEGATIVE}, valid=lambda: {"weight": 0.1}),
    RhoSteps: Case(
        {
            "values": ("small", 3, None, [0.1, -1.0], [0.1, nan], [0.1, inf], [0.1, "small"]),
            "milestones": ("late", 3, None, [-1], [1.5], ["late"], [True]),
        },
        valid=lambda: {"values": [0.1, 0.5], "milestones": [10]},
    ),
    Judge: Case(
        {"module": PART, "data": PART, "metric": NAME, "mode": CHOICE},
        valid=lambda: {"module": ImageClassifier("mlp"), "data": DigitsDataModule()},
    ),
}
