"""The generator covers every option, and its checks and reduction notice failures."""

import ast
import inspect
import json
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import pytest
from lightning.pytorch import Trainer

import lightning_fed as fed
from lightning_fed.strategies import SHORT_NAMES
from tests.generated import schedule
from tests.generated.__main__ import stored_results
from tests.generated.arguments import own_arguments
from tests.generated.axes import NOT_DRAWN, draw
from tests.generated.checks import Trial
from tests.generated.fits import Record, Validation
from tests.generated.options import strategy_class, strategy_options, trainer_options
from tests.generated.search import Reducer, summary
from tests.generated.verdicts import Verdict, Wrong

ARGUMENTS = {
    base: [name for name, each in inspect.signature(base).parameters.items() if each.kind != each.VAR_KEYWORD]
    for base in (Trainer, fed.FederatedStrategy, fed.ServerStrategy, fed.GossipStrategy)
}
SET_BY_CHECKS = {"devices": 2, "clients_per_step": 4, "compile_clients": "trace", "ranks_per_client": 2}
SET_BY_CHECKS |= {"shard_client": True, "sites": True, "on_peer_loss": "drop", "secure_aggregation": True}


def test_every_argument_is_drawn_or_excluded_with_a_reason(tmp_path):
    values = defaultdict(set)
    for p in [*(draw(0, number) for number in range(1200)), {"strategy": "fedavg", **SET_BY_CHECKS}]:
        of_trainer, of_strategy = trainer_options(p, tmp_path), strategy_options(p)
        for base in (base for base in ARGUMENTS if base is Trainer or issubclass(strategy_class(p), base)):
            options = of_trainer if base is Trainer else of_strategy
            for name in ARGUMENTS[base]:
                value = options.get(name, "default")
                values[base, name].add(value if isinstance(value, int | float | str) else type(value))
    excluded = {name for names in NOT_DRAWN.values() for name in names.split()}
    fixed = {name for (_, name), seen in values.items() if len(seen) == 1} - {"strategy", "callbacks"}
    assert fixed - excluded == set(), "draw these in axes.py, or add them to NOT_DRAWN"
    assert excluded - fixed <= {"timeout"}, "remove these from NOT_DRAWN"  # only two ranks have a timeout


def test_every_argument_of_a_single_strategy_is_drawn_or_excluded_with_a_reason():
    kinds = {strategy_class({"strategy": name}) for name in SHORT_NAMES}
    fixed = {(kind.__name__, name) for kind in kinds for name, values in own_arguments(kind).items() if not values}
    assert fixed == set(), "give these values in arguments.py, or add them to NOT_VARIED"


def test_the_reference_imports_neither_the_package_nor_lightning():
    pending, imported = ["tests.generated.reference"], set()
    while pending:
        for node in ast.walk(ast.parse(Path(__file__).with_name(f"{pending.pop().split('.')[-1]}.py").read_text())):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import | ast.ImportFrom) else []
            if isinstance(node, ast.ImportFrom):
                names = [f"{node.module}.{n}" for n in names] if node.module == "tests.generated" else [node.module]
            pending += [name for name in {*names} - imported if name.startswith("tests.")]
            imported.update(names)
    assert "tests.generated.problem" in imported and not [name for name in imported if name.startswith("lightning")]


@pytest.mark.integration
@pytest.mark.parametrize("unknown_to_the_reference", [{"mu": 0.1}, {"clip": "norm"}, {"local_epochs": 2}])
def test_the_reference_notices_another_program(unknown_to_the_reference, in_tmp_path):
    p = {"strategy": "fedavg", "clients": 2, "max_epochs": 1}
    trial = Trial(p | unknown_to_the_reference, ["reference"], None)
    assert trial.verdicts()["reference"].outcome == "right"
    trial.p = p
    assert trial.verdicts()["reference"].outcome == "wrong"


@pytest.mark.parametrize(
    ("options", "places"),
    [
        ({}, [(0, 4), (1, 1)]),
        ({"val_check_interval": 3}, [(0, 2), (1, 1)]),
        ({"val_check_interval": 0.5}, [(0, 1), (0, 3), (1, 0), (1, 1)]),
        ({"val_check_interval": 3, "check_val_every_n_epoch": None}, [(0, 2), (1, 0)]),
        ({"check_val_every_n_epoch": 2}, [(1, 1)]),
    ],
)
def test_only_the_promised_validations_pass(options, places):
    run = Record()
    run.lengths, run.global_step, run.validations = {0: 5, 1: 2}, 7, [Validation(place, 0, {}) for place in places]
    schedule.check_validations(options, run)
    run.validations.pop()
    with pytest.raises(Wrong, match="validates at other times"):
        schedule.check_validations(options, run)


def test_a_failure_is_reduced_to_the_keys_that_cause_it():
    def check(p, names):
        return {names[0]: Verdict("wrong", "weights differ") if {"tied", "mu"} <= {*p} else Verdict("right")}

    program = draw(0, 0) | {"tied": True, "mu": 0.1}
    result = {"seed": 0, "number": 0, "program": program, "verdicts": check(program, ["resume"])}
    (text,) = Reducer().reproductions(SimpleNamespace(check=check), result)
    assert json.loads(text.split("'")[1]) == {"strategy": "fedavg", "tied": True, "mu": 0.1}


def test_a_reduced_program_keeps_the_keys_without_which_its_check_does_not_apply():
    def check(p, names):
        return {name: Verdict("wrong" if "batchnorm" in p else "right") for name in names}

    program = {"strategy": "fedavg", "batchnorm": True, "sync_batchnorm": True}
    reduced, _ = Reducer().reduce(SimpleNamespace(check=check), program | {"tied": True}, "replicas", Verdict("wrong"))
    assert reduced == program


def test_a_search_resumes_from_complete_lines_and_counts_each_program_once(tmp_path):
    refused, crashed = Verdict("refused", "FedSWAStrategy needs SGD"), Verdict("crashed")
    verdicts = [{"runs": refused}, {"runs": refused}, {"runs": Verdict("right"), "resume": crashed, "ranks": crashed}]
    lines = [json.dumps({"seed": 1, "number": number, "verdicts": each}) for number, each in enumerate(verdicts)]
    (file := tmp_path / "results.jsonl").write_text("\n".join([*lines, '{"seed": 1, "num']))
    text = " ".join(summary(stored_results(file, 1).values()).split())
    assert "2 _ needs SGD" in text and file.read_text().splitlines() == lines
    assert "3 programs: 0 right 2 refused before the first step 1 crashed or refused late 0 silently wrong" in text
