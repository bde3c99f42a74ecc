"""Format 1 to 2: what a federation's header and client files did not record."""

from __future__ import annotations

import inspect
import math
from typing import Any

import torch
from torch import Tensor

from lightning_fed.compat.storage.migration import StoredFederation

# The arguments that strategies had in format 1, without those that may change on resume.
ARGUMENTS = """
    activity_window aggregation_timeout attack availability cohort_fraction cohort_size compressor error_feedback eta
    float_buffers gamma gossip_steps h0 local_epochs local_rule local_steps max_update_norm message_dtype min_models mu
    num_aggregators optimizer_state participation privacy proximal restart_timeout rho robust rounds_per_epoch
    sample_size server_optimizer start success_fraction success_rounding topology weighting
"""


def existing_arguments(strategy: object) -> list[str]:
    """The arguments that a run may have set without format 1 recording them, also those of a user's subclass."""
    names = set(ARGUMENTS.split())
    for kind in type(strategy).__mro__:
        if not kind.__module__.startswith("lightning_fed.") and "__init__" in vars(kind):
            names.update(inspect.signature(vars(kind)["__init__"]).parameters)
    return sorted(names)


def with_client_axis(value: Any) -> Any:
    """One client's state as a stack of one."""
    if type(value) is Tensor and value.layout == torch.strided:
        return value.detach()[None]
    if isinstance(value, dict):
        return {key: with_client_axis(inner) for key, inner in value.items()}
    return type(value)(map(with_client_axis, value)) if type(value) in (list, tuple) else value


def add_layers(stored: StoredFederation) -> None:
    """Record which tensors make up a client's vectors, from the module or else from the state dictionary.

    Raises:
        ValueError: if their sizes do not add up to the stored vectors.
    """
    module, tied = stored.module, {}
    parameters: list[tuple[str, Tensor]]
    if module is not None:
        first = {id(tensor): name for name, tensor in (*module.named_parameters(), *module.named_buffers())}
        parameters = [(name, tensor) for name, tensor in module.named_parameters() if tensor.requires_grad]
        buffers = [
            (first[id(tensor)], tensor)
            for owner in module.modules()
            for name, tensor in owner.named_buffers(recurse=False)
            if name not in owner._non_persistent_buffers_set
        ]
        named = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
        tied = {name: first[id(tensor)] for name, tensor in named if first[id(tensor)] != name}
    else:
        parameters, buffers = [], []
        for name, value in stored.state_dict.items():
            if isinstance(value, Tensor):
                is_buffer = name.endswith(("running_mean", "running_var")) or not value.is_floating_point()
                (buffers if is_buffer else parameters).append((name, value))
    layers = {
        "rows": [(name, [*tensor.shape]) for name, tensor in parameters],
        "buffers": [(name, [*tensor.shape]) for name, tensor in buffers if tensor.is_floating_point()],
        "counters": [(name, [*tensor.shape]) for name, tensor in buffers if tensor.dtype == torch.int64],
    }
    found = [sum(math.prod(shape) for _, shape in of_kind) for of_kind in layers.values()]
    saved = [stored.blocks[0][kind].shape[1] for kind in layers]
    if found != saved and module is None:
        raise ValueError(
            f"the checkpoint {str(stored.path)!r} has format 1, which does not record which tensors are frozen, tied "
            "or buffers: pass the module, as in client_models(path, module=module)."
        )
    if found != saved:
        raise ValueError(
            f"the checkpoint {str(stored.path)!r} has {saved} values in trainable parameters, float buffers and "
            f"integer buffers, but this module has {found}: use the module of the run that saved it."
        )
    stored.header.update(layers=layers, tied=tied)
