"""Graphs from files, with their nodes numbered as clients."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path

import networkx as nx

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import first_line
from lightning_fed.files.client_ids import as_id, client_numbers, compare_ids
from lightning_fed.files.encodings import check_file_size, read_lines
from lightning_fed.topology.graph_lists import ListFormat, parse_lists
from lightning_fed.topology.mixing_matrix import SUM_TOLERANCE

PARSERS = {".graphml": "GraphML", ".gexf": "GEXF", ".gml": "GML"}


def read_graph(
    path: Path, num_clients: int, format: ListFormat, uses_weights: bool, data_ids: Sequence[str] = ()
) -> nx.Graph:
    """The graph of a file on the nodes ``0 .. N-1``, without parallel edges and self loops.

    Raises:
        ValueError: naming the file, if it is invalid, ambiguous, or has other nodes than the data have clients.
    """
    where = f"the graph file {path}"
    if not path.is_file():
        raise ValueError(f"the graph file path={str(path)!r} does not exist.")
    check_file_size(path, where)
    if kind := PARSERS.get(path.suffix.lower()):
        graph = _read_with_networkx(path, kind, where)
    else:
        graph = parse_lists(read_lines(path, where), path, num_clients, format, uses_weights)
    if len(graph) != num_clients:
        raise ValueError(
            f"{where} has {len(graph)} nodes, but num_clients={num_clients}: its nodes must be the clients. Change "
            "num_clients, or correct the file."
        )
    if graph.is_multigraph():
        simple = nx.DiGraph(graph) if graph.is_directed() else nx.Graph(graph)
        if uses_weights and simple.number_of_edges() < graph.number_of_edges():
            raise ValueError(f"{where} has parallel edges, but mixing='file' needs one weight for each pair: keep one.")
        graph = simple
    _remove_self_loops(graph, uses_weights, where)
    clients = client_numbers(graph)
    compare_ids(where, clients, data_ids)
    return nx.relabel_nodes(graph, clients)


def _read_with_networkx(path: Path, kind: str, where: str) -> nx.Graph:
    lines = read_lines(path, where) if kind == "GML" else []  # XML declares its own encoding
    try:
        if kind == "GML":
            return _parse_gml("\n".join(lines))
        graph = nx.read_graphml(path) if kind == "GraphML" else nx.read_gexf(path)
    except Exception as error:  # the parsers raise whatever the XML module does
        raise ValueError(f"{path} cannot be read as {kind}: {first_line(error)}. Export it again.") from None
    return nx.relabel_nodes(graph, lambda node: as_id(str(node)))


def _parse_gml(text: str) -> nx.Graph:
    """Nodes are named by their labels if these are unique. Files often have parallel edges without declaring them."""
    if not re.search(r"^\s*multigraph\s", text, re.MULTILINE):
        text = re.sub(r"\bgraph\s*\[", "graph [ multigraph 1 ", text, count=1)
    graph = nx.parse_gml(text, label="id")
    labels = {node: as_id(str(label)) for node, label in graph.nodes(data="label") if label is not None}
    return nx.relabel_nodes(graph, labels) if len({*labels.values()}) == len(graph) else graph


def _remove_self_loops(graph: nx.Graph, uses_weights: bool, where: str) -> None:
    """A client always keeps the remaining weight, so a loop adds nothing; one that has a weight must agree."""
    loops = [*nx.selfloop_edges(graph, data="weight")]
    graph.remove_edges_from([(node, node) for node, _, _ in loops])
    if loops and not uses_weights:
        rank_zero_warn(f"{where} has a self loop at node {loops[0][0]} ({len(loops)} in all). Loops have no effect.")
    incoming = graph.in_edges if graph.is_directed() else graph.edges
    for node, _, weight in loops if uses_weights else ():
        others = [other for _, _, other in incoming(node, data="weight")]
        is_numeric = all(isinstance(each, (int, float)) for each in (weight, *others))
        if is_numeric and not math.isclose(weight + sum(others), 1, abs_tol=SUM_TOLERANCE):
            raise ValueError(
                f"{where} has a self loop at node {node} with weight {weight:g}, but its edges leave "
                f"{1 - sum(others):.9g}. Correct the weight, or remove the loop."
            )
