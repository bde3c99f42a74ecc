"""A graph is the same in every format, and a file that could be two graphs is rejected."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from lightning_fed.topology import GraphFile

GRAPHS = {"ring": nx.cycle_graph(12), "dense": nx.circulant_graph(12, [1, 2, 4]), "star": nx.star_graph(11)}


def edges(graph: nx.Graph) -> set[frozenset[int]]:
    return {frozenset(edge) for edge in graph.edges()}


def lines(template: str, before: str = "", encoding: str = "utf-8") -> Callable[[nx.Graph, Path], Any]:
    def write(graph: nx.Graph, path: Path) -> None:
        rows = [template.format(u=u, v=v) for u, v in graph.edges]
        path.write_text("\n".join([before.format(n=len(graph), m=len(rows)), *rows]).strip(), encoding=encoding)

    return write


WRITERS: dict[str, Callable[[nx.Graph, Path], Any]] = {
    "networkx.edgelist": nx.write_edgelist,
    "networkx.adjlist": nx.write_adjlist,
    "adjacency.txt": nx.write_adjlist,
    "neighbors.txt": lambda graph, path: path.write_text(
        "".join(f"{node} {' '.join(map(str, graph[node]))}\n" for node in graph)
    ),
    "graph.GraphML": nx.write_graphml,
    "parallel.graphml": lambda graph, path: nx.write_graphml(nx.MultiGraph([*graph.edges, *graph.edges]), path),
    "graph.gml": nx.write_gml,
    "graph.gexf": nx.write_gexf,
    "matrix.csv": lambda graph, path: np.savetxt(path, nx.to_numpy_array(graph), delimiter=","),
    "counted.edges": lines("{u} {v}\n{v} {u}", "{n}"),
    "weights.txt": lines("{u}\t{v}\t0.1", "% a comment"),
    "excel.csv": lines("{v};0,1;{u}", "Links\n;;\nTarget;Weight;Source", "utf-16"),
    "header.csv": lines("{u},{v}", "source,target", "utf-8-sig"),
}


@pytest.mark.parametrize("name", WRITERS)
def test_formats_and_node_ids(tmp_path: Path, name: str) -> None:
    for graph in GRAPHS.values():
        for rename in (int, lambda node: node + 1, lambda node: f"site{node}"):
            WRITERS[name](nx.relabel_nodes(graph, rename), tmp_path / name)
            assert edges(GraphFile(tmp_path / name).graph(12)) == edges(graph)


def read(folder: Path, text: str, num_clients: int, **settings: Any) -> GraphFile:
    (folder / "graph.txt").write_text(text)
    topology = GraphFile(folder / "graph.txt", **settings)
    topology.graph(num_clients)
    return topology


def test_three_integers_need_a_format_only_if_both_fit(tmp_path: Path) -> None:
    text = "".join(f"{node} {(node + 1) % 5} {(node + 2) % 5}\n" for node in range(5))
    with pytest.raises(ValueError, match=r"line 1 of .*graph\.txt is '0 1 2', which may be .* format='adjlist'"):
        read(tmp_path, text, 5)
    assert edges(read(tmp_path, text, 5, format="adjlist").graph(5)) == edges(nx.complete_graph(5))
    assert edges(read(tmp_path, text, 5, format="edgelist").graph(5)) == edges(nx.cycle_graph(5))
    ones = "".join(f"{node} {(node + 1) % 5} 1\n" for node in range(5))
    assert edges(read(tmp_path, ones, 5).graph(5)) == edges(nx.cycle_graph(5))


@pytest.mark.parametrize(
    "text",
    [
        "0 1 {'weight': 0.25}\n1 2 {'color': '#f00', 'weight': 0.5}\n",
        "3 2\n0 1 0.25\n1 2 0.5\n",
        "0.75 0.25 0\n0.25 0.25 0.5\n0 0.5 0.5\n",
        "%%MatrixMarket matrix coordinate real symmetric\n3 3 2\n2 1 0.25\n3 2 0.5\n",
    ],
)
def test_weights(tmp_path: Path, text: str) -> None:
    weights = read(tmp_path, text, 3, mixing="file").weights(3)
    np.testing.assert_allclose(weights, [[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]])


def test_self_loops_have_no_effect(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="self loop at node 2"):
        assert edges(read(tmp_path, "0 1\n1 2\n2 2\n", 3).graph(3)) == edges(nx.path_graph(3))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0 1 1 1700000000\n0 2 1 1700000001\n", "line 1 of .* must be `u v` or `u v weight`"),
        ("4\n0 1\n1 2\n", "line 1 of .* the number of nodes, but num_clients=3"),
        ("3 2\n1 2\n1 3\n", "line 1 of .* may be an edge or two counts"),
        ("0 1 0\n0 0 1\n1 0 0\n", "line 1 of .* must be symmetric"),
        ("source,target\n0,1\n1,2,0\n", "line 3: 3 fields"),
        ("0 1 {oops}\n1 2 {}\n", "line 1 of .* not a dictionary"),
    ],
)
def test_ambiguous_and_left_over_fields_are_rejected(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read(tmp_path, text, 3)
