"""Adapters (LoRA) of several models as one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_fed.merging.average import Models, average, check_common_start, check_settings, equal, named, read
from lightning_fed.modules.diffusion.pretrained import settings_of_weights

# As peft names them, of embeddings too; neither DoRA's magnitudes nor biases.
FACTOR = re.compile(r"lora_(?:embedding_)?([AB])(?!.*\.bias$)")


def merge_adapters(models: Models, weights: Mapping[Any, float] | None = None) -> dict[str, Tensor]:
    """One adapter that changes its network by exactly ``sum_i w_i B_i A_i``, of all ranks together.

    Factors are put side by side, ``A = [A_1; A_2; ...]`` and ``B = [w_1 B_1, w_2 B_2, ...]``: to average them would mix
    each B with the other models' A. All else is averaged. Of ten models with rank 4, the network that loads the result
    has an adapter of rank 40 and ten times their ``lora_alpha``, so that the scale stays; with ``use_rslora``, whose
    scale is ``lora_alpha / sqrt(r)``, it is ``sqrt(10)`` times.

    Args:
        models: state dicts with peft's names, of whole models or only their adapters. Ranks may differ, but scales
            (``lora_alpha / r``) must match; checkpoints of this package's diffusion modules record them. Adapters of
            experts (three-dimensional parameters) require whole models, which give the number of experts.
        weights: None for equal ones. For the rest they are divided by their sum, or equal if that is 0.

    Raises:
        ValueError: if models have no adapters, others than plain LoRA, other scales, or a rest that cannot be averaged.
    """
    models = named(models)
    weights = equal(models) if weights is None else weights
    states = {name: read(models[name]) for name in weights}
    first, *others = [known for state in states.values() if (known := settings_of_weights(state.checkpoint))] or [{}]
    for known in others:
        check_settings(first, known)
    factors = sorted({key for state in states.values() for key in state if "lora_" in key})
    if not factors:
        raise ValueError("models hold no adapters (no lora_A and lora_B): merge them by average.")
    for key in factors:
        if not FACTOR.search(key) or any(key not in state for state in states.values()):
            raise ValueError(f"{key!r} is not a plain LoRA factor shared by all models: only those can be summed.")
    rest = {name: {key: value for key, value in state.items() if "lora_" not in key} for name, state in states.items()}
    total = sum(weights.values())  # adding or subtracting adapters must not rescale their base
    merged = average(rest, {name: each / total for name, each in weights.items()} if abs(total) > 1e-6 else None)
    check_common_start({name: state for name, state in rest.items() if weights[name]})
    for key in factors:
        if FACTOR.search(key)[1] == "A":  # type: ignore[index]
            parts = [state[key].unflatten(0, (num_parts(key, state), -1)) for state in states.values()]
            merged[key] = torch.cat(parts, dim=1).flatten(0, 1)
        else:
            merged[key] = torch.cat([weights[name] * state[key] for name, state in states.items()], dim=1)
    return merged


def num_parts(key: str, state: Mapping[str, Tensor]) -> int:
    """How many matrices a factor A holds one below the other: one for each group of a convolution, or each expert."""
    layer, name = key[: key.rindex("lora_")], key[key.rindex("lora_") :]
    A, B = state[key], state[layer + name.replace("A", "B", 1)]
    if A.ndim != 2:
        return len(A) // B.shape[1]
    experts = (value for known, value in state.items() if known.startswith(f"{layer}base_layer.") and value.ndim == 3)
    return next((len(value) for value in experts if {*value.shape[1:]} == {A.shape[1], len(B)}), 1)
