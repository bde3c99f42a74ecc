"""What differs between the ranks that train one client: logs, collected outputs, buffers and module attributes.

One rank writes the client's file, so it gathers these from the others. Weights and optimizers are equal on all.
"""

from __future__ import annotations

import copy
import hashlib
from dataclasses import dataclass
from typing import Any

import torch

from lightning_fed.federation.clients.values import atoms_of
from lightning_fed.federation.exchange.ranks import Ranks, encode
from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.tensor_subclasses import is_sharded


@dataclass
class ReplicaValues:
    """Those of this rank, as plain values.

    Attributes:
        running: what it has logged in the epoch.
        results: the outputs that its steps have collected in it.
        state: groups of named values: ``"file"`` has entries of the client file, ``"averaged"`` the algorithm's
            buffers, ``"own"`` and ``"shared"`` what it may have measured with them, such as prototypes, and a client's
            index its values outside the rows.
    """

    running: dict[str, Any] | None
    results: dict[str, Any]
    state: dict[int | str, dict[Any, Any]]

    @classmethod
    def of(cls, federation: Federation, running: dict[str, Any] | None) -> ReplicaValues:
        bank, own = federation.bank, federation.bank.own
        counters = torch.stack([bank.counters_of(client) for client in federation.exchange.clients])
        in_file = {"buffers": bank.buffers.matrix, "counters": counters}
        if federation.may_undo_steps and federation.joint_index:
            in_file["buffers_before"] = federation.position.buffers_before
        state: dict[int | str, dict[Any, Any]] = {
            "file": copies(in_file),
            "own": copies(without_models(federation.state.of_clients(), federation)),
            "shared": copies(without_models(federation.state.of_all(), federation)),
            "averaged": copies(dict(enumerate(federation.algorithm._averaged_buffers()))),
        }
        for client in own.clients:
            values = own.state_of(client).items()
            state[client] = {name: value for name, value in values if not any(map(is_sharded, atoms_of(value)))}
        return cls(running, own.saved_results() if running and "logs" in running else {}, state)

    def gathered(self, ranks: Ranks) -> dict[str, Any]:
        """The values of all replicas in rank order, without the state that they have alike; collective."""
        replicas = ranks.of_client
        digests = {
            f"{key} {name}": hashlib.sha256(encode(value)).hexdigest()
            for key, values in self.state.items()
            for name, value in values.items()
        }
        of_all = replicas.gather_plain(digests)
        common = {path for path, digest in digests.items() if all(theirs.get(path) == digest for theirs in of_all)}
        state = {
            key: {name: value for name, value in values.items() if f"{key} {name}" not in common}
            for key, values in self.state.items()
        }
        mine = {"running": self.running, "results": self.results, "state": state}
        return {"replicas": [*replicas.gather_files({str(replicas.global_rank): mine}).values()]}


def without_models(state: dict[str, Any], federation: Federation) -> dict[str, torch.Tensor]:
    """The tensors of an algorithm's state, other than vectors over parameters, which are equal on all replicas."""
    widths = (federation.bank.rows.width,), (federation.bank.num_shared,)
    tensors = {name: value for name, value in state.items() if torch.is_tensor(value)}
    return {name: each for name, each in tensors.items() if "buffers" in name or each.shape[-1:] not in widths}


def copies(tensors: dict[Any, torch.Tensor]) -> dict[Any, torch.Tensor]:
    return {key: tensor.detach().to("cpu", copy=True) for key, tensor in tensors.items()}


def as_replica(federation: Federation, content: dict[str, Any]) -> dict[str, Any]:
    """A client file with this rank's state, if as many replicas saved it. Also restores its shared state."""
    layout, parts = federation.layout, content["running"]["replicas"]
    if len(parts) != len(layout.ranks_of(federation.exchange.host)):
        return content
    state = copy.deepcopy(parts[layout.replica_of_rank(federation.ranks.global_rank)]["state"])
    shared = state.get("shared", {})  # not in the files of earlier releases
    pairs = [(getattr(federation.algorithm, name), saved) for name, saved in shared.items()]
    pairs += [(each, state["averaged"].get(i)) for i, each in enumerate(federation.algorithm._averaged_buffers())]
    for tensor, saved in pairs:
        if saved is not None and torch.is_tensor(tensor) and saved.shape == tensor.shape:  # else of other clients
            tensor.copy_(saved)
    clients = [(indices, each | {"of replica": state}) for indices, each in content["clients"]]
    return content | state["file"] | {"own": content["own"] | state["own"], "clients": clients}
