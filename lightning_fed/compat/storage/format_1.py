"""Format 1 to 2."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lightning_fed.compat.storage.migration import Migration, StoredFederation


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
        from lightning_fed.compat.storage.format_1_algorithms import migrate_algorithm
        from lightning_fed.compat.storage.format_1_federation import add_layers, existing_arguments, with_client_axis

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
        migrate_algorithm(stored)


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
