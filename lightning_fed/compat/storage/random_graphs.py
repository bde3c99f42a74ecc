"""Formats 1 and 2 drew every ``ErdosRenyi`` graph pair by pair, which gives a large one other edges than today."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any

PAIRWISE = "pairwise_random_graph"  # among a checkpoint's settings; false if absent


def was_pairwise(header: Mapping[str, Any]) -> bool:
    """Whether a run began in format 1 or 2. Evaluation does not migrate a header, which then has no version."""
    return "lightning_fed_format" not in header or bool(header["settings"].get(PAIRWISE))


def topologies_in(value: Any, seen: set[int]) -> Iterator[Any]:
    """A topology and those that it is built from, as far as they are in its attributes."""
    if isinstance(value, (list, tuple)):
        for inner in value:
            yield from topologies_in(inner, seen)
    elif hasattr(value, "_matrices") and id(value) not in seen:
        seen.add(id(value))
        yield value
        yield from topologies_in([*vars(value).values()], seen)


def depends_on_release(topology: Any, num_clients: int) -> bool:
    """Whether a checkpoint decides which edges a topology has. A custom one may create a random graph."""
    from lightning_fed.topology import random_graphs

    return num_clients > random_graphs.PAIRWISE_CLIENTS and any(
        isinstance(each, random_graphs.ErdosRenyi) or not type(each).__module__.startswith("lightning_fed.")
        for each in topologies_in(topology, set())
    )


def redrawn[AnyTopology](topology: AnyTopology, num_clients: int, *, pairwise: bool) -> AnyTopology:
    """The topology with the edges of the earlier formats, or of the current one. The user's object is not changed."""
    if not depends_on_release(topology, num_clients):
        return topology
    topology = copy.deepcopy(topology)
    for each in topologies_in(topology, set()):
        each._matrices, each._dense, each._is_always_pairwise = {}, {}, pairwise
    return topology
