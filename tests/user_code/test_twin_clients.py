"""Two clients with the same data must train like plain Lightning, whatever their steps set up."""

from collections import deque
from functools import partial

import pytest
import torch
from federations import FastClassifier, samples, silent_trainer
from gpu.training import SaveAfter
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.filterwarnings("ignore:.*within a round uses the previous round's model")


def fit(kind, twins=True, resume=None, **settings):
    """The weights and the validation loss after two epochs of three steps."""
    torch.manual_seed(0)
    module, data = kind(dropout=0.0).double(), DataLoader(samples(12), 4)
    strategy = FedAvgStrategy(num_clients=2, optimizer_state="keep") if twins else "auto"
    trainer = silent_trainer(strategy, precision="64-true", max_epochs=2, **settings)
    trainer.fit(module, ClientLoaders([data, data]) if twins else data, DataLoader(samples(5, 1), 5), ckpt_path=resume)
    return dict(module.named_parameters()), trainer.callback_metrics["val/loss"].float()


def assert_like_plain(kind, folder, callbacks=list):
    whole = fit(kind, callbacks=[*callbacks(), SaveAfter(folder / "a.ckpt", 2)])
    torch.testing.assert_close(whole, fit(kind, twins=False, callbacks=callbacks()))
    torch.testing.assert_close(fit(kind, resume=folder / "a.ckpt", callbacks=callbacks()), whole, rtol=0, atol=0)


class Tap:
    def __init__(self):
        self.seen = {}

    def __call__(self, layer, inputs, output):
        self.seen["output"] = output


def closure_over(seen):
    return lambda layer, inputs, output: seen.update(output=output)


HOOKS = {
    "object": lambda tap: tap,
    "method": lambda tap: tap.__call__,
    "partial": lambda tap: partial(Tap.__call__, tap),
    "closure": lambda tap: closure_over(tap.seen),
    "default": lambda tap: lambda layer, inputs, output, seen=tap.seen: seen.update(output=output),
}


@pytest.mark.parametrize("hook", HOOKS)
def test_a_hook_writes_into_the_present_clients_object(hook, tmp_path):
    class Tapped(FastClassifier):
        taps = None

        def forward(self, features):
            if self.taps is None:
                self.taps = [Tap()]
                self.net[0].register_forward_hook(HOOKS[hook](self.taps[0]))
            return self.net(features) + self.taps[0].seen["output"][:, :4]

    assert_like_plain(Tapped, tmp_path)


def wrap(net):
    forward = net[4].forward
    net[4].forward = lambda inputs: forward(inputs) / 2


def once(set_up, done=True):
    class Once(FastClassifier):
        is_done = False

        def training_step(self, batch, batch_idx):
            if not self.is_done:
                self.is_done = done
                set_up(self.net)
            return super().training_step(batch, batch_idx)

    return Once


@pytest.mark.parametrize("set_up", [wrap, lambda net: net[1].eval(), lambda net: net[0].requires_grad_(False)])
def test_what_a_flag_records_happens_once_and_outlasts_resuming(set_up, tmp_path):
    assert_like_plain(once(set_up), tmp_path)


def test_a_flag_beside_an_unrelated_function_is_saved(tmp_path):
    class Warms(FastClassifier):
        is_warm = False

        def training_step(self, batch, batch_idx):
            self.describe = lambda: batch_idx
            self.is_warm |= self.global_step == 0
            return super().training_step(batch, batch_idx) * (1 + self.is_warm)

    assert_like_plain(Warms, tmp_path)


def test_saving_warns_if_a_number_may_record_a_hook(tmp_path):
    kind = once(lambda net: net.register_forward_hook(lambda *_: None), done=1)
    with pytest.warns(UserWarning, match=r"If one of \['is_done'\] records that"):
        fit(kind, callbacks=SaveAfter(tmp_path / "a.ckpt", 2))


@pytest.mark.parametrize("trains", [True, False])
@pytest.mark.parametrize("hook", ["on_after_backward", "on_before_optimizer_step", "on_train_batch_end"])
def test_a_change_after_the_forward_pass_applies_from_the_next_step(hook, trains, tmp_path):
    def setup(self, stage):
        self.net[1].train(not trains).requires_grad_(not trains)

    def change(self, *_):
        if self.global_step == 1:
            self.net[1].train(trains).requires_grad_(trains)

    assert_like_plain(type("Changes", (FastClassifier,), {"setup": setup, hook: change}), tmp_path)


@pytest.mark.parametrize("is_before_forward", [True, False])
def test_a_step_unfreezes_a_layer(is_before_forward):
    done = []  # shared by the clients, as the optimizer's groups are

    class Unfreezes(FastClassifier):
        def setup(self, stage):
            self.net[1].requires_grad_(False)
            done.clear()

        def training_step(self, batch, batch_idx):
            if is_before_forward and batch_idx == 1 and not done:
                done.append(self.net[1].requires_grad_(True))
            loss = super().training_step(batch, batch_idx)
            if not is_before_forward and batch_idx == 1:
                self.net[1].requires_grad_(True)
            return loss

    torch.testing.assert_close(fit(Unfreezes), fit(Unfreezes, twins=False))


class AutoClip(torch.optim.SGD):
    def __init__(self, parameters):
        super().__init__(parameters, lr=0.1)
        self.norms, self.counts = deque(maxlen=3), {"steps": 0}

    def step(self, closure):
        closure()
        parameters = self.param_groups[0]["params"]
        self.norms.append(float(torch.nn.utils.get_total_norm([each.grad for each in parameters])))
        torch.nn.utils.clip_grad_norm_(parameters, self.norms[0] / self.counts["steps"])
        super().step()


@pytest.mark.parametrize("callbacks", [list, lambda: [SharpnessAware()]])
def test_an_optimizers_collections_are_its_clients(callbacks, tmp_path):
    class Clipped(FastClassifier):
        def training_step(self, batch, batch_idx):
            self.trainer.optimizers[0].counts["steps"] += 1
            assert self.trainer.optimizers[0].counts["steps"] == self.global_step + 1
            return super().training_step(batch, batch_idx)

        def configure_optimizers(self):
            return AutoClip(self.parameters())

    assert_like_plain(Clipped, tmp_path, callbacks)


def test_a_buffer_that_a_step_creates_gets_a_warning():
    class Centered(FastClassifier):
        def setup(self, stage):
            self.register_buffer("center", None)

        def on_train_batch_start(self, batch, batch_idx):
            self.center = batch[0].mean(dim=0)

    with pytest.warns(UserWarning, match="buffer 'center', so each client keeps its own"):
        fit(Centered)
