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


@pytest.mark.parametrize(
    "program",
    [
        {"strategy": "dproxsgt", "proximal": True},
        {"strategy": "dproxsgt", "proximal": True, "scheduler": "warm_up"},
        {"strategy": "dadao", "scheduler": "warm_up"},
        {"strategy": "beer", "grokfast": True},
        {"strategy": "econtrol", "gradient_callback": "orthogonal"},
    ],
    ids=lambda program: " ".join([program["strategy"], *list(program)[1:]]),
)
def test_so_do_they_with_further_options(program):
    assert_same(UNEQUAL | program | {"two_optimizers": "together"}, UNEQUAL | program)


def test_a_proximal_step_leaves_a_frozen_layer_alone():
    p = {"strategy": "dsgt", "proximal": True, "encoder": "unfrozen_later", "finetuning": True, "max_epochs": 1}
    run = fit(p, records=False)
    assert_close(run.weights["net.encoder.weight"], run.initial_weights["net.encoder.weight"], rtol=0, atol=1e-12)


def test_fedsmoo_updates_the_dual_of_each_toggled_optimizer_once():
    """One step adds e - s, where e has the length rho for each optimizer."""

    def state_after(epochs):
        found = {}

        def read(trainer, *_):
            strategy = trainer.strategy
            found.update(mu=strategy.mu_i.clone(), s=strategy.s.clone())
            found["head"] = sum(each.numel() for each in trainer.lightning_module.net.head.parameters())

        fit({"strategy": "fedsmoo", "two_optimizers": "in_turn", "local_steps": 1, "max_epochs": epochs}, then=read)
        return found

    before, after = state_after(1), state_after(2)
    for e in (after["mu"] - before["mu"] + before["s"]).tensor_split([-before["head"]], dim=1):
        assert e.norm(dim=1).tolist() == pytest.approx([0.1] * 4, abs=1e-9)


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
