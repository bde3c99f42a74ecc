"""Changes to the user's step that need no change of the module: a term in its loss, or other weights."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.utils._pytree import tree_map

from lightning_fed.federation.clients.aligned_copies import PARAMETER_ALIGNMENT
from lightning_fed.module_state.weight_views import OF_TORCH
from lightning_fed.recomputation import also_when_recomputed, non_reentrant

PRUNED = "_orig"  # what torch's pruning appends to a parameter's name


def with_term(output: Any, term: Tensor) -> Any:
    """What a ``training_step`` has returned, with a term added to its loss; None if it has skipped the minibatch."""
    if isinstance(output, Mapping):
        return {**output, "loss": output["loss"] + term}
    return None if output is None else output + term


def parameters_by_name(module: nn.Module) -> dict[str, Tensor]:
    """Also by the names that they had before pruning."""
    named = dict[str, Tensor](module.named_parameters())
    return {name.removesuffix(PRUNED): each for name, each in named.items()} | named


@contextmanager
def substituted(module: nn.Module, tensors: Mapping[str, Tensor]) -> Iterator[None]:
    """Inside, the module computes with these tensors instead of its parameters or buffers of the same names.

    Gradients flow into the substitutes, and tied parameters stay tied. Buffers are copied, since steps may write them.
    """
    places = [
        (f"{prefix}.{key}".lstrip("."), owner, key)
        for prefix, part in module.named_modules(remove_duplicate=False)
        for owner in (part._parameters, part._buffers)
        for key in owner
    ]
    places += [(name.removesuffix(PRUNED), owner, key) for name, owner, key in places if name.endswith(PRUNED)]
    new = {id(owner[key]): tensors[name] for name, owner, key in places if name in tensors}
    buffers = {*map(id, module.buffers())}
    swaps: list[tuple[Any, str, Any]] = []
    for _, owner, key in places:
        if (original := owner[key]) is not None and (tensor := new.get(id(original))) is not None:
            is_weight, is_buffer = type(original) is nn.Parameter, id(original) in buffers
            is_misaligned = bool(tensor.storage_offset() * tensor.element_size() % PARAMETER_ALIGNMENT)
            is_copied = is_misaligned if is_weight else is_buffer
            swaps.append((owner, key, tensor.to(original.device, original.dtype, copy=is_copied)))
    substitutes = {id(owner[key]): tensor for owner, key, tensor in swaps}
    for owner, key, listed in listed_parameters(module):
        swaps.append((owner, key, tree_map(lambda each: substitutes.get(id(each), each), listed)))
    with also_when_recomputed(partial(assigned, swaps)), non_reentrant():
        yield


@contextmanager
def assigned(entries: list[tuple[dict[str, Any], str, Any]]) -> Iterator[None]:
    """Inside, each dictionary has this value at this key."""
    originals = [(owner, key, owner[key]) for owner, key, _ in entries]
    for owner, key, value in entries:
        owner[key] = value
    try:
        yield
    finally:
        for owner, key, original in originals:
            owner[key] = original


def listed_parameters(module: nn.Module) -> Iterator[tuple[dict[str, Any], str, Any]]:
    """Plain collections of parameters in attributes, each after its owner and key. RNNs update their own list."""
    for attributes in (vars(part) for part in module.modules() if not isinstance(part, nn.RNNBase)):
        for key in attributes.keys() - OF_TORCH:
            value = attributes[key]
            entries = value.values() if type(value) is dict else value if type(value) in (list, tuple) else ()
            if isinstance(next(iter(entries), None), nn.Parameter):
                yield attributes, key, value
