"""Concise errors, suggestions and the shared number of clients."""

import sys
from pathlib import Path

import pytest

from lightning_fed import FedAvgStrategy, MoDeSTStrategy
from lightning_fed.checks import check_numbers
from lightning_fed.cli import FederatedCLI, main
from lightning_fed.cli.errors import concise_errors

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("in_tmp_path")]

CONFIG = Path(__file__).parents[1] / "configs/fedavg.yaml"
BASE = [f"--config={CONFIG}", "--trainer.logger=false", "--trainer.devices=1", "--trainer.max_epochs=1"]


class BuggyStrategy(FedAvgStrategy):
    def __init__(self, **options):
        raise ValueError("a bug")


@pytest.fixture
def fit(monkeypatch):
    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["lightning-fed", "fit", *BASE, *arguments])
        main()

    return run


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--trainer.strategy=DFedSAMStrategy", "--trainer.strategy.rho=-1"], "rho=-1.0 must not be negative"),
        (["--data.partitioner.alpha=-1"], "alpha=-1.0 must be in (0, inf)."),
        (["--data.num_clients=8", "--trainer.strategy.num_clients=6"], "num_clients=6"),
        (["--ckpt_path=missing.ckpt"], "missing.ckpt"),
        (["--trainer.strategy.clients_per_round=3"], "did you mean cohort_size?"),
        (['--config={"trainer": {"strategy": {"init_args": {"fraction_fit": 1}}}}'], "did you mean cohort_fraction?"),
        (["--trainer.num_rounds=3"], "set the Trainer's max_epochs"),
        (['--config={"trainer": {"num_rounds": 3}}'], "set the Trainer's max_epochs"),
        (["--model.learning_rate=3"], "did you mean lr?"),
        (["--trainer.strategy.cohort_size=2.5"], "--trainer.strategy.cohort_size: expected an integer or null"),
        (["--trainer.strategy.evaluate=al"], "expected one of 'consensus', "),
        (["--data.partitioner=Dirichle"], "--data.partitioner: Dirichle is unknown: did you mean Dirichlet?"),
        (["--data.partitioner.alfa=1"], "did you mean alpha?"),
        (["--model=absent.Net"], "No module named 'absent'"),
        (["--trainer.strategy=FedBN"], "own_parameters"),
        (["--ckpt_path=."], "Is a directory"),
    ],
)
def test_a_mistake_is_one_line(arguments, expected, fit, capsys):
    with pytest.raises(SystemExit, match=r"[12]"):
        fit(*arguments)
    line = capsys.readouterr().err.splitlines()[-1]
    assert line.startswith("error: ") and expected in line


def test_a_bug_in_user_code_keeps_its_traceback(fit):
    with pytest.raises(ValueError, match=r"^a bug$") as raised:
        fit(f"--trainer.strategy={__name__}.BuggyStrategy")
    assert raised.traceback[-1].path == Path(__file__)


def test_a_failed_operation_in_the_package_keeps_its_traceback():
    with pytest.raises(ValueError, match="could not convert"), concise_errors():
        check_numbers("(a, b)")


def test_the_traceback_can_be_requested(monkeypatch):
    monkeypatch.setenv("LIGHTNING_FED_TRACEBACK", "1")
    with pytest.raises(ValueError, match="rho=2"), concise_errors():
        check_numbers("(0, 1)", rho=2)


@pytest.mark.parametrize(("strategy", "option"), [(FedAvgStrategy, "cohort_size"), (MoDeSTStrategy, "sample_size")])
def test_constructors_suggest_by_meaning(strategy, option):
    with pytest.raises(TypeError, match=f"did you mean {option}"):
        strategy(clients_per_round=3)


@pytest.mark.parametrize(
    "arguments",
    [
        [*BASE, "--data.num_clients", "8"],
        [*BASE, "--trainer.strategy.init_args.num_clients=8"],
        ["--model=ImageClassifier", "--data=GaussianMixtureDataModule", "--trainer.strategy=FedAvgStrategy"],
    ],
)
def test_num_clients_is_given_once(arguments, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["lightning-fed"])
    cli = FederatedCLI(arguments, run=False)
    assert cli.trainer.strategy.num_clients == cli.datamodule.num_clients == 8


@pytest.mark.parametrize("subcommand", ["configs", "doctor", "launch", "merge", "report", "compare"])
def test_other_subcommands_print_no_usage(subcommand, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([subcommand, "--nonsense"])
    printed = capsys.readouterr().err
    assert "usage" not in printed and len(printed.splitlines()) <= 2


def test_an_empty_value_of_a_comparison_is_the_default(capsys):
    Path("compare.yaml").write_text("base: absent.yaml\nout:\nmetric:\nseeds:\nvariants: {A: {}}")
    with pytest.raises(SystemExit, match="2"):
        main(["compare", "--config=compare.yaml"])
    assert "absent.yaml" in capsys.readouterr().err
