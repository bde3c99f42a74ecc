"""Undirected graphs in plain text: edge lists, adjacency lists and matrices."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import networkx as nx
import numpy as np

from lightning_fed.files.client_ids import as_id
from lightning_fed.files.numbers import NumberFormat, is_number, parse_number
from lightning_fed.files.rows import (
    BLANKS,
    LOOKAHEAD,
    Row,
    check_width,
    find_column,
    find_separator,
    split_rows,
    warn_of_unused_columns,
)

ListFormat = Literal["auto", "edgelist", "adjlist"]
COMMENT = re.compile(r"(\{.*\})|#(?!N/A|[A-Z/0]+[!?]).*")  # not within attributes, nor a spreadsheet error
SOURCES = ("source", "from", "src", "node1", "node_1", "from_node_id")
TARGETS = ("target", "to", "dst", "node2", "node_2", "to_node_id")


def parse_lists(lines: list[str], path: Path, num_clients: int, format: ListFormat, uses_weights: bool) -> nx.Graph:
    """The graph in the lines of a file, with the file's own node ids.

    Raises:
        ValueError: naming the line, if it is invalid or can be read in two ways.
    """
    file = GraphText(lines, path, num_clients)
    rows = file.without_counts(file.without_header(file.rows()))
    if format == "auto" and path.suffix.lower() == ".adjlist":
        format = "adjlist"
    if format == "auto" and (matrix := file.matrix(rows)) is not None:
        return nx.from_numpy_array(matrix)
    if format == "adjlist" or (format == "auto" and not uses_weights and file.is_adjacency_list(rows)):
        return file.adjacency_list(rows)
    return file.edge_list(rows, uses_weights)


@dataclass
class GraphText:
    """The lines of one file, and the ways to read them."""

    lines: list[str]
    path: Path
    num_clients: int
    separator: str = BLANKS
    has_named_columns: bool = False

    def error(self, row: Row, problem: str) -> ValueError:
        return ValueError(f"line {row.line} of {self.path} is {self.lines[row.line - 1].strip()[:80]!r}, {problem}")

    def rows(self) -> list[Row]:
        """Without comments. The attribute dictionary that networkx writes is replaced by its weight."""
        lines, weights = [], {}
        for number, line in enumerate(self.lines, start=1):
            text = "" if line.lstrip().startswith("%") else COMMENT.sub(r"\1", line)
            text, brace, attributes = text.partition("{")
            if brace:
                try:
                    edge = nx.parse_edgelist([f"u v {{{attributes.strip()}"], comments="\0")
                    weights[number] = edge["u"]["v"].get("weight")
                except TypeError:
                    raise self.error(Row(number, []), "but its attributes are not a dictionary.") from None
            lines.append(re.sub(r"^(\s*\d+)\s*:(?!\d+:)", r"\1 ", text))  # `node: neighbors`
        self.separator = find_separator(lines) or BLANKS
        if not any(re.search(r"[^\W\d_eE]", line) for line in lines[1:]) and self.separator in (",", BLANKS):
            is_headed = self.separator == "," and re.search(r"[^\W\d_eE]", lines[0])
            if not is_headed:  # numbers alone may be separated by any mix of commas and blanks
                self.separator, lines = BLANKS, [line.replace(",", " ") for line in lines]
        rows = [*split_rows(lines, self.separator, str(self.path))]
        for row in rows:
            if (weight := weights.get(row.line)) is not None:
                row.fields.append(str(float(weight)) if isinstance(weight, int) else str(weight))
        self.has_named_columns = bool(weights)
        return rows

    def without_header(self, rows: list[Row]) -> list[Row]:
        """Without a title and a header; named columns are put in the order source, target, weight."""
        where = str(self.path)
        for index, header in enumerate(rows[:LOOKAHEAD]):
            if any(map(is_number, header.fields[:2])) and len(header.fields) > 1:
                break
            source, target = find_column(header, SOURCES, where), find_column(header, TARGETS, where)
            if source is None or target is None:
                continue
            weight = find_column(header, ["weight"], where)
            warn_of_unused_columns(header, [source, target, weight], where)
            self.has_named_columns, data = True, []
            for row in rows[index + 1 :]:
                check_width(row, header, where)
                fields = dict(enumerate(row.fields))
                weights = [fields[weight]] if weight is not None and fields.get(weight) else []
                data.append(Row(row.line, [fields.get(source, ""), fields.get(target, ""), *weights]))
            return data
        first = next((index for index, row in enumerate(rows) if is_number(row.fields[0])), 0)
        is_title = all(not any(map(is_number, row.fields[:2])) for row in rows[:first])
        return rows[first:] if is_title and first <= len(rows) - first else rows

    def without_counts(self, rows: list[Row]) -> list[Row]:
        """Without a first line that has the number of nodes, and perhaps that of the edges."""
        if len(rows) < 2 or self.has_named_columns or not all(field.isdecimal() for field in rows[0].fields):
            return rows
        first, *rest = rows
        counts, nodes = [*map(int, first.fields)], self.num_clients
        if counts == [nodes]:
            return rest
        if len(counts) == 1 and counts[0] and all(len(row.fields) > 1 for row in rest):
            raise self.error(first, f"the number of nodes, but num_clients={nodes}. Change num_clients.")
        if self.lines[0].startswith("%%MatrixMarket"):
            if counts != [nodes, nodes, len(rest)]:
                raise self.error(first, f"but there are num_clients={nodes} nodes and {len(rest)} entries.")
            self.has_named_columns = True
            return rest
        if counts[0] == nodes and self.path.suffix.lower() in (".graph", ".metis"):
            raise self.error(first, "as in the METIS format, which is not supported. Convert it to an edge list.")
        if counts != [nodes, len(rest)]:
            return rows
        if len(rest) < nodes and not any("0" in row.fields[:2] for row in rest):
            raise self.error(first, "which may be an edge or two counts. Move the edge down, or remove the counts.")
        return rest

    def matrix(self, rows: Sequence[Row]) -> np.ndarray | None:
        """An adjacency or mixing matrix ``[N, N]``, if the rows are one."""
        size = self.num_clients
        if size < 3 or len(rows) != size or any(len(row.fields) != size for row in rows):
            return None
        matrix = np.array([[parse_number(field) for field in row.fields] for row in rows], dtype=np.float64)
        if not ((matrix >= 0) & (matrix <= 1)).all():
            return None
        if len(different := np.argwhere(~np.isclose(matrix, matrix.T, rtol=1e-9, atol=0))):
            first = rows[int(different[0, 0])]
            raise self.error(first, "but a matrix must be symmetric. Use GraphML for a directed graph.")
        return matrix

    def is_adjacency_list(self, rows: Sequence[Row]) -> bool:
        """Whether each row is a node and its neighbors. Three integers could also be an edge and its weight."""
        if self.has_named_columns or all(len(row.fields) == 2 for row in rows):
            return False
        if any(is_number(field) and "." in field for row in rows for field in row.fields[2:]):
            return False
        lists = [[*map(as_id, row.fields)] for row in rows]
        neighbors = {ids[0]: {*ids[1:]} for ids in lists}
        nodes = {node for ids in lists for node in ids}
        if len(neighbors) < len(lists) or len(nodes) != self.num_clients:
            return False
        if all(node in neighbors.get(other, ()) for node in neighbors for other in neighbors[node]):
            return True
        if any(len({*ids}) < len(ids) for ids in lists):
            return False
        if len(neighbors) == len(nodes) and any(len(ids) == 1 for ids in lists):
            return True
        if ambiguous := [row for row in rows if len(row.fields) > 2]:
            is_weighted = all(len(row.fields) <= 3 for row in rows)
            if not is_weighted and len(neighbors) >= len(nodes) - 1 and len({*map(len, lists)}) > 1:
                return True
            raise self.error(
                ambiguous[0],
                "which may be a node with its neighbors or an edge with its weight. Pass format='adjlist' or "
                "format='edgelist' to GraphFile.",
            )
        return False

    def adjacency_list(self, rows: Sequence[Row]) -> nx.Graph:
        self._check_ids(rows, None, "but must be a node and its neighbors, either all integers or all names.")
        graph = nx.parse_adjlist(("\0".join(row.fields) for row in rows), delimiter="\0")
        return nx.relabel_nodes(graph, as_id)

    def edge_list(self, rows: Sequence[Row], uses_weights: bool) -> nx.Graph:
        expected = "but must be `u v` or `u v weight`, where the nodes are either all integers or all names."
        self._check_ids(rows, 2, expected)
        numbers = NumberFormat((field for row in rows for field in row.fields[2:]), self.separator)
        graph = nx.Graph()
        for row in rows:
            if len(row.fields) not in (2, 3):
                raise self.error(row, f"{expected} For an adjacency list, pass format='adjlist' to GraphFile.")
            source, target = map(as_id, row.fields[:2])
            what = f"line {row.line} of {self.path}: weight"
            attributes = {"weight": numbers.read(row.fields[2], what)} if len(row.fields) > 2 else {}
            if uses_weights and graph.edges.get((source, target), attributes) != attributes:
                raise ValueError(f"line {row.line} of {self.path} repeats edge {source}-{target} with another weight.")
            graph.add_edge(source, target, **attributes)
        return graph

    def _check_ids(self, rows: Sequence[Row], width: int | None, expected: str) -> None:
        kinds = [[type(as_id(field)) if field else None for field in row.fields[:width]] for row in rows]
        flat = [kind for of_row in kinds for kind in of_row]
        usual = int if flat.count(int) >= flat.count(str) else str
        for row, of_row in zip(rows, kinds):
            if any(kind is not usual for kind in of_row):
                raise self.error(row, expected)
