"""Strategies that read the data or the network outside of the step, on other forms of the same program."""

from functools import cache

import pytest

from tests.generated.comparisons import compare_runs
from tests.generated.fits import fit

pytestmark = pytest.mark.usefixtures("in_tmp_path")

READ_CLASSES = "ccvr", "fedem", "fedgen", "fedloge", "fedproto", "ggeur"
OTHERS = {
    "heterofl": {"strategy": "heterofl", "unequal": 2, "skewed": True},  # where a client lacks a class
    "power_of_choice": {"strategy": "fedavg", "participation": True},
}
EQUAL = {
    "before_transfer": ("ccvr", "fedetf", "fedproto", "ifca", "pfedgate", *OTHERS),
    "second_view": ("fedgen", "fedins", "fedloge", "fedproto", "ggeur"),
    "mapping": (*READ_CLASSES, "pfedgate"),
    "scales_in_place": ("fedgen",),
    "checkpointed": ("fedproto",),
    "labels_first": ("fedem", "pfedgate"),
    "log_probabilities": ("fedproto",),
    "inputs_in_step": ("ccvr",),
}
WARNED = {
    ("checkpointed", "recomputes"): ("pfedgate",),
    ("reentrant", "recomputes"): ("hyperfl", "fedetf", "fedproto"),
    ("labels_in_step", "other classes"): (*READ_CLASSES, "heterofl"),
    ("reordered", "other classes"): ("fedproto",),
    ("first_view", "other classes"): ("ccvr",),
    ("start_hook", "changes the minibatch"): ("ccvr", "ifca", "power_of_choice"),
}


@cache
def run_of(name, form=None, **options):
    return fit(OTHERS.get(name, {"strategy": name}) | {"max_epochs": 2, "rewritten": form} | options, records=False)


def warns(run, words):
    return any(words in text for text in run.warnings)


@pytest.mark.parametrize(("form", "name"), [(form, name) for form, names in EQUAL.items() for name in names])
def test_the_result_is_the_same(form, name):
    compare_runs(run_of(name, form), run_of(name), 1e-10)
    assert not any(warns(run_of(name, form), words) for _, words in WARNED)


@pytest.mark.parametrize(("form", "words", "name"), [(*key, name) for key, names in WARNED.items() for name in names])
def test_a_form_that_the_strategy_cannot_read_warns(form, words, name):
    assert warns(run_of(name, form), words)
    assert not warns(run_of(name), words) and not warns(run_of("fedavg", form), words)


@pytest.mark.parametrize("form", [None, "before_transfer", "inputs_in_step"])
def test_a_monitor_warns_if_the_step_prepares_the_inputs(form):
    assert warns(run_of("fedavg", form, collapse=True), "other features") == (form == "inputs_in_step")
