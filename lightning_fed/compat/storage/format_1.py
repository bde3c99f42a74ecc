"""Format 1 to 2."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_fed.compat.storage.migration import Migration, StoredFederation

# The arguments that strategies had in format 1, without those that may change on resume.
ARGUMENTS = """
    activity_window aggregation_timeout attack availability cohort_fraction cohort_size compressor error_feedback eta
    float_buffers gamma gossip_steps h0 local_epochs local_rule local_steps max_update_norm message_dtype min_models mu
    num_aggregators optimizer_state participation privacy proximal restart_timeout rho robust rounds_per_epoch
    sample_size server_optimizer start success_fraction success_rounding topology weighting
"""


class FromFormat1(Migration):
    """Neither format records a version, so ``checkpoint`` and ``manifest`` also get format 2 and leave it unchanged."""

    def checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if "lightning_fed" in checkpoint:
            checkpoint.setdefault("callback_metrics", {})
        if "diffusion_module" in checkpoint and "one_step_generator" in checkpoint:
            from lightning_fed.compat.storage.format_1_diffusion import migrate_diffusion

            migrate_diffusion(checkpoint)
        migrate_grokfast(checkpoint.get("callbacks"))
        for monitor in dicts_with({"consensus_distances", "participation"}, checkpoint.get("callbacks")):
            monitor.setdefault("arrivals", {round: [] for round in monitor["participation"]})

    def manifest(self, manifest: dict[str, Any], read_header: Callable[[], Mapping[str, Any]]) -> None:
        if manifest.keys() == {"ordinary", "files"}:
            header = read_header()
            manifest.update(progress=[header.get("round", 0), header.get("joint_index", 0)], depth=0)

    def federation(self, stored: StoredFederation) -> None:
        header = stored.header
        identity = {name: header.pop(name) for name in ("algorithm", "num_clients", "parameters")}
        header.update(
            settings=identity | header["settings"],
            turns=[header["round"]] * identity["num_clients"],  # minibatches advanced in every round, sampled or not
            unrecorded=existing_arguments(stored.strategy),
            legacy_data_order=True,
            epoch_start=None,
            participation={},
            cohorts=None,
            frozen=[],
            written=[],
        )
        add_layers(stored)
        if header["clock"] is not None:
            header["clock"] = {**header["clock"], "upload_is_free": [0.0] * identity["num_clients"]}
        for block in stored.blocks:
            migrate_grokfast(block["clients"])
            block["own"] = block.pop("algorithm")
            block["clients"] = [
                ([client], {"own": {}, **with_client_axis(state)}) for client, state in block["clients"].items()
            ]
        from lightning_fed.compat.storage.format_1_algorithms import migrate_algorithm

        migrate_algorithm(stored)


def existing_arguments(strategy: object) -> list[str]:
    """The arguments that a run may have set without format 1 recording them, also those of a user's subclass."""
    names = set(ARGUMENTS.split())
    for kind in type(strategy).__mro__:
        if not kind.__module__.startswith("lightning_fed.") and "__init__" in vars(kind):
            names.update(inspect.signature(vars(kind)["__init__"]).parameters)
    return sorted(names)


def dicts_with(keys: set[str], value: Any) -> Iterator[dict[Any, Any]]:
    """The dictionaries in a nested container that have all these keys."""
    if isinstance(value, dict) and keys <= value.keys():
        yield value
    elif isinstance(value, (dict, list, tuple)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from dicts_with(keys, inner)


def migrate_grokfast(states: Any) -> None:
    """Grokfast's window of gradients was one tensor or None, and becomes a list."""
    for part in dicts_with({"count", "slow", "ring"}, states):
        if not isinstance(part["ring"], list):
            part["ring"] = [] if part["ring"] is None else [gradient.clone() for gradient in part["ring"]]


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
