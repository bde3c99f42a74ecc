"""Keeps an algorithm's shared state right when sites join or leave."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.participation import FullParticipation


def state_for_others(federation: Federation) -> dict[str, Any]:
    """The shared state, without the entries that hold a site's personalized parameters or local buffers."""
    private = ["initial_own", *(["server_buffers"] if federation.policy.float_buffers == "local" else [])]
    state = federation.state.of_all()
    return {name: state[name] for name in state if not (federation.ranks.are_sites and name in private)}


def load_state_of_others(federation: Federation, state: dict[str, Any]) -> None:
    federation.state.load_of_all(federation.state.of_all() | state)


def obstacle(federation: Federation) -> str:
    """What ties the run to its set of clients; empty if nothing does."""
    algorithm: Any = federation.algorithm
    for members in map(vars, type(algorithm).__mro__):
        if (names := [*members.get("shared", ()), *members.get("own", ())]) and "client_means" not in members:
            return f"the state {names} of {type(algorithm).__name__} (it declares no client_means)"
    is_sampled = not isinstance(federation.participation, FullParticipation)
    obstacles = {
        "the accounting of user-level privacy with client sampling": algorithm.hides_clients and is_sampled,
        "the history of the weighting rule": getattr(getattr(algorithm, "weighting", None), "remembers", 0),
        "the state of the participation rule": federation.participation.state(),
        "a mean of client states, whose change would undo secure aggregation": (
            federation.policy.secure_aggregation and algorithm.client_means
        ),
        "new_clients": algorithm.new_clients,
    }
    return next((what for what, applies in obstacles.items() if applies), "")


def recompute_means(federation: Federation) -> None:
    """Set the shared state that is a mean over clients to the mean over the present ones; a collective call."""
    algorithm, own = federation.algorithm, federation.state.of_clients()
    for members in map(vars, type(algorithm).__mro__):
        for mean, name in members.get("client_means", {}).items():
            if name in own:
                total = federation.exchange.sum(own[name].double().sum(dim=0))
                attrgetter(mean)(algorithm).copy_(total / federation.num_clients)
