"""The page of one run: what ran, what came of it, and the federation behind it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import numpy as np
import yaml

from lightning_fed.callbacks.federation.federation_plots import COLOURS as DEEDS
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.comparison.results import AXES
from lightning_fed.federation.checkpoints.manifest import Manifest, directories_for
from lightning_fed.report.page import Page, Section, not_private
from lightning_fed.report.plots import Line, Plot, Table, bars, curves, heat_map, matrix, network, raster, written
from lightning_fed.report.run_folder import OF_A_CLIENT, RunFolder
from lightning_fed.report.table_page import sections_in

COSTS = {"bytes": AXES["bytes"], "virtual_seconds": AXES["virtual_seconds"]}
STAGE = re.compile(r"^(train|val|valid|validation|test)[/_]")
OVER_CLIENTS = re.compile(r"/((clients|own_split)_(min|mean|max|bottom_tenth|top_tenth)|new_clients)$")
# Of a band.
EDGES = ("/clients_min", "/clients_max", "/own_split_min", "/own_split_max")
# Beyond this, a client is less than a pixel wide.
SHOWN_CLIENTS = 1000


def run_page(run: RunFolder) -> Page:
    """All that its folder tells."""
    title = run.summary.title if run.summary is not None else f"Run {run.folder.name}"
    federation = [] if run.summary is None else [*federation_sections(run.summary)]
    if run.summary is None:
        federation = [
            Section("Federation", "No federation data was recorded: FederationMonitor was not among the callbacks.")
        ]
    first, diagnostics = sections_in(run.folder), [*results(run), *federation]
    if run.is_private or any(section.caution for section in first):
        diagnostics = not_private(diagnostics)
    return Page(title, [*first, what_ran(run), *diagnostics, checkpoints([run]), *configuration(run.config)])


def what_ran(run: RunFolder) -> Section:
    config, summary = yaml.safe_load(run.config) or {}, run.summary
    rows = [["folder", str(run.folder)], ["seed", str(config.get("seed_everything", "unknown"))]]
    if versions := re.findall(r"^# (\S+==\S+)$", run.config, re.MULTILINE):
        rows.append(["versions", ", ".join(versions)])
    if summary is not None and summary.rounds:
        sent = f"{sum(summary.sent_bytes):,} by clients, {summary.server_bytes:,} by the server"
        rows += [["rounds", str(summary.rounds)], ["time", f"{summary.seconds:,.0f} s"], ["bytes sent", sent]]
    return Section("Run summary", table=[["", "of this run"], *rows])


def results(run: RunFolder) -> Iterator[Section]:
    """Each metric over rounds, training and validation together, and what is measured in validation over bytes."""
    columns, logged, rounds = run.history.columns, run.logged, rounds_of(run)
    axes = {"epoch": "epochs", **COSTS}
    if rounds is not None:
        columns, axes = {**columns, "rounds": rounds}, {"rounds": "rounds", **COSTS}
    families: dict[str, list[str]] = {}
    for name in sorted(logged, key=lambda name: (name.startswith("fed/"), not name.startswith("val"))):
        client = OF_A_CLIENT.fullmatch(name)
        if client is None or not {client[1], f"{client[1]}/clients_mean"} & logged.keys():  # else it is in their band
            families.setdefault(OVER_CLIENTS.sub("", STAGE.sub("", name)), []).append(name)
    ends: Table = [["metric", "at the end", "lowest", "highest"]]
    plots = []
    for family, names in families.items():
        finite = {name: logged[name][np.isfinite(logged[name])] for name in names}
        for name, some in finite.items():
            if not (name.endswith(EDGES) and f"{name[:-4]}_mean" in logged):
                extremes = [written(some.min()), written(some.max())] if len(some) else ["", ""]
                ends.append([name, written(logged[name][-1]), *extremes])
        if all(len(np.unique(some)) < 2 for some in finite.values()):
            continue
        names = [name for name in names if name in columns]
        for spent, label in axes.items():
            held_out = [name for name in names if name.startswith("val")]
            shown = held_out if spent in COSTS else names
            if spent in columns and (lines := [*lines_of(columns, shown, spent)]):
                plots.append(curves(f"{family} over {label}", lines, label, family))
    diverged = [name for name, values in logged.items() if not np.isfinite(values).all()]
    note = f"Not finite at some steps, which the plots leave out: {', '.join(diverged)}." if diverged else ""
    yield Section("Results", note, table=ends, plots=plots)


def rounds_of(run: RunFolder) -> np.ndarray | None:
    """The completed rounds at each entry of the history; None without a federation, or if they are unknown."""
    epochs, logged = run.history.columns["epoch"], run.history.columns.get("rounds")
    measured = len(run.logged.get("fed/cohort_size", ()))  # a monitor may skip rounds; a comparison does not
    if logged is not None and ("gradients" in run.history.columns or measured >= np.nanmax(logged)):
        return logged
    strategy = (yaml.safe_load(run.config) or {}).get("trainer", {}).get("strategy")
    per_epoch = strategy.get("init_args", {}).get("rounds_per_epoch") if isinstance(strategy, dict) else None
    return epochs * per_epoch if isinstance(per_epoch, int) else None


def lines_of(columns: dict[str, np.ndarray], names: Sequence[str], spent: str) -> Iterator[Line]:
    """A line a metric; clients' smallest and largest values are the band of their mean."""
    for name in names:
        if name.endswith(EDGES) or np.isfinite(columns[name]).sum() < 2:
            continue
        of_clients = name.removesuffix("_mean") if name.endswith("_mean") else f"{name}/clients"
        low, high = columns.get(f"{of_clients}_min"), columns.get(f"{of_clients}_max")
        if f"{name}/clients_mean" in columns:  # then this is the consensus model's
            low = high = None
        yield Line(name, columns[name], columns[spent], low, high)


def federation_sections(summary: FederationSummary) -> Iterator[Section]:
    """Who holds what, who talks to whom, who trained when, and how clients differ."""
    ids, note = summary.client_ids or [], ""
    clients = ids[:SHOWN_CLIENTS] or range(min(summary.num_clients, SHOWN_CLIENTS))
    if summary.num_clients > SHOWN_CLIENTS:
        note = f"The first {SHOWN_CLIENTS:,} of {summary.num_clients:,} clients."
    if summary.client_metrics or summary.held_out_metrics:
        text = f"At the last validation. {note}".strip()
        yield Section("Client heterogeneity", text, table=client_table(summary), plots=[*client_bars(summary)])
    else:
        how = "With evaluate: both, clients' own models are evaluated too, and shown here."
        yield Section("Client heterogeneity", how)
    if summary.matrices:
        maps = [matrix(name, rows, "data of client", "model of client") for name, rows in summary.matrices.items()]
        yield Section("Each client's model on each client's data", plots=maps)
    plots = [bars("Training samples of each client", clients, summary.samples[:SHOWN_CLIENTS], "client", "samples")]
    if summary.label_counts is not None:
        counts = np.array(summary.label_counts[:SHOWN_CLIENTS])
        plots.append(heat_map("Samples of each class", counts, "client", "class", ids=ids[:SHOWN_CLIENTS]))
    yield Section("Data distribution", note, plots=plots)
    if ids:
        rows = [[name, f"client_{number}"] for number, name in enumerate(ids[:SHOWN_CLIENTS])]
        yield Section("Client ids", note, table=[["id", "in logged names"], *rows])
    yield from who_talks_to_whom(summary)
    if summary.participation:
        seen = np.array([[*map(int, row)] for row in summary.participation], dtype=np.uint8)
        names = [name for _, _, name in DEEDS]
        shown = raster("Client activity", seen, names, summary.rounds_per_column, "round", "client", ids=ids)
        yield Section("Client participation", plots=[shown])
    if summary.staleness:
        title = "Server updates during a client's local training"
        shown = bars(title, range(len(summary.staleness)), summary.staleness, "staleness", "arrivals")
        yield Section("Staleness", plots=[shown])


def client_table(summary: FederationSummary) -> Table:
    """The validation metrics of each client, by id; a client without validation data has empty cells."""
    own, held_out, ids = summary.client_metrics, summary.held_out_metrics, summary.client_ids
    names = [*(own | held_out)]

    def cells(metrics: dict[str, dict[str, float]], client: str) -> list[str]:
        return [written(metrics[name][client]) if client in metrics.get(name, {}) else "" for name in names]

    labels = [name.removesuffix("/clients_mean").replace("/global_model", " (global model)") for name in names]
    rows = [["client", "training samples", *labels]]
    for number, samples in enumerate(summary.samples[:SHOWN_CLIENTS]):
        rows.append([ids[number] if ids else str(number), f"{samples:,}", *cells(own, str(number))])
    others = [*dict.fromkeys(client for values in held_out.values() for client in values)]
    return rows + [[client, "held out", *cells(held_out, client)] for client in others[:SHOWN_CLIENTS]]


def client_bars(summary: FederationSummary) -> Iterator[Plot]:
    """Each metric by client, lowest first. Clients that never train get a plot of their own."""
    ids, first_new = summary.client_ids, summary.num_clients - summary.new_clients
    for name, values in summary.client_metrics.items():
        metric, numbers = name.removesuffix("/clients_mean").removesuffix("/global_model"), [*values]
        own = "the global model on each client" if name.endswith("/global_model") else "each client's own model"
        order = [numbers[place] for place in np.argsort([*values.values()], kind="stable")]  # NaN last
        for whose, is_new in ((own, False), ("each new client's model", True)):
            if group := [client for client in order if (int(client) >= first_new) == is_new]:
                labels = [ids[int(client)] for client in group] if ids else group
                heights = [values[client] for client in group]
                yield bars(f"{metric} of {whose}, lowest first", labels, heights, "client", metric)


def who_talks_to_whom(summary: FederationSummary) -> Iterator[Section]:
    plots: list[Plot] = []
    ids = summary.client_ids or []
    if summary.edges:
        plots.append(network("Communication graph", summary.num_clients, summary.edges, ids=ids))
    if len({*summary.sent_bytes}) > 1:
        sent = summary.sent_bytes[:SHOWN_CLIENTS]
        plots.append(bars("Bytes sent per client", ids[:SHOWN_CLIENTS] or range(len(sent)), sent, "client", "bytes"))
    server = "Clients communicate with a server." if summary.server_bytes else ""
    if plots or server:
        yield Section("Communication topology", server, plots=plots)


def checkpoints(runs: Sequence[RunFolder]) -> Section:
    """Those of all runs, each with the round in which it was written, if its clients lie beside it."""
    rows = []
    for path in (path for run in runs for path in run.checkpoints):
        manifests = filter(None, map(Manifest.read, directories_for(path)))
        rounds = [str(manifest.progress[0]) for manifest in manifests]
        rows.append([str(path), f"{path.stat().st_size / 1e6:.2f} MB", ", ".join(rounds)])
    if not rows:
        return Section("Checkpoints", "None were written.")
    return Section("Checkpoints", table=[["file", "size", "round"], *rows])


def configuration(config: str) -> Iterator[Section]:
    if config:
        yield Section("Configuration", "To repeat the run: lightning-fed fit --config FILE.", code=config)
