"""Format 1 to 2: state and settings of FedAvg, EControl, gossip and MoDeST.

An algorithm is recognized by what it stored, because the class may be a user's subclass.
"""

from __future__ import annotations

import hashlib
from dataclasses import asdict
from typing import Any

import numpy as np
import torch

from lightning_fed.compat.storage.migration import StoredFederation
from lightning_fed.compat.storage.random_graphs import redrawn

# The classes that replace `GossipStrategy(method=...)`, the most specific first.
GOSSIP_METHODS = {"BEERStrategy": "beer", "TrackingStrategy": "tracking", "ChocoStrategy": "choco"}


def migrate_algorithm(stored: StoredFederation) -> None:
    """Migrate ``algorithm.pt`` and the settings that belong to the algorithm."""
    state, settings = stored.files["algorithm.pt"], stored.header["settings"]
    state["algorithm_state_hook"] = dict(state)  # for a subclass's `load_algorithm_state`
    if {"server", "server_buffers", "secret"} <= state.keys():
        _fedavg(stored, state, settings)
    elif {"mean", "server"} <= state.keys() and "one_model" in settings:
        _econtrol(stored, state, settings)
    elif "skipped" in state and "method" in settings:
        _gossip(stored, state, settings)
    elif {"protocol", "newest", "models"} <= state.keys():
        _modest(stored, state)


def _is_a(strategy: object, name: str) -> bool:
    return any(base.__name__ == name for base in type(strategy).__mro__)


def _server(state: dict[str, Any]) -> None:
    secret = state.pop("secret", None)
    state["server"]["schedule"] = None
    state["aggregation"] = {} if secret is None else {"secret": secret}
    state["client_weights"] = {"history": torch.empty(0, 0).double(), "present": torch.empty(0).double()}


def _fedavg(stored: StoredFederation, state: dict[str, Any], settings: dict[str, Any]) -> None:
    _server(state)
    if settings.get("privacy") is not None:
        settings["privacy"], _, size = settings["privacy"].rpartition(", cohorts of ")
        if _is_a(stored.strategy, "ServerStrategy"):
            stored.must_match["cohort_size"] = int(size), stored.strategy.cohort_size


def _econtrol(stored: StoredFederation, state: dict[str, Any], settings: dict[str, Any]) -> None:
    state["estimate"] = state.pop("mean")
    compressor, one_model = settings.pop("compressor"), settings.pop("one_model")
    if one_model:
        del state["server"]
    else:
        _server(state)
        state["server_buffers"] = torch.cat([block["buffers"] for block in stored.blocks]).mean(dim=0)
        if settings["algorithm"] == "EControlStrategy":
            settings["algorithm"] = "FedEControlStrategy"
    if _is_a(stored.strategy, "ErrorFeedbackStrategy"):
        stored.must_match["compressor"] = compressor, repr(stored.strategy.compressor)
        stored.must_match["one_model"] = one_model, stored.strategy.one_model


def _gossip(stored: StoredFederation, state: dict[str, Any], settings: dict[str, Any]) -> None:
    method, strategy = settings.pop("method"), stored.strategy
    if method in ("average", "choco"):
        del state["skipped"]
    if method == "average":
        return
    # These objects have per-client state only.
    owners = {"x public": "x_hat", "y public": "y_hat", "tracker": "trackers"}
    state.update({owner: {} for matrix, owner in owners.items() if matrix in stored.blocks[0]["own"]})
    compressor, topology = settings.pop("compressor"), settings.pop("topology")
    if _is_a(strategy, "GossipStrategy"):
        del settings["algorithm"]  # the method and the compressor determine the class
        current = next((method for name, method in GOSSIP_METHODS.items() if _is_a(strategy, name)), "average")
        weights = redrawn(strategy.topology, strategy.num_clients, pairwise=True).weights(strategy.num_clients, 0)
        digests = [hashlib.blake2b(each.tobytes(), digest_size=4).hexdigest() for each in (weights, resummed(weights))]
        digest = digests[digests[1] in topology]
        stored.must_match.update(
            num_clients=(settings["num_clients"], strategy.num_clients),
            method=(method, current),
            compressor=(compressor, repr(getattr(strategy, "compressor", None))),
            topology=(topology, f"{type(strategy.topology).__name__} (weights {digest})"),
        )


def _modest(stored: StoredFederation, state: dict[str, Any]) -> None:
    # Resuming replays the protocol from round 1, and only the original timing leads to the models that were saved.
    state["models"] = {"models": state["models"], "newest": state.pop("newest"), "queues_uploads": False}
    protocol, strategy = state.pop("protocol"), stored.strategy
    if _is_a(strategy, "MoDeSTStrategy"):
        availability = {"availability": type(strategy.availability).__name__, **vars(strategy.availability)}
        current = asdict(strategy.rules) | {name: str(value) for name, value in availability.items()}
        stored.must_match.update({name: (protocol[name], current[name]) for name in protocol if name in current})


def resummed(weights: np.ndarray) -> np.ndarray:
    """A mixing matrix with the rounding of format 1, which computed the diagonal from sums over dense rows."""
    weights = np.array(weights, dtype=np.float64)
    np.fill_diagonal(weights, 0)
    np.fill_diagonal(weights, np.maximum(1 - weights.sum(axis=1), 0))
    return weights
