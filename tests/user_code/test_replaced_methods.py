"""Code that replaces or bypasses a method which the strategy intercepts trains as it does in plain Lightning."""

from functools import cached_property, partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.plugins import Precision
from torch.optim import SGD
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.data import ClientLoaders
from lightning_fed.second_pass import unlogged

DATA = torch.linspace(-1, 2, 5)[:, None]


class Line(LightningModule):
    options = dict

    def __init__(self):
        super().__init__()
        self.weight, self.bias = (torch.nn.Parameter(torch.tensor([value])) for value in (0.5, -1.0))

    def loss(self, x):
        return (self.weight * x + self.bias - 1).square().mean()

    def note(self, name, value):
        self.log(name, value)

    def training_step(self, x):
        self.note("train", loss := self.loss(x))
        return loss

    def validation_step(self, x):
        self.note("val", self.loss(x))

    def configure_optimizers(self):
        return SGD(self.parameters(), 0.1)

    def shrink(self, *_):
        self.bias.data.mul_(0.9)


class KeepsLog(Line):
    def __init__(self):
        super().__init__()
        self.note = partial(self.log, on_epoch=True)


class KeepsLogOfStep(Line):
    @cached_property
    def note(self):
        return partial(self.log, on_epoch=True)


class AssignsLog(Line):
    def __init__(self):
        super().__init__()
        self.log = partial(self.log, on_step=False, on_epoch=True)


class OverridesLog(Line):
    def log(self, name, value):
        super().log(f"own_{name}", value, on_epoch=True)


class AssignsHook(Line):
    def on_train_epoch_end(self):
        self.on_after_backward = self.shrink


class Shrinks(Callback):
    def on_train_batch_end(self, trainer, module, *_):
        module.bias.data.mul_(0.9)


class RemovesCallback(Line):
    def options(self):
        return {"callbacks": [Shrinks()]}

    def on_train_epoch_end(self):
        self.trainer.callbacks = [each for each in self.trainer.callbacks if not isinstance(each, Shrinks)]


class LogsGradients(Callback):
    def __init__(self):
        self.mean = MeanMetric()

    def on_after_backward(self, trainer, module):
        self.mean(module.bias.grad)
        self.log("mean", self.mean, on_step=False, on_epoch=True, metric_attribute="mean", batch_size=1)
        self.log("gradient", module.bias.grad, on_epoch=True)


class HasMonitor(Line):
    def options(self):
        return {"callbacks": [LogsGradients()]}


class ClipsMore(Precision):
    def clip_grad_by_norm(self, optimizer, limit):
        super().clip_grad_by_norm(optimizer, limit / 4)


class HasPlugin(Line):
    def options(self):
        return {"plugins": [ClipsMore()], "gradient_clip_val": 1.0}


class AssignsZeroGrad(Line):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        optimizer.zero_grad = lambda: self.shrink(SGD.zero_grad(optimizer))
        return optimizer


class KeepsGroup(Line):
    def configure_optimizers(self):
        self.group = {"params": [*self.parameters()], "weight_decay": 0.1}
        optimizer = SGD([self.group], 0.1)
        return [optimizer], [{"scheduler": ExponentialLR(optimizer, 0.9), "interval": "step"}]

    def training_step(self, x):
        self.group["lr"] *= 0.9
        return super().training_step(x)


class WithoutClosure(SGD):
    def step(self, repeats):
        for _ in range(repeats):
            super().step()


class StepsByHand(Line):
    automatic_optimization = False

    def configure_optimizers(self):
        scheduler = ExponentialLR(optimizer := WithoutClosure(self.parameters(), 0.1), 0.9)
        scheduler.step = lambda: [ExponentialLR.step(scheduler) or scheduler.last_epoch for _ in range(2)][-1]
        return [optimizer], [scheduler]

    def training_step(self, x):
        self.zero_grad()
        self.manual_backward(self.loss(x))
        self.optimizers(use_pl_optimizer=False).step(2)
        self.log("position", float(self.lr_schedulers().step()))


def fit(kind, strategy="auto", epochs=2, path=None):
    module, loader = kind(), DataLoader(DATA, 2)
    trainer = silent_trainer(strategy, max_epochs=epochs, **module.options())
    trainer.fit(module, loader if strategy == "auto" else ClientLoaders([loader] * 2), loader, ckpt_path=path)
    return trainer


@pytest.mark.parametrize("options", [{}, {"clients_per_step": 2, "evaluate": "both"}], ids=["sequential", "vectorized"])
@pytest.mark.parametrize("kind", Line.__subclasses__())
def test_identical_clients_equal_plain_lightning(kind, options):
    expected, found = fit(kind), fit(kind, FedAvgStrategy(**options))
    torch.testing.assert_close(found.lightning_module.state_dict(), expected.lightning_module.state_dict())
    logged = {name: value for name, value in found.callback_metrics.items() if not name.startswith("fed/")}
    torch.testing.assert_close({name.split("/")[0]: x for name, x in logged.items()}, expected.callback_metrics)


@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_after_batch_transfer"])
def test_a_late_batch_hook_warns(hook):
    class Late(Line):
        def on_train_start(self):
            setattr(self, hook, lambda batch, *_: batch)

    with pytest.warns(UserWarning, match=f"{hook} was assigned"):
        fit(Late, FedAvgStrategy(), 1)


def test_resuming_warns_of_a_mode_that_an_end_hook_had_set(tmp_path):
    class Freezes(Line):
        def on_train_epoch_end(self):
            self.eval()

    fit(Freezes, FedAvgStrategy(), 1).save_checkpoint(path := tmp_path / "first.ckpt")
    with pytest.warns(UserWarning, match="had changed .'training"):
        fit(Freezes, FedAvgStrategy(), path=path)


@pytest.mark.parametrize("kind", [KeepsLog, HasMonitor])
def test_a_log_that_escapes_sample_privacy_warns(kind):
    privacy, module = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3), kind()
    name = "train" if kind is KeepsLog else "mean"
    callbacks = [*module.options().get("callbacks", []), EarlyStopping(name)]
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, sample_privacy=privacy), max_epochs=1, callbacks=callbacks)
    with pytest.warns(UserWarning, match=f"'{name}' is logged .* epsilon does not cover it"):
        trainer.fit(module, DataLoader(DATA.repeat(8, 1), 10))


def test_a_context_without_logs_can_be_used_again():
    class Quiet(Line):
        def on_fit_start(self):
            self.quiet = unlogged(self)

        def note(self, name, value):
            with self.quiet:
                self.log(name, value)

    assert not fit(Quiet).callback_metrics


def test_a_kept_optimizer_state_warns():
    class KeepsState(Line):
        def on_fit_start(self):
            self.moments = self.trainer.optimizers[0].state

    with pytest.warns(UserWarning, match="'moments' holds an optimizer's state"):
        fit(KeepsState, FedAvgStrategy(), 1)


@pytest.mark.parametrize("hook", ["on_train_batch_start", "on_after_backward", "on_train_batch_end"])
def test_a_clipping_limit_that_each_client_scales_warns(hook):
    def scale(self, *_):
        self.trainer.gradient_clip_val *= 0.9

    with pytest.warns(UserWarning, match="gradient_clip_val, which they share"):
        fit(type("Scales", (Line,), {hook: scale, "options": lambda _: {"gradient_clip_val": 1.0}}), FedAvgStrategy())


@pytest.mark.parametrize(("key", "kind"), [("weight_decay", float), ("lr", torch.as_tensor)])
def test_a_setting_that_an_end_hook_derives_from_its_minibatch_warns(key, kind):
    class Adapts(Line):
        def on_train_batch_end(self, outputs, x, index):
            self.trainer.optimizers[0].param_groups[0][key] = kind(x.abs().mean() / 10)

    with pytest.warns(UserWarning, match="other optimizer settings"):
        silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(Adapts(), DataLoader(DATA[:4]))


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("calls_closure", [False, True])
def test_a_step_that_ignores_its_closure_warns_of_missing_corrections(calls_closure, is_wrapped, recwarn):
    class Plain(SGD):
        def step(self, closure=None):
            super().step(closure if calls_closure else None)

    class Steps(StepsByHand):
        def configure_optimizers(self):
            return Plain(self.parameters(), 0.1)

        def training_step(self, x):
            self.manual_backward(self.loss(x))
            self.optimizers(use_pl_optimizer=is_wrapped).step()

    fit(Steps, FedAvgStrategy(mu=0.1), 1)
    assert any("could not correct" in str(each.message) for each in recwarn) != calls_closure


def test_a_step_that_scales_the_clipping_limit_warns():
    class Scales(Line):
        def training_step(self, x):
            self.trainer.gradient_clip_val = 0.9 * (self.trainer.gradient_clip_val or 1.0)
            return super().training_step(x)

    with pytest.warns(UserWarning, match="different values of trainer.gradient_clip_val"):
        fit(Scales, FedAvgStrategy(), 1)


def test_a_stored_log_only_warns_in_a_hook_that_cannot_log():
    class LogsAtEnd(KeepsLogOfStep):
        def on_train_end(self):
            self.note("late", 1.0, on_epoch=False)

    with pytest.warns(UserWarning, match="A stored self.log .* inside `on_train_end`"):
        fit(LogsAtEnd, FedAvgStrategy(), 1)


@pytest.mark.parametrize("increment", [0, 1])
def test_a_count_that_a_step_adds_to_a_parameter_group_warns(increment, recwarn):
    class Counts(Line):
        def training_step(self, x):
            group = self.optimizers().param_groups[0]
            group["seen"] = group.get("seen", 0) + increment
            return super().training_step(x)

    fit(Counts, FedAvgStrategy(), 1)
    assert any("different values of 'seen'" in str(each.message) for each in recwarn) == bool(increment)
