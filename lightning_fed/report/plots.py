"""The plots of a page, each with its numbers as a table: for who cannot see or point, and for who wants to copy them.

Shapes: N = clients, K = classes, E = epochs.

Every colour has a contrast of 3 or more on white and on the dark page (WCAG 2.2, 1.4.11); text gets its colour from the
page.
"""

from __future__ import annotations

import html
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

if TYPE_CHECKING:
    from plotly.graph_objects import Figure

Table = list[list[str]]

COLOURS = (
    "#2f74c8", "#d1541f", "#1f8a5b", "#a34fc4", "#b3721a", "#c93a6b", "#2a8599", "#6f7f1e", "#6a63d9", "#7a7f87",
)  # fmt: skip
GREY = COLOURS[-1]
GRID = "rgba(128, 128, 128, 0.25)"
AXIS = {"gridcolor": GRID, "zeroline": False, "linecolor": GREY, "automargin": True}
# More are less than a pixel each.
MOST_POINTS = 1000
MOST_ROWS = 25


@dataclass(frozen=True)
class Plot:
    """A plot, what it shows in one line, and its numbers, head first."""

    title: str
    figure: Figure
    numbers: Table


@dataclass(frozen=True)
class Line:
    """A curve ``[E]``, perhaps within a band; a level without ``x`` is drawn from side to side."""

    name: str
    y: np.ndarray
    x: np.ndarray | None = None
    low: np.ndarray | None = None
    high: np.ndarray | None = None


def literal(text: str) -> str:
    """Escape a name, because Plotly renders HTML tags in text."""
    return html.escape(text, quote=False)


def figure_of(traces: Sequence[Any], x: str = "", y: str = "", **layout: Any) -> Figure:
    """What all plots share. Text is the page's, so that it can be read in light and dark."""
    from plotly.graph_objects import Figure

    return Figure(
        list(traces),
        {
            "template": "none",
            "paper_bgcolor": "rgba(0,0,0,0)",
            "plot_bgcolor": "rgba(0,0,0,0)",
            "font": {"family": "system-ui, sans-serif", "size": 13},
            "margin": {"l": 10, "r": 10, "t": 10, "b": 10},
            "legend": {"orientation": "h", "yanchor": "bottom", "y": 1.02, "x": 0},
            "xaxis": {"title": {"text": literal(x)}, **AXIS},
            "yaxis": {"title": {"text": literal(y)}, **AXIS},
            "dragmode": False,
            **layout,
        },
    )


def curves(title: str, lines: Sequence[Line], x: str, y: str, scale: Literal["linear", "log"] = "linear") -> Plot:
    """Lines and bands over the same abscissa."""
    drawn = [line.x for line in lines if line.x is not None]
    sides = (0.0 if scale == "linear" else min(x[0] for x in drawn), max((x[-1] for x in drawn), default=1.0))
    levels = [line.name for line in lines if line.x is None]
    traces: list[Any] = []
    numbers: Table = []
    for number, line in enumerate(lines):
        if line.x is None:
            traces.append(level(line, sides, "dot" if levels.index(line.name) % 2 else "dash"))
            numbers.append([line.name, "", written(line.y[0]), "", ""])
            continue
        known = np.flatnonzero(np.isfinite(line.y) & np.isfinite(line.x))
        style = {"color": COLOURS[number % len(COLOURS)], "dash": "solid" if number < len(COLOURS) else "dot"}
        traces += curve(line, known[spread(len(known), MOST_POINTS)], style)
        edges = line.low, line.high
        for place in known[spread(len(known), max(2, MOST_ROWS // len(lines)))]:
            band = ["" if edge is None or np.isnan(edge[place]) else written(edge[place]) for edge in edges]
            numbers.append([line.name, written(line.x[place]), written(line.y[place]), *band])
    head = ["", x, y, "lowest", "highest"]
    figure = figure_of(traces, x, y, showlegend=len(lines) > 1)
    if scale == "log":
        figure.update_xaxes(type="log", dtick=1)
    return Plot(title, figure, [head, *numbers])


def level(line: Line, sides: tuple[float, float], dash: str) -> Any:
    """From side to side."""
    from plotly.graph_objects import Scatter

    style = {"color": GREY, "dash": dash}
    return Scatter(x=sides, y=[line.y[0]] * 2, mode="lines", line=style, name=literal(line.name))


def curve(line: Line, places: np.ndarray, style: dict[str, Any]) -> Iterator[Any]:
    """Some points of a line, and behind it those of its band."""
    from plotly.graph_objects import Scatter

    assert line.x is not None
    x, group = line.x[places], {"legendgroup": line.name}
    if line.low is not None and line.high is not None:
        red, green, blue = (int(style["color"][at : at + 2], 16) for at in (1, 3, 5))
        edge = {"mode": "lines", "line": {"width": 0}, "hoverinfo": "skip", "showlegend": False, **group}
        yield Scatter(x=x, y=line.high[places], **edge)
        yield Scatter(x=x, y=line.low[places], fill="tonexty", fillcolor=f"rgba({red}, {green}, {blue}, 0.15)", **edge)
    mode = "lines" if len(places) > 1 else "markers"
    marker = {"color": style["color"]}
    yield Scatter(x=x, y=line.y[places], mode=mode, line=style, marker=marker, name=literal(line.name), **group)


def bars(title: str, x: Sequence[Any], y: Sequence[float], x_label: str, y_label: str) -> Plot:
    """A bar each, such as one of each client."""
    from plotly.graph_objects import Bar

    labels = [literal(str(each)) for each in x]
    figure = figure_of([Bar(x=labels, y=[*y], marker={"color": COLOURS[0]})], x_label, y_label, bargap=0.15)
    figure.update_xaxes(type="category", showgrid=False, nticks=20)
    rows = [[str(x[place]), written(y[place])] for place in spread(len(y), MOST_ROWS)]
    return Plot(title, figure, [[x_label, y_label], *rows])


def against_truth(title: str, groups: Sequence[Sequence[float]], target: str) -> Plot:
    """Each group's mean prediction against the mean and deviation of its true values."""
    from plotly.graph_objects import Scatter

    x, y, deviations = zip(*groups)
    ends, head = [min(x + y), max(x + y)], [f"predicted {target}", f"true {target}", "standard deviation"]
    diagonal = Scatter(x=ends, y=ends, mode="lines", line={"color": GREY, "dash": "dash"}, hoverinfo="skip")
    points = Scatter(x=x, y=y, error_y={"array": deviations}, mode="markers", marker={"color": COLOURS[0]}, name="")
    figure = figure_of([diagonal, points], head[0], head[1], showlegend=False)
    return Plot(title, figure, [head, *([*map(written, group)] for group in groups)])


def heat_map(title: str, counts_NK: np.ndarray, x: str, y: str, *, ids: Sequence[str] = ()) -> Plot:
    """Clients from left to right, classes from below; nothing has no colour."""
    from plotly.graph_objects import Heatmap

    scale = [[0, "rgba(47, 116, 200, 0)"], [1, COLOURS[0]]]
    figure = figure_of([Heatmap(z=counts_NK.T, colorscale=scale, colorbar={"thickness": 12, "outlinewidth": 0})], x, y)
    figure.update_xaxes(showgrid=False, **ticks_of(ids)).update_yaxes(showgrid=False)
    ids = ids or [*map(str, range(len(counts_NK)))]
    shown = spread(len(counts_NK), MOST_ROWS)
    head = [x, *(f"{y} {number}" for number in range(counts_NK.shape[1]))]
    return Plot(title, figure, [head, *([ids[client], *map(str, counts_NK[client])] for client in shown)])


def matrix(title: str, rows: dict[str, dict[str, float]], x: str, y: str) -> Plot:
    """A heat map of values by the names of their row and column."""
    from plotly.graph_objects import Heatmap

    names, columns = [*rows], [*dict.fromkeys(name for row in rows.values() for name in row)]
    values = [[row.get(name) for name in columns] for row in rows.values()]
    figure = figure_of([Heatmap(z=values, colorscale="Viridis", colorbar={"thickness": 12, "outlinewidth": 0})], x, y)
    figure.update_xaxes(showgrid=False, **ticks_of(columns))
    figure.update_yaxes(showgrid=False, autorange="reversed", **ticks_of(names))
    numbers = [
        [names[place], *("" if value is None else written(value) for value in values[place])]
        for place in spread(len(names), MOST_ROWS)
    ]
    return Plot(title, figure, [[y, *columns], *numbers])


def raster(
    title: str, seen: np.ndarray, names: Sequence[str], per_column: int, x: str, y: str, *, ids: Sequence[str] = ()
) -> Plot:
    """What each client did ``[N, columns]``: 0, or from 1 the place of a name, of which each has its colour."""
    from plotly.graph_objects import Heatmap, Scatter

    used = [number for number in range(1, len(names) + 1) if (seen == number).any()]
    scale: list[list[Any]] = [[0, "rgba(0, 0, 0, 0)"], [1 / (len(names) + 1), "rgba(0, 0, 0, 0)"]]
    for number in range(1, len(names) + 1):
        scale += [[edge / (len(names) + 1), COLOURS[number - 1]] for edge in (number, number + 1)]
    limits = {"zmin": -0.5, "zmax": len(names) + 0.5, "colorscale": scale, "showscale": False, "hoverinfo": "skip"}
    cells = Heatmap(z=seen, x0=(per_column + 1) / 2, dx=per_column, **limits)
    legend = [
        Scatter(x=[None], y=[None], mode="markers", name=names[number - 1], marker={"color": COLOURS[number - 1]})
        for number in used
    ]
    figure = figure_of([cells, *legend], x, y, showlegend=True)
    figure.update_xaxes(showgrid=False).update_yaxes(showgrid=False, autorange="reversed", **ticks_of(ids))
    clients = zip(ids or map(str, range(len(seen))), seen)
    rows = [[client, *(str((row == number).sum()) for number in used)] for client, row in clients]
    unit = f"{x}s" if per_column == 1 else f"spans of {per_column} {x}s"
    head = [y, *(f"{names[number - 1]}, {unit}" for number in used)]
    return Plot(title, figure, [head, *(rows[place] for place in spread(len(rows), MOST_ROWS))])


def network(title: str, num_clients: int, edges: Sequence[tuple[int, int]], *, ids: Sequence[str] = ()) -> Plot:
    """Clients on a circle."""
    from plotly.graph_objects import Scatter

    angles = np.pi / 2 - 2 * np.pi * np.arange(num_clients) / num_clients
    x, y = np.cos(angles), np.sin(angles)
    ends = [[place[one], place[other], None] for place in (x, y) for one, other in edges]
    along = [[value for end in half for value in end] for half in (ends[: len(edges)], ends[len(edges) :])]
    joints = Scatter(x=along[0], y=along[1], mode="lines", line={"color": GREY, "width": 1}, hoverinfo="skip")
    beside = {"textposition": "top center", "textfont": {"color": GREY}, "cliponaxis": False} if ids else {}
    ids = ids or [*map(str, range(num_clients))]
    size = max(8, min(26, 600 / num_clients))
    nodes = Scatter(
        x=x,
        y=y,
        mode="markers+text" if num_clients <= 40 else "markers",
        text=[*map(literal, ids)],
        marker={"color": COLOURS[0], "size": size},
        textfont={"color": "#ffffff", "size": 12},
        hovertemplate="client %{text}<extra></extra>",
    ).update(beside)
    figure = figure_of([joints, nodes], showlegend=False)
    figure.update_xaxes(visible=False).update_yaxes(visible=False, scaleanchor="x")
    neighbours: list[list[str]] = [[] for _ in range(num_clients)]
    for one, other in edges:
        neighbours[one].append(ids[other])
        neighbours[other].append(ids[one])
    rows = [[ids[client], ", ".join(neighbours[client])] for client in spread(num_clients, MOST_ROWS)]
    return Plot(title, figure, [["client", "neighbours"], *rows])


def ticks_of(ids: Sequence[str]) -> dict[str, Any]:
    """Settings of an axis of clients that show their ids, if they have any."""
    places = spread(len(ids), 20).tolist()
    return {"tickvals": places, "ticktext": [literal(ids[place]) for place in places]} if ids else {}


def spread(count: int, most: int) -> np.ndarray:
    """At most so many of ``0 .. count - 1``, evenly, the first and the last among them."""
    return np.unique(np.linspace(0, count - 1, min(count, most)).round().astype(int))


def written(value: float) -> str:
    """Large numbers with commas, others with four digits that count."""
    if not math.isfinite(value):
        return f"diverged ({value})"
    return f"{value:,.0f}" if value == int(value) or abs(value) >= 10_000 else f"{value:.4g}"
