"""Weighted averages of models, and which models have a meaningful one.

State dictionaries are averaged: parameters and float buffers. ``w`` are weights, one for each model.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.checkpoints.client_models import SavedModel
from lightning_fed.modules.diffusion.pretrained import TRAINED, read_checkpoint, settings_of_weights, with_average

State = Mapping[str, Tensor]
Model = State | str | Path
"""A state dictionary, or the path of a Lightning checkpoint."""
Models = Mapping[Any, Model] | Sequence[Model]
"""By name, as ``client_models(path)``, or in a list, whose places are the names."""
Weights = dict[Any, float]
"""By the names of models."""

# Classifiers of digits have 0.69 and more after one start, and 0.04 and less after two (docs/guides/merging.md).
LEAST_SIMILARITY = 0.1
FACTORS = ("lora_", "hada_w", "lokr_w")  # in the names of peft's adapters that are products


def average(models: Models, weights: Mapping[Any, float] | None = None) -> SavedModel:
    """The model ``sum_i w_i theta_i``, added up in float64; one model is in memory at a time, if they are in files.

    Integers (``num_batches_tracked``), extra states and the infinities of attention masks are copied from the first
    model. Averaged BatchNorm statistics match no data, which a warning says; recompute them with
    ``torch.optim.swa_utils.update_bn`` or :class:`Judge`.

    Args:
        models: models of one architecture.
        weights: by name; None for equal ones. Models without one, or with 0, take no part. Their sum need not be 1.

    Raises:
        ValueError: if models differ in a name, a shape or what they predict, hold adapters, or have other names than
            the weights.
    """
    state = weighted_sum(models, weights)
    statistics = [key for key in state if key.endswith("running_var")]
    if statistics and sum(map(bool, (weights or equal(named(models))).values())) > 1:
        warnings.warn(
            f"BatchNorm statistics such as {statistics[0]!r} were averaged, and do not match the merged weights. After "
            "loading the model, recompute them with torch.optim.swa_utils.update_bn or Judge.measure.",
            stacklevel=2,
        )
    return state


def weighted_sum(models: Models, weights: Mapping[Any, float] | None = None) -> SavedModel:
    """:func:`average` for callers that deal with BatchNorm statistics themselves."""
    models = named(models)
    weights = equal(models) if weights is None else weights
    if not isinstance(weights, Mapping) or not set(weights) <= set(models) or not any(weights.values()):
        raise ValueError(f"weights={weights} must be keyed by names of the models {list(models)}, and not all 0.")
    first = SavedModel({}, {})
    settings: dict[str, Any] = {}
    total: dict[str, Tensor] = {}
    for name, weight in weights.items():
        if not weight:
            continue
        model = read(models[name])
        known = settings_of_weights(model.checkpoint)
        first, settings = first or model, settings or known
        check_alike(first, model)
        check_settings(settings, known or settings)
        for key, value in model.items():
            if isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex()):
                part = weight * value.to(torch.promote_types(value.dtype, torch.float64))
                total[key] = total[key].add_(part) if key in total else part
    state = SavedModel(first, first.checkpoint)
    state.update({key: in_place_of(value, total[key]) for key, value in first.items() if key in total})
    return state


def in_place_of(value: Tensor, mean: Tensor) -> Tensor:
    """The mean in the type of one model's value, with its infinities."""
    mean = mean.to(value.dtype)
    return torch.where(value.isinf(), value, mean) if value.layout == torch.strided else mean


def named(models: Models) -> Mapping[Any, Model]:
    """By name.

    Raises:
        ValueError: if there is none.
    """
    if not models:
        raise ValueError(
            "there are no models to merge: server strategies keep idle clients' models only if evaluate='clients'."
        )
    return models if isinstance(models, Mapping) else dict(enumerate(models))


def read(model: Model) -> SavedModel:
    """The state dictionary, with the rest of its checkpoint, if it is from one."""
    if isinstance(model, Mapping):
        return SavedModel(with_average(model), getattr(model, "checkpoint", {}))
    checkpoint = read_checkpoint(model, "models")
    return SavedModel(with_average(checkpoint["state_dict"]), checkpoint)


def check_settings(one: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    """Reject models whose weights mean different things.

    Raises:
        ValueError: naming a setting.
    """
    for name, value in one.items():
        if other.get(name) != value:
            raise ValueError(
                f"models were trained with {name}={value!r} and with {other.get(name)!r}: their weights mean different "
                "things, and cannot be merged."
            )


def equal(names: Mapping[Any, Any] | Sequence[Any]) -> Weights:
    """Equal weights of sum 1."""
    return dict.fromkeys(names, 1 / len(names))


def check_alike(one: State, other: State) -> None:
    """Reject models that have no average.

    Raises:
        ValueError: naming a tensor that only one of them has in this shape, or that is an adapter's.
    """
    if adapter := next((key for key in one if any(factor in key for factor in FACTORS)), None):
        raise ValueError(
            f"models hold adapters ({adapter!r}), and averaging their factors does not average their products: merge "
            "them by merge_adapters, or put each into its network's weights before."
        )
    # An extra state may be anything.
    shapes = [{key: tuple(getattr(value, "shape", ())) for key, value in model.items()} for model in (one, other)]
    if differing := shapes[0].items() ^ shapes[1].items():
        name = min(differing)[0]
        found = [f"of shape {shape[name]}" if name in shape else "missing" for shape in shapes]
        raise ValueError(
            f"{name!r} is {found[0]} in one model and {found[1]} in another: only models of one architecture can be "
            "merged."
        )


def similarity(one: State, other: State) -> float:
    """The cosine between the weight matrices of two models, all as one vector; 1 if they have none.

    Biases and scales of normalization are left out: they begin alike everywhere. Of a diffusion module the generator
    counts, not the networks that have helped to train it.
    """
    check_alike(one, other)
    matrices = [key for key, value in one.items() if is_matrix(value) and not is_constant(key, value, other[key])]
    matrices = [key for key in matrices if key.startswith(TRAINED)] or matrices
    if not matrices:
        return 1.0
    a, b = (torch.cat([model[key].flatten().double() for key in matrices]) for model in (one, other))
    return float(torch.cosine_similarity(a, b, dim=0))


def is_matrix(value: Any) -> bool:
    """Dense, of real numbers, with two dimensions or more."""
    return isinstance(value, Tensor) and value.is_floating_point() and value.ndim > 1 and value.layout == torch.strided


def is_constant(name: str, one: Tensor, other: Tensor) -> bool:
    """Whether it is no weight, and equal after any start: a mask of attention, with infinities, or fixed positions."""
    return (name.endswith("pos_embed") or bool(one.isinf().any())) and torch.equal(one, other)


def check_common_start(models: Models) -> None:
    """Reject models that have not been trained from the same weights: an average of unrelated models is noise.

    Raises:
        ValueError: naming two of them.
    """
    models = named(models)
    first, *others = models
    start = read(models[first])
    for name in others:
        # In this form NaN is refused as well.
        if not (cosine := similarity(start, read(models[name]))) >= LEAST_SIMILARITY:
            raise ValueError(
                f"models {first!r} and {name!r} do not share an initialization (cosine of their weights: "
                f"{cosine:.3f}), and an average of unrelated models is noise. Train them from one model, or average "
                "their predictions."
            )
