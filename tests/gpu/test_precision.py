"""Mixed precision, loss scales, and fused and capturable optimizers."""

from functools import partial

import pytest
import torch
from gpu.training import BY_FAMILY, Net, SaveAfter, assert_same, fit, result, strategy
from lightning.pytorch.plugins import MixedPrecision
from lora_networks import SCALING
from torch.optim import SGD, Adagrad, Adam, AdamW

from lightning_fed import PersonalizedStrategy, client_models
from lightning_fed.compression import Identity
from lightning_fed.federation.steps.rules import Proximal
from lightning_fed.strategies.distillation.prototypes import PrototypeStrategy

pytestmark = pytest.mark.gpu


def float16(init_scale=256.0, **scaler):
    """``precision="16-mixed"`` with a loss scale that does not overflow in the first steps."""
    return MixedPrecision("16-mixed", "cuda", torch.amp.GradScaler("cuda", init_scale, **scaler))


def head_of(state):
    if "net.4.weight" in state:
        return state.get("net.4.fedins_pool.weights", state["net.4.weight"])  # FedIns trains copies of the head
    a, b = (state[f"net.4.lora_{factor}.default.weight"] for factor in "AB")
    return state["net.4.base_layer.weight"] + SCALING * b @ a


@pytest.mark.parametrize("name", BY_FAMILY)
def test_mixed_precision_follows_float32(name, tmp_path):
    def weights(**settings):
        trainer = fit(strategy(name), module=partial(Net, norm=False), limit_val_batches=0, **settings)
        found = result(trainer)
        if isinstance(trainer.strategy, PersonalizedStrategy):  # some train no global head
            trainer.save_checkpoint(tmp_path / "run.ckpt")
            found = client_models(tmp_path / "run.ckpt")[0]
        head = head_of(found).clone()
        if isinstance(trainer.strategy, PrototypeStrategy):  # half precision omits the part that all logits share
            known = trainer.strategy.known.cpu() > 0
            head[known] -= head[known].mean(dim=0)
        return head

    torch.manual_seed(0)
    initial, exact = Net(norm=False).net[4].weight.detach(), weights()
    for settings in ({"plugins": float16()}, {"precision": "bf16-mixed"}):
        assert (weights(**settings) - exact).norm() < 0.2 * (exact - initial).norm()


@pytest.mark.parametrize("rows_device", ["device", "cpu"])
@pytest.mark.parametrize("name", ["fedavg", "dfedsam", "econtrol"])
def test_loss_scales_resume(name, rows_device, tmp_path):
    def run(**settings):  # the scale doubles at each step until it overflows, which differs between clients
        plugin = float16(2.0**17, growth_interval=1)
        return fit(strategy(name, rows_device=rows_device), plugins=plugin, max_epochs=3, **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "run.ckpt")])
    resumed = run(resume=tmp_path / "run.ckpt")
    assert_same(resumed, whole, tolerance=0)
    for client in range(4):
        torch.testing.assert_close(*(each.strategy.bank.state_of(client)["scaler"] for each in (resumed, whole)))


@pytest.mark.parametrize("rows_device", ["device", "cpu"])
@pytest.mark.parametrize(
    ("optimizer", "flag"),
    [(partial(SGD, momentum=0.9), "fused"), (AdamW, "fused"), (Adam, "capturable"), (Adagrad, "foreach")],
)
def test_optimizer_implementation(optimizer, flag, rows_device, tmp_path):
    def run(accelerator, enabled, **settings):
        module = partial(Net, optimizer=partial(optimizer, **{flag: enabled}))
        return fit(strategy("gossip", optimizer_state="keep", rows_device=rows_device), accelerator, module, **settings)

    whole = run("gpu", True, callbacks=[SaveAfter(tmp_path / "run.ckpt")])
    assert_same(whole, run("cpu", False))
    assert_same(run("gpu", True, resume=tmp_path / "run.ckpt"), whole, tolerance=0)


@pytest.mark.parametrize("name", ["scaffold", "feddyn", "fedcm", "dfedsam", "econtrol"])
def test_fused_optimizer_with_loss_scaling(name):
    """A fused optimizer unscales inside its step, after the algorithm has corrected the gradients."""
    fused, plain = (
        fit(strategy(name), module=partial(Net, optimizer=partial(SGD, fused=flag)), plugins=float16())
        for flag in (True, False)
    )
    assert_same(fused, plain, tolerance=1e-3)


def test_exchanged_gradients_are_corrected_unscaled():
    def run(**settings):
        rule = Proximal(1.0, lambda: torch.zeros(()))
        return fit(strategy("econtrol", compressor=Identity(), local_rule=rule), **settings)

    assert_same(run(plugins=float16()), run(), tolerance=5e-3)
