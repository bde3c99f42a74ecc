"""Tables, plots and pages show all that was logged, and show names as they were written."""

from __future__ import annotations

import csv
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from lightning_fed.callbacks.federation.federation_plots import draw_bytes, draw_progress
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.callbacks.figures import new_figure, save_figure
from lightning_fed.comparison.names import variant_folders
from lightning_fed.comparison.results import History, Results, as_latex, as_markdown
from lightning_fed.report.plots import Line, curves, raster
from lightning_fed.report.run_folder import RunFolder
from lightning_fed.report.run_page import client_bars, client_table, federation_sections, results

NAMES = ["+SAM", "'=SUM(A1)", "$5 for 10% of $50", "_old", "größer\nzwei"]
TRAINER: Any = SimpleNamespace(
    loggers=[], fit_loop=SimpleNamespace(epoch_loop=SimpleNamespace(_batches_that_stepped=0))
)


def test_names_survive_the_files_of_a_comparison(tmp_path: Path) -> None:
    metric = "-$a_$"
    history = History(dict.fromkeys(("epoch", "bytes", "virtual_seconds", metric), np.ones(1)))
    written = Results({name: [history] for name in NAMES}, metric, "max")
    written.write(tmp_path)
    assert Results.read(tmp_path).table() == written.table()
    assert [text.get_text() for text in written.draw().legends[0].texts] == NAMES
    with open(tmp_path / "results.csv", newline="", encoding="utf-8") as file:
        assert not [cell for row in csv.reader(file) for cell in row if cell[0] in "=+-@"]


def test_markup_in_names_is_escaped() -> None:
    assert as_markdown([["a|<b>*c*", "_d_e\nf"]]).startswith(r"| a\|\<b\>\*c\* | \_d_e f |")
    escaped = r"{[}a{]} \$\textbackslash{}b\{\}\textasciicircum{}\textless{}-{}-"
    assert escaped + r" \\" in as_latex([["head"], [r"[a] $\b{}^<--"]])
    figure = curves("title", [Line("<b>&", np.ones(2), np.arange(2.0))], "x", "<i>").figure
    assert (figure.data[0].name, figure.layout.yaxis.title.text) == ("&lt;b&gt;&amp;", "&lt;i&gt;")


def test_each_variant_has_its_own_folder_inside_the_output(tmp_path: Path) -> None:
    names = ["a: b", "../x", "/x", "..", "", "a/b", "a_b", "table.md", "Ring", "ring", "ü" * 200]
    folders = variant_folders(tmp_path, names)
    for folder in folders.values():
        folder.mkdir()
    assert len({name.name.casefold() for name in tmp_path.iterdir()} - {"table.md"}) == len(names)
    assert folders["a: b"].name == "a: b" and variant_folders(tmp_path, ["ring"])["ring"] == folders["ring"]
    tmp_path.joinpath("top 1/10/seed=0").mkdir(parents=True)  # as earlier releases stored it
    assert variant_folders(tmp_path, ["top 1/10"]) == {"top 1/10": tmp_path / "top 1" / "10"}


def test_a_runs_page_has_every_logged_value(tmp_path: Path) -> None:
    rows = [
        "epoch,step,lr,loss,broken,bytes,note",
        ",0,8,,,,",
        "0,0,,9,nan,,text",
        "0,1,,2,,5,",
        ",2,4,,,,",
        "1,2,,nan,,,",
    ]
    tmp_path.joinpath("metrics.csv").write_text("\n".join(rows))
    run = RunFolder.read(tmp_path)
    assert run is not None and run.history.columns["lr"].tolist() == [8, 4]
    [section] = results(run)
    assert section.table[1:] == [
        ["lr", "4", "4", "8"],
        ["loss", "diverged (nan)", "2", "9"],
        ["broken", "diverged (nan)", "", ""],
        ["bytes", "5", "5", "5"],
    ]


def test_new_clients_have_their_own_bars() -> None:
    accuracies = {"val/acc": {"0": 0.9, "1": 0.8, "2": 0.5}}
    summary = FederationSummary("run", 3, [4, 4, 4], client_metrics=accuracies, client_ids=[*"abc"], new_clients=1)
    trained, new = client_bars(summary)
    assert trained.numbers[1:] == [["b", "0.8"], ["a", "0.9"]]
    assert new.numbers[1:] == [["c", "0.5"]] and "new client" in new.title


def test_a_log_without_epochs_has_a_page(tmp_path: Path) -> None:
    tmp_path.joinpath("metrics.csv").write_text("step,loss\n0,3\n1,2\n")
    run = RunFolder.read(tmp_path)
    assert run is not None and next(results(run)).table[1:] == [["loss", "2", "2", "3"]]


def test_plots_of_a_fit_show_names_literally(tmp_path: Path) -> None:
    figure = draw_bytes({name: [(1, 10, 0.5)] for name in NAMES}, has_server=True)
    figure.suptitle(NAMES[2])
    assert save_figure(TRAINER, tmp_path, "bytes", figure).is_file()
    assert [text.get_text() for text in figure.axes[0].get_legend().texts] == sorted(NAMES)


def test_a_plotting_failure_only_warns(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="could not be drawn"):
        assert draw_progress({}, []).texts[0].get_text() == "This plot could not be drawn."
    tmp_path.joinpath("file").touch()
    with pytest.warns(UserWarning, match="could not be saved"):
        save_figure(TRAINER, tmp_path / "file", "plot", new_figure(1, 1))


def test_validation_results_are_listed_by_client_id() -> None:
    metrics = {"val/acc/clients_mean": {"1": 0.75}}
    summary = FederationSummary("", 2, [10, 20], client_metrics=metrics, client_ids=["Oslo", "Rome"])
    assert client_table(summary) == [
        ["client", "training samples", "val/acc"],
        ["Oslo", "10", ""],
        ["Rome", "20", "0.75"],
    ]
    summary.held_out_metrics = {"val/acc/clients_mean": {"Bern": 0.5}}
    summary.matrices = {"val/acc": {"Oslo": {"Rome": 0.25}, "Rome": {"Rome": 0.75}}}
    clients, crossed, *_ = federation_sections(summary)
    assert clients.table[-1] == ["Bern", "held out", "0.5"]
    assert crossed.plots[0].numbers == [["model of client", "Rome"], ["Oslo", "0.25"], ["Rome", "0.75"]]


@pytest.mark.parametrize(("per_column", "unit"), [(1, "rounds"), (3, "spans of 3 rounds")])
def test_activity_is_counted_in_the_unit_of_its_columns(per_column: int, unit: str) -> None:
    plot = raster("Activity", np.array([[1, 0, 1]]), ["trained"], per_column, "round", "client")
    assert plot.numbers == [["client", f"trained, {unit}"], ["0", "2"]]
