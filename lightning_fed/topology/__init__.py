"""Communication topologies: graphs of clients and their mixing matrices.

Shapes: N = clients.

A mixing matrix W is float64 ``[N, N]``, non-negative and doubly stochastic: ``weights[i, j]`` is what client *i* gives
to the row it receives from client *j*, and a gossip step is ``X <- W X``. How fast gossip forgets disagreement is its
spectral gap, ``1 - ||W - 11^T/N||_2``: 1 averages everything in one step, 0 never agrees.

To write your own topology, implement ``graph``; see :class:`Ring`.
"""

from typing import TYPE_CHECKING

from lightning_fed._lazy import export_lazily

if TYPE_CHECKING:
    from lightning_fed.topology.base import Mixing as Mixing
    from lightning_fed.topology.base import Topology as Topology
    from lightning_fed.topology.base import static_neighbors as static_neighbors
    from lightning_fed.topology.from_file import GraphFile as GraphFile
    from lightning_fed.topology.named import RandomMatching as RandomMatching
    from lightning_fed.topology.named import TopologyName as TopologyName
    from lightning_fed.topology.named import as_topology as as_topology
    from lightning_fed.topology.named import by_name as by_name
    from lightning_fed.topology.random_graphs import ErdosRenyi as ErdosRenyi
    from lightning_fed.topology.random_graphs import RandomRegular as RandomRegular
    from lightning_fed.topology.structured import Complete as Complete
    from lightning_fed.topology.structured import Exponential as Exponential
    from lightning_fed.topology.structured import OnePeerExponential as OnePeerExponential
    from lightning_fed.topology.structured import Ring as Ring
    from lightning_fed.topology.structured import Star as Star
    from lightning_fed.topology.structured import Torus as Torus
    from lightning_fed.topology.structured import circulant as circulant
    from lightning_fed.topology.structured import exponential_hops as exponential_hops

export_lazily(__name__)
