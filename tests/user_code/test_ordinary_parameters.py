"""Parameters are aligned, their storage may be replaced, and the memory of a step's outputs may be reused."""

from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from federations import FEATURES
from gpu.training import SaveAfter, assert_same, fit, strategy
from gpu_behavior import HOOKS, STEP_HOOKS, DemandingNet, OddNet, alignment_check, assert_aligned
from torch import nn

from lightning_fed.callbacks import Grokfast, SharpnessAware
from lightning_fed.federation.clients.rows import Rows

CASES = {
    "fedprox": ("fedavg", {"mu": 1.0, "cohort_size": 1}, []),
    "feddyn": ("feddyn", {}, []),
    "dfedsam": ("dfedsam", {"evaluate": "both"}, []),
    "econtrol": ("econtrol", {}, []),
    "host rows": ("gossip", {"rows_device": "cpu", "rounds_per_epoch": 2}, []),
    "callbacks": ("fedavg", {}, [partial(SharpnessAware, adaptive=True), Grokfast]),
}


def run(case, module, callbacks=(), resume=None, **more):
    name, options, kinds = CASES[case]
    callbacks = [*(kind() for kind in kinds), *callbacks]
    return fit(strategy(name, **options | more), "cpu", module, resume, callbacks=callbacks)


class Outputs(pl.Callback):
    def __init__(self):
        self.losses = []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.losses.append(outputs["loss"])


@pytest.mark.parametrize("hooks", [HOOKS, HOOKS + STEP_HOOKS], ids=["direct", "through Lightning"])
@pytest.mark.parametrize("case", CASES)
def test_result_equals_that_of_plain_views_and_resumes(case, hooks, tmp_path, monkeypatch):
    module, seen, expected = partial(DemandingNet, torch.optim.Adam), Outputs(), Outputs()
    whole = run(case, module, [SaveAfter(tmp_path / "run.ckpt"), alignment_check(hooks), seen])
    assert_same(run(case, module, [alignment_check(hooks)], tmp_path / "run.ckpt"), whole, tolerance=0)
    monkeypatch.setattr(Rows, "align", lambda rows: None)
    assert_same(whole, run(case, partial(OddNet, torch.optim.Adam), [expected]), tolerance=1e-5)
    torch.testing.assert_close(seen.losses, expected.losses)


def test_the_hooks_of_the_sanity_check_find_aligned_parameters_too():
    hooks = "on_validation_batch_end", "on_validation_epoch_end", "on_sanity_check_end"
    check = pl.callbacks.LambdaCallback(**dict.fromkeys(hooks, lambda trainer, module, *_: assert_aligned(module)))
    assert fit(strategy("fedavg"), "cpu", OddNet, callbacks=[check], num_sanity_val_steps=1).global_step


class Spectral(OddNet):
    def __init__(self):
        super().__init__()
        self.scale, self.filter = nn.Parameter(torch.ones(())), nn.Parameter(torch.randn(FEATURES, 2))

    def forward(self, features):
        return self.scale * self.net((features * torch.view_as_complex(self.filter)).abs())


@pytest.mark.parametrize("case", ["feddyn", "dfedsam"])
def test_complex_view_after_a_scalar_also_in_vectorized_clients(case):
    assert_same(run(case, Spectral, clients_per_step=2), run(case, Spectral), tolerance=1e-5)


class Clamped(OddNet):
    def __init__(self, replaces):
        super().__init__()
        self.replaces = replaces

    def loss(self, batch):
        for parameter in self.parameters():
            if self.replaces:
                parameter.data = parameter.data.clamp(-0.1, 0.1)
            else:
                parameter.data.clamp_(-0.1, 0.1)
        return super().loss(batch)


@pytest.mark.parametrize("case", CASES)
def test_replacing_storage_equals_writing_in_place(case):
    assert_same(run(case, partial(Clamped, True)), run(case, partial(Clamped, False)), tolerance=0)


class ValidatesHalvedWeights(pl.Callback):
    def __init__(self, in_place):
        self.in_place = in_place

    def on_validation_start(self, trainer, module):
        self.backup = [weight.data.clone() if self.in_place else weight.data for weight in module.parameters()]
        self.load(module, [weight / 2 for weight in self.backup])

    def on_validation_end(self, trainer, module):
        self.load(module, self.backup)

    def load(self, module, weights):
        for parameter, weight in zip(module.parameters(), weights):
            parameter.data = parameter.data.copy_(weight) if self.in_place else weight


@pytest.mark.parametrize("case", ["fedprox", "dfedsam"])
def test_storage_that_a_hook_swaps_out_keeps_its_values(case):
    swapped, copied = (run(case, OddNet, [ValidatesHalvedWeights(in_place)]) for in_place in (False, True))
    assert_same(swapped, copied, tolerance=0)
    untouched = run(case, OddNet).lightning_module
    torch.testing.assert_close(swapped.lightning_module.state_dict(), untouched.state_dict(), rtol=0, atol=0)


def test_clients_share_one_copy_of_a_misaligned_parameter():
    addresses = set()

    class Module(OddNet):
        def loss(self, batch):
            addresses.add(self.net[2].weight.data_ptr())
            return super().loss(batch)

    run("dfedsam", Module)
    assert len(addresses) == 1


@pytest.mark.parametrize("name", ["econtrol", "gossip"])
def test_swapping_weights_for_validation_within_an_epoch_leaves_training_unchanged(name):
    swapped, untouched = (
        fit(strategy(name), "cpu", OddNet, callbacks=callbacks, val_check_interval=1).lightning_module.state_dict()
        for callbacks in ([ValidatesHalvedWeights(in_place=False)], [])
    )
    torch.testing.assert_close(swapped, untouched, rtol=0, atol=0)


class Perturbed(OddNet):
    def __init__(self, in_hook):
        super().__init__()
        self.in_hook = in_hook

    def perturb(self):
        self.backup = [parameter.data for parameter in self.parameters()]
        for parameter in self.parameters():
            parameter.data = parameter.data * 1.3

    def on_train_batch_start(self, *_):
        if self.in_hook:
            self.perturb()

    def loss(self, batch):
        if not self.in_hook:
            self.perturb()
        return super().loss(batch)

    def on_after_backward(self):
        for parameter, backup in zip(self.parameters(), self.backup):
            parameter.data = backup


@pytest.mark.parametrize("case", ["feddyn", "econtrol"])
def test_a_batch_hook_may_swap_weights_until_the_backward_pass(case):
    assert_same(run(case, partial(Perturbed, True)), run(case, partial(Perturbed, False)), tolerance=0)


@pytest.mark.parametrize("name", ["feddyn", "fedinit", "ditto"])
def test_editing_weights_before_the_first_round_equals_editing_them_before_the_fit(name):
    def halved(module):
        module.net[2].weight.data.mul_(0.5)
        return module

    hook = pl.callbacks.LambdaCallback(on_train_start=lambda trainer, module: halved(module))
    in_hook = fit(strategy(name), "cpu", OddNet, callbacks=[hook])
    assert_same(in_hook, fit(strategy(name), "cpu", lambda: halved(OddNet())), tolerance=0)


def test_views_that_a_callback_keeps_get_a_warning():
    class Average(pl.Callback):
        def on_train_start(self, trainer, module):
            self.weights = module.state_dict()

    with pytest.warns(UserWarning, match=r"Average\.weights keeps views of the weights"):
        run("dfedsam", OddNet, [Average()])
