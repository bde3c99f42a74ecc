"""The figures of a federation: who holds what, who talks to whom, who trained when, and what came of it.

Shapes: N = clients, K = classes, R = rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from lightning_fed.callbacks.figures import literal_legend, new_figure, or_placeholder, plot_line
from lightning_fed.federation.algorithm import Arrival
from lightning_fed.topology import Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

LOG_SCALE_FROM_RATIO = 30
# Beyond this, several rounds share one column of pixels.
PARTICIPATION_COLUMNS = 600
# Beyond this, gaps between the cells would leave little of them.
CLIENTS_OR_ROUNDS_WITH_GAPS = 100

# (round, bytes sent until then, value)
Points = list[tuple[int, int, float]]

# What a client did in a round: bits of one number, since it may have done several things.
TRAINED, AGGREGATED, JOINED, LEFT, OFFLINE = 1, 2, 4, 8, 16
# How that is drawn: bits that must all be set, colour, and name in the legend; a later line covers an earlier one.
COLOURS = (
    (OFFLINE, "0.88", "offline"),
    (TRAINED, "tab:blue", "trained"),
    (AGGREGATED, "tab:orange", "aggregated"),
    (TRAINED | AGGREGATED, "tab:purple", "trained and aggregated"),
    (JOINED, "tab:green", "came online"),
    (LEFT, "tab:red", "went offline"),
)


@or_placeholder
def draw_labels(counts_NK: np.ndarray) -> Figure:
    """Who holds how much, above a heat map of who holds which classes."""
    from matplotlib.ticker import MaxNLocator

    num_clients, num_classes = counts_NK.shape
    figure = new_figure(width=min(5 + num_clients / 16, 12), height=min(3.5 + num_classes / 6, 9))
    top, axes = figure.subplots(2, 1, sharex=True, height_ratios=[1, 1 + num_classes / 8])
    top.bar(range(num_clients), counts_NK.sum(axis=1), width=0.8, color="tab:blue")
    top.set(ylabel="samples", title="Label distribution per client")
    top.spines[["top", "right"]].set_visible(False)
    image = axes.imshow(counts_NK.T, aspect="auto", origin="lower", cmap="Blues", vmin=0, interpolation="nearest")
    axes.xaxis.set_major_locator(MaxNLocator(nbins=10, integer=True, min_n_ticks=1))
    axes.yaxis.set_major_locator(MaxNLocator(nbins=10, integer=True, min_n_ticks=1))
    axes.set(xlabel="client", ylabel="class")
    axes.spines[:].set_visible(False)
    figure.colorbar(image, ax=axes, label="samples per class").outline.set_visible(False)
    return figure


@or_placeholder
def draw_topology(topology: Topology, num_clients: int) -> Figure:
    """The graph, large enough for every client to be told from its neighbours."""
    side = 4 + num_clients / 16
    figure = new_figure(side, side)
    axes = topology.plot(num_clients, figure.add_subplot(aspect="equal"))
    axes.title.set_fontsize(6 + side)
    return figure


@or_placeholder
def draw_progress(accuracies: dict[str, Points], consensus_distances: Points) -> Figure:
    """Two panels over the same rounds: validation accuracy, and consensus distance."""
    from matplotlib.ticker import MaxNLocator

    figure = new_figure(7, 6 if accuracies else 3.2)
    panels = figure.subplots(2 if accuracies else 1, 1, sharex=True, squeeze=False)[:, 0]
    if accuracies:
        plot_accuracies(panels[0], accuracies, x=0)
    rounds, _, distances = zip(*consensus_distances)
    bottom = panels[-1]
    plot_line(bottom, rounds, distances, color="C3")
    if min(distances) > 0 and max(distances) / min(distances) > LOG_SCALE_FROM_RATIO:
        bottom.set_yscale("log")
    else:
        bottom.set_ylim(bottom=0)
    bottom.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    bottom.set(xlabel="round", ylabel="consensus distance\n(norm of parameters)")
    return figure


@or_placeholder
def draw_bytes(accuracies: dict[str, Points], has_server: bool) -> Figure:
    """What an accuracy costs."""
    from matplotlib.ticker import EngFormatter

    figure = new_figure(7, 4)
    axes = figure.add_subplot()
    plot_accuracies(axes, accuracies, x=1)
    axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    axes.set_xlim(left=0)
    axes.set_xlabel("bytes sent by clients and server" if has_server else "bytes sent by clients")
    return figure


def raster_of(deeds_NR: np.ndarray) -> tuple[np.ndarray, int]:
    """What is seen of what clients did: where it is several things, or several rounds, the later of ``COLOURS``.

    Args:
        deeds_NR: uint8, what each client did in each round, as bits.

    Returns:
        uint8 ``[N, columns]``, 0 or a place in ``COLOURS`` from 1; and the rounds that share a column.
    """
    num_rounds = deeds_NR.shape[1]
    seen_NR = np.zeros_like(deeds_NR)
    for number, (bits, _, _) in enumerate(COLOURS, start=1):
        seen_NR[(deeds_NR & bits) == bits] = number
    per_column = -(-num_rounds // PARTICIPATION_COLUMNS)
    return np.maximum.reduceat(seen_NR, np.arange(0, num_rounds, per_column), axis=1), per_column


@or_placeholder
def draw_participation(rounds: list[int], seen: np.ndarray, per_column: int) -> Figure:
    """Who trained when: a raster of clients against rounds.

    Args:
        rounds: sorted, from 1.
        seen: of :func:`raster_of`, and ``per_column`` likewise.
    """
    from matplotlib.colors import ListedColormap
    from matplotlib.patches import Patch
    from matplotlib.ticker import MaxNLocator

    num_clients, num_rounds = len(seen), len(rounds)
    # Two rows of pixels a client at least.
    height = max(min(2.5 + num_clients / 16, 8), 1.5 + num_clients / 75)
    figure = new_figure(width=min(5 + num_rounds / 16, 11), height=height)
    axes = figure.add_subplot()
    colours = ListedColormap(["white", *(colour for _, colour, _ in COLOURS)])
    extent = rounds[0] - 0.5, rounds[0] - 0.5 + per_column * seen.shape[1], num_clients - 0.5, -0.5
    axes.imshow(seen, aspect="auto", cmap=colours, vmin=0, vmax=len(COLOURS), interpolation="nearest", extent=extent)
    axes.set_xlim(rounds[0] - 0.5, rounds[-1] + 0.5)
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(nbins=10, steps=[1, 2, 5, 10], integer=True, min_n_ticks=1))
    axes.set(xlabel="round", ylabel="client")
    axes.spines[:].set_color("0.8")
    if max(num_clients, num_rounds) <= CLIENTS_OR_ROUNDS_WITH_GAPS:
        axes.set_xticks(np.arange(rounds[0], rounds[-1]) + 0.5, minor=True)
        axes.set_yticks(np.arange(num_clients - 1) + 0.5, minor=True)
        axes.grid(which="minor", color="white", linewidth=0.8)
        axes.tick_params(which="minor", length=0)
    shown = [
        Patch(facecolor=colour, label=label)
        for number, (_, colour, label) in enumerate(COLOURS, start=1)
        if (seen == number).any()
    ]
    figure.legend(handles=shown, loc="outside lower center", ncols=min(len(shown), 3), frameon=False)
    return figure


@or_placeholder
def draw_timeline(arrivals: Sequence[Arrival]) -> Figure:
    """When each client has trained, in the colour of the version from which it had begun, and how old that was then."""
    from matplotlib.ticker import MaxNLocator

    seconds, clients, versions, staleness = (np.array(column) for column in zip(*arrivals))
    last_seen: dict[int, float] = {}
    began = []
    for arrival in arrivals:  # a client goes on at once
        began.append(last_seen.get(arrival.client, 0.0))
        last_seen[arrival.client] = arrival.seconds
    num_clients = clients.max() + 1
    figure = new_figure(9, min(4.5 + num_clients / 16, 11))
    top, bottom = figure.subplots(2, 1, height_ratios=[2 + num_clients / 20, 1])
    width = 0.8 * top.get_window_extent().height / num_clients * 72 / figure.dpi
    lines = top.hlines(clients, began, seconds, linewidth=width, array=versions, cmap="viridis")
    if np.bincount(clients).max() <= CLIENTS_OR_ROUNDS_WITH_GAPS:
        top.plot(seconds, clients, "|", color="white", markersize=width)
    top.set(xlabel="virtual seconds", ylabel="client", xlim=(0, seconds.max()), ylim=(num_clients - 0.5, -0.5))
    top.yaxis.set_major_locator(MaxNLocator(nbins=10, integer=True, min_n_ticks=1))
    figure.colorbar(lines, label="starting model version").outline.set_visible(False)
    bottom.hist(staleness, bins=np.arange(staleness.max() + 2) - 0.5, color="tab:blue", edgecolor="white")
    bottom.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    bottom.set(xlabel="staleness (server updates during local training)", ylabel="arrivals")
    for axes in (top, bottom):
        axes.spines[["top", "right"]].set_visible(False)
    return figure


@or_placeholder
def draw_matrices(matrices: dict[str, dict[str, dict[str, float]]]) -> Figure:
    """A heat map per metric of each client's model on each client's data."""
    width = min(len(matrices), 3)
    height = -(-len(matrices) // width)
    figure = new_figure(width=5.5 * width, height=4.5 * height)
    for place, (name, rows) in enumerate(matrices.items(), 1):
        axes = figure.add_subplot(height, width, place)
        columns = [*dict.fromkeys(column for row in rows.values() for column in row)]
        values = np.array([[row.get(column, np.nan) for column in columns] for row in rows.values()])
        image = axes.imshow(values, aspect="auto", cmap="Blues", interpolation="nearest")
        for axis, ids in ((axes.xaxis, columns), (axes.yaxis, [*rows])):
            step = 1 + len(ids) // 20
            axis.set_ticks(range(0, len(ids), step), ids[::step], parse_math=False)
        axes.tick_params("x", labelrotation=90 * (sum(map(len, columns)) > 30))
        for (y, x), value in np.ndenumerate(values) if max(values.shape) <= 8 else ():
            color = "white" if np.asarray(image.norm(np.asarray(value))) > 0.6 else "black"
            axes.text(x, y, f"{value:.3g}", ha="center", va="center", color=color, fontsize=8)
        axes.set(xlabel="data of client", ylabel="model of client")
        axes.set_title(name, parse_math=False)
        figure.colorbar(image, ax=axes)
    return figure


def label_clients(figure: Figure, ids: Sequence[str]) -> None:
    """Show ids in place of the clients' numbers, on every axis named ``client`` and on the nodes of a graph."""
    names: dict[float, str] = {number: name.replace("$", r"\$") for number, name in enumerate(ids)}
    for axes in figure.axes:
        for axis in (axes.xaxis, axes.yaxis):
            if axis.get_label_text() == "client":
                axis.set_major_formatter(lambda value, _: names.get(value, ""))
                axis.set_tick_params(labelrotation=45 * (axis is axes.xaxis))
        for text in () if axes.axison else axes.texts:
            if text.get_text().isdecimal():
                text.set(text=names[int(text.get_text())], bbox={"boxstyle": "round", "color": "C0"}, clip_on=False)


def plot_accuracies(axes: Axes, accuracies: dict[str, Points], x: int) -> None:
    """One line for each metric, one band from each ``..._min`` to its ``..._max``; ``x`` is the abscissa in a point."""
    bands = {name: f"{name.removesuffix('_min')}_max" for name in accuracies if name.endswith("_min")}
    entries: list[tuple[object, str]] = []
    for name, points in sorted(accuracies.items()):
        places, values = [point[x] for point in points], [point[2] for point in points]
        if name in bands and bands[name] in accuracies:
            largest, label = [point[2] for point in accuracies[bands[name]]], f"{name.removesuffix('_min')}, range"
            band = axes.fill_between(places, values, largest, color="0.5", alpha=0.2, linewidth=0, label=label)
            entries.append((band, label))
        elif name not in bands.values():
            plot_line(axes, places, values, label=name)
            entries.append((axes.lines[-1], name))
    axes.set_ylabel("validation accuracy")
    if len(accuracies) > 1:
        literal_legend(axes, entries)
