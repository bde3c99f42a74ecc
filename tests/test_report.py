"""The page of a run or a comparison: what it tells, what it refuses, and what a real browser makes of it."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import CSVLogger

from lightning_fed import FedAvgStrategy, FedBuffStrategy, GossipStrategy, Uniform, VirtualClock
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.cli.report import main
from lightning_fed.comparison.results import History, Results
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier
from lightning_fed.report import write_report
from lightning_fed.report.run_folder import RunFolder, history_of
from lightning_fed.report.run_page import run_page

pytestmark = pytest.mark.integration

N = 5
BROWSER = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# A frame may be as narrow as a phone, a window may not. It shows what the page in it says of itself.
FRAME = """<!DOCTYPE html><meta name="color-scheme" content="light dark"><output></output>
<script>addEventListener("message", event => document.querySelector("output").textContent = event.data);</script>
<iframe src="report.html" style="width: {width}px; height: 900px; border: 0"></iframe>"""
# At the end of a copy of the page: what the browser has made of it.
PROBE = """<script>
addEventListener("load", () => {
  const numbers = color => color.match(/[\\d.]+/g).map(Number);
  const light = color => numbers(color).slice(0, 3).map(c => c / 255)
    .map(c => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4).reduce((s, c, i) => s + c * [0.2126, 0.7152, 0.0722][i], 0);
  const behind = node => { const color = getComputedStyle(node).backgroundColor;
    return numbers(color)[3] === 0 ? behind(node.parentElement) : color; };
  const contrast = node => { const style = getComputedStyle(node), svg = node instanceof SVGElement;
    const both = [svg ? style.fill : style.color, behind(svg ? node.closest("div") : node)].map(light).sort((a, b) => b - a);
    return (both[0] + 0.05) / (both[1] + 0.05); };
  const texts = [...document.querySelectorAll("h1, h2, p, a, th, td, summary, figcaption, pre, .main-svg text")]
    .filter(node => node.textContent.trim() && !node.closest(".scatterlayer"));
  const plots = [...document.querySelectorAll(".js-plotly-plot")];
  parent.postMessage(JSON.stringify({
    width: innerWidth, needed: document.documentElement.scrollWidth,
    dark: matchMedia("(prefers-color-scheme: dark)").matches,
    contrast: Math.min(...texts.map(contrast)), texts: texts.length, plots: plots.length,
    empty: plots.filter(plot => !plot.querySelector(".trace, .hm image, .point")).length,
    unreachable: [...document.querySelectorAll(".scroll")].filter(node => node.tabIndex < 0).length,
  }), "*");
});
</script>"""  # noqa: E501


def fit(folder: Path, strategy: Any) -> Path:
    """A short run; returns its folder."""
    trainer = Trainer(
        strategy=strategy,
        callbacks=[FederationMonitor()],
        logger=CSVLogger(folder, name="run", version=0),
        max_epochs=3,
        accelerator="cpu",
        devices=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(ImageClassifier("mlp", lr=0.1), DigitsDataModule(num_clients=N))
    return folder / "run" / "version_0"


@pytest.fixture(scope="module")
def gossip(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return fit(tmp_path_factory.mktemp("gossip"), GossipStrategy(num_clients=N, evaluate="both"))


def titles(folder: Path) -> dict[str, list[str]]:
    """Of the sections, and of the plots in each."""
    run = RunFolder.read(folder)
    assert run is not None
    return {section.title: [plot.title for plot in section.plots] for section in run_page(run).sections}


def test_a_run_of_gossip_tells_who_holds_what_and_who_talks_to_whom(gossip: Path) -> None:
    shown = titles(gossip)
    assert {"acc over rounds", "acc over bytes sent", "loss over rounds"} <= {*shown["Results"]}
    assert shown["Data distribution"] == ["Training samples of each client", "Samples of each class"]
    assert shown["Communication topology"] == ["Communication graph"]
    assert shown["Client heterogeneity"][0].startswith("val/loss of each client")
    assert "Client participation" not in shown  # all of them, always


def test_the_numbers_behind_the_pictures_are_those_of_the_run(gossip: Path) -> None:
    summary = FederationSummary.read(gossip / "federation" / "federation.json")
    run = RunFolder.read(gossip)
    assert run is not None and summary.title == f"Gossip on Digits, {N} clients"
    assert np.sum(summary.label_counts, axis=1).tolist() == summary.samples and sum(summary.samples) == 1197
    assert summary.edges is not None and len(summary.edges) == N and summary.rounds == 3
    assert sum(summary.sent_bytes) == run.history.end("bytes") and summary.server_bytes == 0
    accuracies = [*summary.client_metrics["val/acc/clients_mean"].values()]
    assert len(accuracies) == N
    for name, value in {"mean": np.mean(accuracies), "min": min(accuracies), "max": max(accuracies)}.items():
        assert run.history.end(f"val/acc/clients_{name}") == pytest.approx(value)


def test_a_cohort_and_a_server_that_does_not_wait_have_plots_of_their_own(tmp_path: Path) -> None:
    sampled = titles(fit(tmp_path / "sampled", FedAvgStrategy(num_clients=N, cohort_size=2)))
    assert sampled["Client participation"] == ["Client activity"]
    clock = VirtualClock(Uniform(0.1, 0.5))
    waiting = titles(fit(tmp_path / "buffer", FedBuffStrategy(buffer_size=2, num_clients=N, clock=clock)))
    assert len(waiting["Staleness"]) == 1 and "acc over virtual seconds" in waiting["Results"]


def test_what_was_logged_last_in_an_epoch_counts_and_clients_become_a_band() -> None:
    rows = [
        {"epoch": "0", "step": "1", "loss": "3", "acc/client_0": "", "acc/client_1": ""},
        {"epoch": "0", "step": "2", "loss": "2", "acc/client_0": "0.5", "acc/client_1": "0.25"},
        {"epoch": "1", "step": "3", "loss": "", "acc/client_0": "0.75", "acc/client_1": "1"},
    ]
    columns = history_of(rows).columns
    assert columns["epoch"].tolist() == [1, 2]
    np.testing.assert_array_equal(columns["loss"], [2, np.nan])
    assert (columns["acc/clients_min"].tolist(), columns["acc/clients_max"].tolist()) == ([0.25, 0.75], [0.5, 1.0])


def comparison(folder: Path) -> Path:
    """Two variants and a baseline, as `lightning-fed compare` leaves them."""
    histories: dict[str, list[History]] = {"FedAvg": [], "Gossip": [], "centralized": []}
    rounds = np.arange(1.0, 4)
    for (variant, runs), end in zip(histories.items(), (0.8, 0.9, 0.95)):
        for seed in range(2):
            sent = 0 * rounds if variant == "centralized" else 1e6 * rounds
            spent = {"epoch": rounds, "bytes": sent, "virtual_seconds": 0 * rounds, "seconds": rounds}
            runs.append(History({**spent, "val/acc": end - 0.1 / rounds + 0.01 * seed}))
            place = folder / variant / f"seed={seed}"
            place.mkdir(parents=True)
            table = np.stack([*runs[-1].columns.values()], axis=1)
            np.savetxt(place / "history.csv", table, delimiter=",", header=",".join(runs[-1].columns), comments="")
            config = {"trainer": {"strategy": {"class_path": variant}, "default_root_dir": str(place)}}
            place.joinpath("config.yaml").write_text(yaml.safe_dump(config))
    Results(histories, "val/acc", "max", target=0.7).write(folder)
    return folder


def test_a_comparison_is_read_as_it_was_written(tmp_path: Path) -> None:
    folder = comparison(tmp_path)
    again = Results.read(folder)
    assert again.table()[1:][0][0] == "centralized" and again.target == 0.7
    page = write_report(folder).read_text()
    for row in again.table():
        assert all(f">{cell}</t" in page for cell in row)
    assert "strategy.class_path: Gossip" in page and "default_root_dir" not in page.partition("Checkpoints</h2>")[0]


def test_a_folder_that_is_no_run_is_refused_by_name(
    gossip: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for folder, words in {
        tmp_path: "is not a run directory or",
        tmp_path / "absent": "does not exist",
        gossip.parent.parent: f"found), such as '{gossip}'",
    }.items():
        with pytest.raises(ValueError, match=re.escape(f"folder={str(folder)!r}") + f".*{re.escape(words)}"):
            write_report(folder)
        with pytest.raises(SystemExit):
            main([str(folder)])
        assert words in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"must end in .html"):
        write_report(gossip, tmp_path / "page.pdf")
    assert not [*tmp_path.iterdir()]


@pytest.mark.skipif(BROWSER is None, reason="no Chromium on PATH")
@pytest.mark.parametrize(("width", "flags"), [(1280, []), (390, ["--force-dark-mode"])], ids=["light", "dark phone"])
@pytest.mark.parametrize("kind", ["run", "comparison"])
def test_a_browser_draws_it(kind: str, width: int, flags: list[str], gossip: Path, tmp_path: Path) -> None:
    folder = gossip if kind == "run" else comparison(tmp_path / "comparison")
    page = write_report(folder, tmp_path / "report.html")
    assert page.stat().st_size < 6e6
    page.write_text(page.read_text() + PROBE)
    frame = tmp_path / "frame.html"
    frame.write_text(FRAME.format(width=width))
    assert BROWSER is not None
    command = [BROWSER, "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
    command += ["--disable-background-networking", "--disable-component-update", f"--user-data-dir={tmp_path}/profile"]
    command += ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
    command += [*flags, "--window-size=1400,1000", "--enable-logging=stderr", "--virtual-time-budget=20000"]
    done = subprocess.run([*command, "--dump-dom", frame.as_uri()], capture_output=True, text=True, timeout=600)
    assert "CONSOLE" not in done.stderr, done.stderr
    probe = re.search(r"<output>(.+?)</output>", done.stdout)
    assert probe is not None, done.stderr
    found = json.loads(probe[1])
    assert found["dark"] == bool(flags) and found["needed"] <= found["width"] == width
    assert found["plots"] >= 2 and found["empty"] == found["unreachable"] == 0
    assert found["texts"] > 50 and found["contrast"] >= 4.5
