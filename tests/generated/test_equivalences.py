"""Two ways to state the same training give the same weights, also under strategies that the plain loop lacks."""

import pytest
from torch.testing import assert_close

from lightning_fed.strategies import SHORT_NAMES
from tests.generated.fits import fit

pytestmark = pytest.mark.usefixtures("in_tmp_path")
UNEQUAL = {"clients": 3, "unequal": 15}  # with 2, 2 and 4 minibatches
DIVIDE_BY_STEPS = "diff2", "fedamd", "fedcm", "fedgamma", "mofedsam", "scaffold", "scaffold-m"
# These refuse manual optimization, and FFA-LoRA leaves the first optimizer no parameter.
NEED_ONE_OPTIMIZER = {
    *("dimat", "dynamic-reduction", "fedem", "fedetf", "fedgen", "fedgmm", "fedins", "fedloge", "fedproto", "fedrc"),
    *("fedsa", "ggeur", "heterofl", "hyperfl", "ifca", "pfedgate", "pfedme", "ffa-lora"),
}


def assert_same(first, second):
    first, second = fit(first, records=False), fit(second, records=False)
    assert_close(first.weights, second.weights, rtol=0, atol=1e-10)
    return first


@pytest.mark.integration
@pytest.mark.parametrize("strategy", sorted({*SHORT_NAMES} - NEED_ONE_OPTIMIZER))
def test_two_optimizers_that_step_together_equal_one(strategy):
    p = UNEQUAL | {"strategy": strategy}
    run = assert_same(p | {"two_optimizers": "together"}, p)
    assert not any("have not changed their weights" in text for text in run.warnings)


@pytest.mark.parametrize("optimizer", [{}, {"optimizer": "momentum"}], ids=["plain", "momentum"])
def test_fednova_normalizes_by_the_steps_that_a_stopped_round_has_taken(optimizer):
    p = UNEQUAL | optimizer | {"strategy": "fednova"}
    assert_same(p | {"max_steps": 3}, p | {"max_epochs": 1, "limit_train_batches": 3})


@pytest.mark.parametrize("strategy", DIVIDE_BY_STEPS)
def test_training_goes_on_after_a_round_without_an_optimizer_step(strategy):
    run = fit({"strategy": strategy, "accumulate_grad_batches": 3, "ends_epoch": True}, records=False)
    assert all(value.isfinite().all() for value in run.weights.values())
    assert any("before its first optimizer step" in text for text in run.warnings)


def test_such_a_round_does_not_change_the_corrections_of_scaffold():
    p = {"strategy": "scaffold", "accumulate_grad_batches": 3}
    assert_same(p | {"ends_epoch": True}, p | {"max_epochs": 2})
