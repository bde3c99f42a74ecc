"""Ways in which modules keep, save and reset their state, as mixins of ``Classifier``."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from tests.generated.problem import CLASSES


def starts_epoch(module):
    """``Classifier.on_train_start`` calls the same hook."""
    return module._current_fx_name == "on_train_epoch_start"


class SavesAverage:
    """As torch_ema does: a list of tensors that the module puts into checkpoints itself."""

    def __init__(self, *args):
        super().__init__(*args)
        self.average = [self.net.head.bias.detach().double()]

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        self.average[0].lerp_(self.net.head.bias.detach().double(), 0.3)

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.net.head.bias - self.average[0].to(loss)).square().sum()

    def on_save_checkpoint(self, saved):
        super().on_save_checkpoint(saved)
        saved["average"] = self.average

    def on_load_checkpoint(self, saved):
        super().on_load_checkpoint(saved)
        self.average = [each.clone() for each in saved["average"]]


class CountsInInt32:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("calls", torch.tensor(0, dtype=torch.int))

    def regularized(self, loss, y):
        self.calls += 1
        return super().regularized(loss, y) * (1 + 1 / self.calls)


class ResetsCounter:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("in_epoch", torch.tensor(0))

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self):
            self.in_epoch.zero_()

    def training_step(self, batch, batch_idx):
        assert self.in_epoch <= batch_idx + ("sample_privacy" in self.p) or not self.training  # it tries two steps
        self.in_epoch += self.training
        return super().training_step(batch, batch_idx)


class SchedulesBuffer:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("stage", torch.tensor(1.0))

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self):
            self.stage.fill_(1 + self.current_epoch)

    def training_step(self, batch, batch_idx):
        assert not self.training or "attack" in self.p or abs(self.stage - 1 - self.current_epoch) < 0.01
        return super().training_step(batch, batch_idx)


class ResetsBuffer:
    """One that no checkpoint has."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("elapsed", torch.zeros(2), persistent=False)

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self):
            self.elapsed.zero_()

    def regularized(self, loss, y):
        self.elapsed += 0.1
        return super().regularized(loss, y) * (0.5 + self.elapsed.sum())


class StartsFromNone:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("level", None, persistent=False)

    def regularized(self, loss, y):
        self.level = loss.detach() if self.level is None else 0.5 * (self.level + loss.detach())
        return super().regularized(loss, y) / (1 + self.level.abs())


@dataclass
class Controller:
    errors: np.ndarray
    mode: str = "warm-up"


class HasController:
    """Created in a hook that a resumed fit runs again."""

    def on_fit_start(self):
        super().on_fit_start()
        if "controller" not in vars(self):
            self.controller = Controller(np.zeros(2))

    def regularized(self, loss, y):
        controller = getattr(self, "controller", Controller(np.zeros(2)))
        controller.errors += 0.1
        controller.mode = "steady" if controller.errors[0] > 0.35 else controller.mode
        return super().regularized(loss, y) * (1 if controller.mode == "steady" else controller.errors.sum())


class KeysByParameter:
    def __init__(self, *args):
        super().__init__(*args)
        self.previous = {}

    def on_after_backward(self):
        super().on_after_backward()
        if (bias := self.net.head.bias).grad is not None:
            bias.grad += 0.3 * self.previous.get(bias, 0)
            self.previous[bias] = bias.grad.clone()


class ReinitializesLayer:
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self) and self.current_epoch == 1:
            nn.init.zeros_(self.net.head.bias)
            getattr(self.net.norm, "reset_running_stats", int)()


class AddsGroup:
    def __init__(self, *args):
        super().__init__(*args)
        self.late = nn.Parameter(torch.ones(2))

    def on_fit_start(self):
        super().on_fit_start()
        self.trainer.optimizers[0].add_param_group({"params": [self.late]})

    def regularized(self, loss, y):
        return super().regularized(loss, y) + self.late.square().mean()


class UpdatesMask:
    """Sparse training: a boolean mask that an epoch hook renews, and that each step applies."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("mask", torch.ones(CLASSES, dtype=torch.bool))

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self):
            self.mask = torch.arange(CLASSES) != self.current_epoch

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        if self.net.head.bias.requires_grad:
            self.net.head.bias.data *= self.mask


class AscendsMultiplier:
    """A frozen Lagrange multiplier that steps raise, and that each epoch resets."""

    def __init__(self, *args):
        super().__init__(*args)
        self.multiplier = nn.Parameter(torch.zeros(1), requires_grad=False)

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if starts_epoch(self):
            self.multiplier.zero_()

    def regularized(self, loss, y):
        self.multiplier += 0.1
        return super().regularized(loss, y) * (1 + self.multiplier.sum())


class HasCausalMask:
    """A constant buffer with infinite entries."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("causal", nn.Transformer.generate_square_subsequent_mask(2))
        self.register_buffer("indices", torch.arange(1.0, 9))  # which no mean may round down

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.causal.softmax(dim=1)[0, 0] / (37 - self.indices.long().sum())


class LeavesLayerOut:
    """It gets a gradient, but no optimizer holds it."""

    def __init__(self, *args):
        super().__init__(*args)
        self.unheld = nn.Parameter(torch.ones(2))

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.unheld.mean()


class HooksAccumulation:
    def on_train_start(self):
        super().on_train_start()
        if self.net.head.weight.requires_grad and not self.net.head.weight._post_accumulate_grad_hooks:
            self.net.head.weight.register_post_accumulate_grad_hook(center_gradient)


def center_gradient(weight):
    weight.grad -= weight.grad.mean(dim=1, keepdim=True)


class CountsInOptimizerHook:
    hooked = 0

    def configure_optimizers(self):
        config = super().configure_optimizers()
        (config[0] if isinstance(config, tuple) else config)[0].register_step_post_hook(self.count_step)
        return config

    def count_step(self, *_):
        self.hooked += 1

    def regularized(self, loss, y):
        return super().regularized(loss, y) * (1 + 1 / (1 + self.hooked))


class EnablesGradients:
    """In each step, as a GAN does for the network whose turn it is."""

    def training_step(self, batch, batch_idx):
        if self.training and self.trainer.training and self.trains_bias and self.net.head.bias.is_leaf:
            self.net.head.bias.requires_grad_(True)
        return super().training_step(batch, batch_idx)

    def on_train_start(self):
        super().on_train_start()
        self.trains_bias = self.net.head.bias.requires_grad

    trains_bias = False


STATE = {
    "enables_gradients": EnablesGradients,
    "saves_average": SavesAverage,
    "int32": CountsInInt32,
    "resets_counter": ResetsCounter,
    "schedules_buffer": SchedulesBuffer,
    "resets_buffer": ResetsBuffer,
    "starts_from_none": StartsFromNone,
    "controller": HasController,
    "by_parameter": KeysByParameter,
    "reinitializes": ReinitializesLayer,
    "adds_group": AddsGroup,
    "updates_mask": UpdatesMask,
    "multiplier": AscendsMultiplier,
    "causal_mask": HasCausalMask,
    "unheld": LeavesLayerOut,
    "hooks_accumulation": HooksAccumulation,
    "counts_in_hook": CountsInOptimizerHook,
}
