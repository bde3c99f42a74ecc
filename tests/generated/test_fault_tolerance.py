"""While no rank fails, fault tolerance gives the results of one rank, or warns."""

import pytest

pytestmark = pytest.mark.integration

MODEST = {"strategy": "modest"}
PROGRAMS = {
    "MoDeST's schedule and weight average": MODEST | {"scheduler": "one_cycle", "averaging": "ema"},
    "MoDeST's max_steps": MODEST | {"max_steps": 4, "accumulate_grad_batches": 2, "rewritten": "workers"},
    "MoDeST's manual steps": MODEST | {"scheduler": "warm_up", "two_optimizers": "together"},
    "MoDeST's idle rank, and state in the module": MODEST | {"clients": 2, "scheduler": "cosine", "baseline": True},
    "hooks after MoDeST's last step": MODEST | {"scheduler": "warm_up", "on_new_step": True, "uses_next_rate": True},
    "gossip validates within a round": {"strategy": "gossip", "val_check_interval": 2, "batchnorm": True},
    "an epoch's mean covers all ranks": {"strategy": "fedavg", "unequal": 80, "log_train": True},
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_it_equals_one_rank(worker, program):
    verdict = worker.check(program, ["tolerant"])["tolerant"]
    assert verdict.outcome == "right", verdict


def test_a_site_of_modest_waits_for_no_task_before_the_sanity_check(worker):
    verdicts = worker.check(MODEST | {"scheduler": "one_cycle", "num_sanity_val_steps": 2}, ["tolerant_sites"])
    assert verdicts["tolerant_sites"].outcome == "right", verdicts


@pytest.mark.parametrize(
    ("program", "words"),
    [
        ({"unequal": 80, "decays_in_step": True}, "ranks differ in the learning rate"),
        ({"strategy": "gossip", "writes_vector": True}, "ranks differ in a hook's change"),
        ({"teacher": True}, "the module shows the mean of 'tea"),
        ({"evaluate": "both", "client_validation": True}, "evaluate='both' scores only"),
        (MODEST | {"factor": "ramp"}, "MoDeST calls RampUp"),
    ],
)
def test_a_difference_gets_a_warning(worker, program, words):
    verdict = worker.check({"strategy": "fedavg", **program}, ["tolerant"])["tolerant"]
    assert verdict.outcome == "skipped" and words in verdict.kind, verdict
