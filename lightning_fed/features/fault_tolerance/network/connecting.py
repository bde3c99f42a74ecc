"""Chooses the transport of a fault-tolerant fit."""

from __future__ import annotations

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.fault_tolerance.network.transport import Network
from lightning_fed.features.sites.store.addresses import is_loopback
from lightning_fed.features.sites.store.secret import SECRET_VARIABLE, secret_of_run
from lightning_fed.features.sites.store.store import next_fit_name, required_store_address
from lightning_fed.hub.membership import current_membership


def open_network(rank: int, num_ranks: int, global_rank: int | None, timeout: float, start_timeout: float) -> Network:
    """Open the network of this process's next fit. With a ``global_rank``, the peers are sites.

    Raises:
        RuntimeError: if there is neither a hub nor a store that outlives the ranks.
    """
    if current_membership() is None:
        host, port = required_store_address()
        if not (secret_of_run() or is_loopback(host)):
            rank_zero_warn(
                f"Anyone who can reach {host}:{port} can take part in this run. To authenticate peers, "
                f"set {SECRET_VARIABLE} on all machines (docs/guides/security.md)."
            )
        fit = next_fit_name(host, port, rank if global_rank is None else global_rank)
        network: Network = PeerNetwork(host, port, rank, num_ranks, f"lightning_fed/{fit}", timeout)
    else:
        # These need the extra `hub`.
        from lightning_fed.features.fault_tolerance.network.through_hub.network import HubNetwork
        from lightning_fed.features.fault_tolerance.network.through_hub.program import program_of
        from lightning_fed.hub.connection import shared_connection

        connection = shared_connection(start_timeout)
        connection.timeout = max(timeout, start_timeout)
        network = HubNetwork(connection, program_of(connection).next_fit(), timeout)
    network.reports_waits = global_rank is not None
    return network
