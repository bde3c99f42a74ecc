"""The documentation: its examples run, its links lead somewhere, and it names what the package exports."""

from __future__ import annotations

import inspect
import itertools
import re
import sys
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from documentation import ROOT, example, execute
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import StrategyRegistry

import lightning_fed
from lightning_fed import (
    BEERStrategy,
    CDProxSGTStrategy,
    ChocoStrategy,
    DFedSAMStrategy,
    EControlStrategy,
    FedAvgStrategy,
    GossipStrategy,
    MoDeSTStrategy,
)
from lightning_fed.cli import FederatedCLI
from lightning_fed.compression import TopK
from lightning_fed.data import DigitsDataModule
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.modest.membership import hash_order
from lightning_fed.modules import ImageClassifier
from lightning_fed.testing import Problem, check_algorithm

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
LINKING = [
    *PAGES,
    *(ROOT / page for page in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")),
    *(ROOT / folder / "README.md" for folder in ("benchmarks", "examples")),
]
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
CODE_BLOCK = re.compile(r"```.*?```", re.DOTALL)


# -------------------------------------------------------------------------------------------------- the examples run


@pytest.mark.essential
def test_the_readmes_example_trains_the_federation(in_tmp_path: Path) -> None:
    names = execute(ROOT / "README.md", example(ROOT / "README.md", "quickstart"))
    trainer = names["trainer"]
    strategy = trainer.strategy
    assert strategy.round == trainer.max_epochs
    row_bytes, neighbours = 4 * 6186, 2
    assert strategy.exchange.total_bytes == strategy.round * 20 * neighbours * row_bytes
    assert trainer.callback_metrics["val/acc"] > 0.8
    page = (ROOT / "README.md").read_text()
    assert f"{strategy.exchange.total_bytes:,}" in page, "the number of bytes in the README is another one"


@pytest.mark.integration
def test_clients_train_together(in_tmp_path: Path) -> None:
    page = ROOT / "docs/guides/vectorized-clients.md"
    trainer = execute(page, example(page, "vectorized"))["trainer"]
    trainer.fit_loop.max_epochs = 2
    trainer.fit(ImageClassifier("mlp"), DigitsDataModule(num_clients=100))
    assert trainer.strategy.round == 2 and trainer.strategy.fit.joint_step.clients_per_step.begin(20) == 10


@pytest.mark.integration
def test_the_example_of_compressed_training_trains(in_tmp_path: Path) -> None:
    page = ROOT / "docs/strategies/compressed-gossip.md"
    trainer = execute(page, example(page, "compression"))["trainer"]
    trainer.fit_loop.max_epochs = 2
    trainer.fit(Classifier(), *loaders(clients(trainer.strategy.num_clients)))
    assert trainer.strategy.round >= 2


MODEST = ROOT / "docs/strategies/modest.md"


@pytest.mark.integration
def test_the_example_of_modest_trains(in_tmp_path: Path) -> None:
    names = execute(MODEST, example(MODEST, "modest"))
    assert names["trainer"].callback_metrics["val/acc"] > 0.8
    assert list(in_tmp_path.rglob("participation.png"))


@pytest.mark.parametrize("number", range(4))
@pytest.mark.integration
def test_the_settings_of_modest_are_read(number: int, in_tmp_path: Path) -> None:
    blocks = example(MODEST, "availability", "yaml") + example(ROOT / "docs/concepts.md", "availability", "yaml")
    assert len(blocks) == 4
    (trace,) = example(MODEST, "availability.csv", "text")
    Path("availability.csv").write_text(trace)
    settings = {"num_clients": 50, **yaml.safe_load(blocks[number])}
    trainer = {"strategy": {"class_path": "MoDeSTStrategy", "init_args": settings}, "accelerator": "cpu", "devices": 1}
    Path("config.yaml").write_text(yaml.safe_dump({"trainer": trainer}))
    classes = ["--model", "ImageClassifier", "--data", "DigitsDataModule"]
    strategy = FederatedCLI(["--config", "config.yaml", *classes], run=False).trainer.strategy
    strategy.availability.validate(50)
    list(itertools.islice(strategy.availability.changes(50, seed=0), 10))
    named = yaml.safe_load(blocks[number]).popitem()
    assert type(getattr(strategy, named[0])).__name__ == named[1]["class_path"]


ADDING = ROOT / "docs/development/adding-an-algorithm.md"


@pytest.mark.integration
def test_the_example_of_a_new_algorithm_is_right_in_every_mode() -> None:
    definition, verification = example(ADDING, "scaffold")
    assert len(inspect.getsource(lightning_fed.ScaffoldStrategy).splitlines()) < 30
    names = execute(ADDING, [definition, verification])
    assert len(names["report"]) == 7


@pytest.mark.integration
def test_the_example_of_a_local_rule_makes_steps_equally_long() -> None:
    rule = execute(ADDING, example(ADDING, "rule"))["UnitGradient"]

    def equations(problem: Problem) -> np.ndarray:
        x, models = problem.start, []
        for round in range(problem.rounds):
            S = problem.cohort(round)
            y = [problem.local_sgd(x, i, round, lambda g, y: g / np.linalg.norm(g)) for i in S]
            x = problem.weights(S) @ y
            models.append(x)
        return np.stack(models)

    leave_out = ["two learning rates", "sampled cohort", "resumed", "two ranks", "BatchNorm"]
    check_algorithm(lambda **f: FedAvgStrategy(local_rule=rule(), **f), equations, leave_out=leave_out)


def test_the_extension_guide_shows_the_shipped_scaffold() -> None:
    source = Path(inspect.getfile(lightning_fed.ScaffoldStrategy))
    assert example(ADDING, "scaffold")[0] == source.read_text(), f"copy {source.name} into {ADDING.name}"


def test_the_page_lists_what_a_problem_offers() -> None:
    table = ADDING.read_text().partition("| `Problem` member | Meaning |")[2].partition("\n\n")[0]
    listed = {name for line in table.splitlines() for name in re.findall(r"`(\w+)", line.split(" | ")[0])}
    assert listed == {name for name in dir(Problem()) if not name.startswith("_")}


# ------------------------------------------------------------------------- the formulas for bytes in docs/strategies/


@pytest.mark.parametrize("float_buffers", ["mix", "local"])
@pytest.mark.parametrize(
    ("make", "rows_of_clients", "rows_of_server"),
    [
        (partial(FedAvgStrategy, cohort_size=3), 3, 3),
        (partial(FedAvgStrategy, mu=0.1, server_optimizer=partial(torch.optim.Adam, lr=0.01)), 8, 8),
        (partial(GossipStrategy, topology="ring", local_steps=1), 8 * 2, 0),
        (partial(GossipStrategy, topology="one-peer-exponential"), 8, 0),
        (partial(GossipStrategy, topology="star"), 7 + 7, 0),
        (partial(GossipStrategy, topology="complete", participation=UniformSample(size=4)), 4 * 3, 0),
        (partial(DFedSAMStrategy, topology="exponential", gossip_steps=3), 3 * 8 * 3, 0),
    ],
)
def test_bytes_are_those_of_the_documented_formula(
    make: Any, rows_of_clients: int, rows_of_server: int, float_buffers: Any
) -> None:
    strategy, module = make(num_clients=8, float_buffers=float_buffers), Classifier()
    silent_trainer(strategy, max_epochs=2).fit(module, *loaders(clients(8)))
    numbers = sum(parameter.numel() for parameter in module.parameters())
    numbers += sum(buffer.numel() for buffer in module.net.buffers() if buffer.is_floating_point() and buffer.ndim) * (
        float_buffers == "mix"
    )
    assert strategy.exchange.sent_bytes.sum() == 2 * rows_of_clients * 4 * numbers
    assert strategy.exchange.server_bytes == 2 * rows_of_server * 4 * numbers


STEP: dict[str, Any] = {"local_steps": 1, "rounds_per_epoch": 1}


@pytest.mark.parametrize(
    ("make", "messages", "first", "rows_in_full"),
    [
        (partial(EControlStrategy, TopK(0.1), h0="exact", rounds_per_epoch=1), 8 * 7, 0, 8 * 7),
        (partial(EControlStrategy, TopK(0.1), rounds_per_epoch=1), 8 * 7, 8 * 7, 0),
        (partial(ChocoStrategy, compressor=TopK(0.1), gossip_steps=2), 2 * 8 * 2, 2 * 8 * 2, 0),
        (partial(BEERStrategy, compressor=TopK(0.1), **STEP), 2 * 8 * 2, 8 * 2, 0),
        (partial(CDProxSGTStrategy, compressor=TopK(0.1), **STEP), 2 * 8 * 2, 2 * 8 * 2, 0),
    ],
)
def test_compressed_bytes_are_those_of_the_documented_formula(
    make: Any, messages: int, first: int, rows_in_full: int
) -> None:
    """``messages`` a round, ``first`` in the first one, where ``rows_in_full`` travel too; B = 6 K + 4."""
    strategy, module = make(num_clients=8), Classifier(norm=False)
    silent_trainer(strategy, max_epochs=3).fit(module, *loaders(clients(8)))
    numbers = sum(parameter.numel() for parameter in module.parameters())
    message_bytes = 6 * round(0.1 * numbers) + 4
    assert strategy.exchange.total_bytes == (first + 2 * messages) * message_bytes + rows_in_full * 4 * numbers


@pytest.mark.parametrize("float_buffers", ["mix", "local"])
def test_modests_bytes_are_those_of_the_documented_formula(float_buffers: Any) -> None:
    strategy = MoDeSTStrategy(
        sample_size=4, num_aggregators=2, num_clients=8, float_buffers=float_buffers, clock=VirtualClock()
    )
    module = Classifier()
    silent_trainer(strategy, max_epochs=3).fit(module, *loaders(clients(8)))
    to_itself = 0
    for round, plan in enumerate(strategy.replay(3)):
        trained, aggregators = plan.starts, plan.averages
        to_itself += sum(client in trained for client in aggregators)
        to_itself += sum(client in hash_order(8, round + 2)[:4] for client in aggregators)
    row_bytes = strategy.bank.row_bytes if float_buffers == "mix" else strategy.bank.rows.row_bytes
    assert strategy.exchange.total_bytes == (3 * 2 * 4 * 2 - to_itself) * (row_bytes + 8 * 8 + 32)


# ------------------------------------------------------------------------------- one round, as architecture.md has it


class Follow(Callback):
    """Writes down the package's functions in the order in which the second round first enters each."""

    def __init__(self) -> None:
        self.entered: dict[tuple[str, str], None] = {}

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        sys.setprofile(self._note if trainer.current_epoch == 1 else None)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        sys.setprofile(None)

    def _note(self, frame: Any, event: str, _: Any) -> None:
        path = Path(frame.f_code.co_filename)
        if event == "call" and path.is_relative_to(PACKAGE):
            self.entered[frame.f_code.co_qualname, str(path.relative_to(PACKAGE))] = None


PACKAGE = Path(lightning_fed.__file__).parent


def test_a_round_passes_through_the_functions_of_the_documented_list() -> None:
    page = (ROOT / "docs/development/architecture.md").read_text().split("## One round")[1].split("\n## ")[0]
    documented = re.findall(r"^\| `([\w.]+)` \| `([\w/.]+)` \|", page, re.MULTILINE)
    follow = Follow()
    strategy = GossipStrategy(num_clients=4, local_steps=2)
    silent_trainer(strategy, max_epochs=3, callbacks=[follow]).fit(Classifier(norm=False), *loaders(clients(4)))
    rows = [line for line in page.splitlines() if line.startswith("|")][2:]
    assert documented and len(documented) == len(rows), "each row must name a function and its file"
    assert [step for step in follow.entered if step in documented] == documented


# ------------------------------------------------------------------------------------------ links, names, other code


def links(page: Path) -> list[tuple[str, str]]:
    """Path and heading of each link to a file of the repository."""
    targets = LINK.findall(CODE_BLOCK.sub("", page.read_text()))
    return [target.partition("#")[::2] for target in targets if "://" not in target]


def anchors(page: Path) -> set[str]:
    """The page's headings, as links name them."""
    headings = re.findall(r"^#+ (.*)$", CODE_BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_lead_to_files() -> None:
    missing = [f"{page}: {path}" for page in LINKING for path, _ in links(page) if not (page.parent / path).exists()]
    assert missing == []


def test_links_lead_to_headings() -> None:
    missing = []
    for page in LINKING:
        for path, heading in links(page):
            if heading and heading not in anchors(page.parent / path if path else page):
                missing.append(f"{page}: {path}#{heading}")
    assert missing == []


def test_the_tables_name_every_strategy_and_short_name() -> None:
    readme, page = [
        [line for line in path.read_text().splitlines() if line.startswith("|")]
        for path in (ROOT / "README.md", ROOT / "docs/strategies/choosing.md")
    ]
    for name in lightning_fed.__all__:
        if name.endswith("Strategy"):
            assert any(f"`{name}" in row for row in page), f"the table of strategies does not name {name}"
    shorts = [
        name for name, entry in StrategyRegistry.items() if entry["strategy"].__module__.startswith("lightning_fed")
    ]
    assert "fedavg" in shorts
    for short in shorts:
        assert any(f'`"{short}"`' in row for row in page), f"the table of strategies does not name {short!r}"
    assert {"dfedsam", "modest", "econtrol"} <= set(re.findall(r'`"([\w-]+)"`', "".join(readme))) <= set(shorts)


def test_benchmark_commands_name_existing_scripts() -> None:
    modules = {name for page in LINKING for name in re.findall(r"-m (benchmarks[\w.]+)", page.read_text())}
    assert modules and [name for name in modules if not (ROOT / f"{name.replace('.', '/')}.py").is_file()] == []


def test_every_config_is_named() -> None:
    prose = "".join(page.read_text() for page in PAGES)
    paths = [str(path.relative_to(ROOT)) for path in (ROOT / "configs").rglob("*.yaml")]
    assert [path for path in paths if path not in prose] == []


def test_code_that_pages_name_exists() -> None:
    """A file of the package or the tests, in backquotes, is there."""
    places = [ROOT, ROOT / "lightning_fed", ROOT / "lightning_fed" / "federation"]
    for page in PAGES:
        files = set(re.findall(r"`((?:\w+/)*\w+\.py)`", CODE_BLOCK.sub("", page.read_text())))
        assert [file for file in files if not any((place / file).is_file() for place in places)] == [], page
