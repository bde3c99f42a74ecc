"""Bad settings of data modules."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from bad_input.bad_values import (
    CHOICE,
    COUNT,
    COUNT_FROM_TWO,
    COUNT_FROM_ZERO,
    FLAG,
    FUNCTION,
    NUMBER,
    PART,
    PATH,
    POSITIVE,
    SHARE_BELOW_ONE,
    Case,
    Catalogue,
    Fine,
    optional,
)
from federations import samples

from lightning_fed.data import (
    ClientDataModule,
    ClientLoaders,
    DigitsDataModule,
    FederatedDataset,
    GaussianMixtureDataModule,
    ImageFolderDataModule,
    MNIST5kDataModule,
    ModularArithmeticDataModule,
    TemperatureSampler,
    TensorFileDataModule,
    TensorSamples,
    TextDataModule,
    VisionDataModule,
)

CLIENTS: dict[str, Any] = {
    "num_clients": COUNT,
    "partitioner": optional(PART),
    "batch_size": COUNT,
    "eval_batch_size": COUNT,
    "num_workers": COUNT_FROM_ZERO,
    "client_eval_split": SHARE_BELOW_ONE,
    "drop_last": FLAG,
    "seed": COUNT_FROM_ZERO,
}
INDICES = ("all", 3, ["all"], [np.array([0.5])], [np.array([[1]])], [np.array([-1])], [np.array([10])])
CATALOGUE: Catalogue = {
    ClientLoaders: Case(
        {
            "clients": ("digits", 3, []),
            "num_clients": optional(COUNT),
            "sizes": (3, [0], [0.5], [1, 2]),
            "loader_options": Fine("DataLoader checks them"),
        },
        lambda: {"clients": [[0]]},
    ),
    ClientDataModule: Case(
        {
            "train": ("digits", 3),
            "val": ("digits", 3),
            "test": ("digits", 3),
            "labels": ("", 3),
            "client_column": ("", 3),
            "person_column": ("", 3, True),
            "keep_totals": FLAG,
            "drop_missing": ("site", 3),
            "collate_fn": optional(FUNCTION),
            **CLIENTS,
        },
        valid=lambda: {"train": samples(10), "num_clients": 2},
    ),
    DigitsDataModule: Case({**CLIENTS, "pixels": CHOICE}),
    GaussianMixtureDataModule: Case(
        {
            "layout": CHOICE,
            "modes": COUNT,
            "std": POSITIVE,
            "extent": POSITIVE,
            "train_samples": (3, *COUNT),
            "eval_samples": (3, *COUNT),
            **CLIENTS,
        }
    ),
    MNIST5kDataModule: Case(CLIENTS),
    ImageFolderDataModule: Case(
        {"root": PATH, "image_size": COUNT, "mirror": FLAG, "classes": ("cat", 3, ["cat", "cat"]), **CLIENTS},
        valid=lambda: {"root": "images", "image_size": 8},
    ),
    ModularArithmeticDataModule: Case(
        {
            "p": COUNT_FROM_TWO,
            "operation": CHOICE,
            "train_fraction": (0.0, 1.0, -0.1, *NUMBER),
            "batch_size": optional(COUNT),
            "steps_per_epoch": COUNT,
            "seed": COUNT_FROM_ZERO,
        }
    ),
    TemperatureSampler: Case(
        {
            "dataset": ("digits", 3, None),
            "temperature": ({1: 5.0}, {0: -1.0}, {0: 5.0, -1: 1.0}, *POSITIVE[:3], "hot", True, None),
            "groups": (3, [0]),
            "seed": COUNT_FROM_ZERO,
        },
        valid=lambda: {"dataset": samples(10)},
    ),
    TensorFileDataModule: Case(
        {"train": PATH, "val": optional(PATH), **CLIENTS}, valid=lambda: {"train": "latents.pt"}
    ),
    TensorSamples: Case(
        {"inputs": PART, "known": (3, "labels", {"text": torch.zeros(2)}, {"text": 3})},
        valid=lambda: {"inputs": torch.zeros(3, 1)},
    ),
    TextDataModule: Case({"folder": optional(PATH), "length": COUNT, **CLIENTS}),
    VisionDataModule: Case(
        {
            "name": CHOICE,
            "root": PATH,
            "download": FLAG,
            "augment": FLAG,
            "val_fraction": SHARE_BELOW_ONE,
            "pixels": CHOICE,
            "validate_on": CHOICE,
            "pool_test": FLAG,
            **CLIENTS,
        },
        valid=lambda: {"name": "cifar10"},
    ),
    FederatedDataset: Case(
        {
            "dataset": ("digits", 3, None),
            "client_indices": INDICES,
            "client_eval_indices": INDICES,
            "eval_dataset": ("digits", 3),
            "labels": ("cat", 3, [], [0, 1], np.full(10, 1.5)),
        },
        valid=lambda: {
            "dataset": samples(10),
            "client_indices": [np.arange(5)],
            "client_eval_indices": [np.arange(5, 10)],
        },
    ),
}
