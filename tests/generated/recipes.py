"""Training recipes from research code, as mixins of the program's module."""

import random
from collections import defaultdict, deque
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from tests.generated.problem import CLASSES


def trained(module):
    return {name: weight for name, weight in module.net.named_parameters() if weight.requires_grad}


class LabelsInEvaluationMode:
    """Pseudo-labels."""

    def training_step(self, batch, batch_idx):
        modes = [part.training for part in self.net.modules()]
        self.net.eval()
        with torch.no_grad():
            guessed = self(batch[0]).argmax(dim=1)
        for part, mode in zip(self.net.modules(), modes):
            part.training = mode
        return super().training_step([batch[0], batch[1].where(batch[1] > 0, guessed)], batch_idx)


class Scale(torch.autograd.Function):
    @staticmethod
    def forward(context, x, factor):
        context.factor = factor
        return x.view_as(x)

    @staticmethod
    def backward(context, gradient):
        return context.factor * gradient, None


class ScalesInFunction:
    """As a gradient reversal layer does, by its own count."""

    scaled_calls = 0

    def regularized(self, loss, y):
        self.scaled_calls += self.training
        return Scale.apply(super().regularized(loss, y), 1 + 1 / (1 + self.scaled_calls))


class DrawsGlobally:
    def regularized(self, loss, y):
        return super().regularized(loss, y) * (0.5 + np.random.beta(2, 2) * random.random())


class AnchorsWeights:
    """Elastic weight consolidation, whose anchors an epoch hook renews."""

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        with torch.no_grad():
            self.anchor.copy_(self.net.head.weight if self.anchored != self.current_epoch else self.anchor)
            self.anchored.fill_(self.current_epoch)

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("anchor", self.net.head.weight.detach().clone())
        self.register_buffer("anchored", torch.tensor(-1))

    def regularized(self, loss, y):
        return super().regularized(loss, y) + mse_loss(self.net.head.weight, self.anchor)


class CountsInDefaultDict:
    def __init__(self, *args):
        super().__init__(*args)
        self.of_class = defaultdict(float)

    def regularized(self, loss, y):
        for label in y.tolist():
            self.of_class[label] = 0.9 * self.of_class[label] + 0.1
        return super().regularized(loss, y) * (1 + self.of_class[0])


class DecaysOnPlateau:
    """By hand, in an epoch hook."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("best_size", torch.tensor(1e9))
        self.register_buffer("loss_weight", torch.tensor(1.0))

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        size = self.net.head.weight.detach().norm()
        has_grown = size > self.best_size + 1e-9  # FedLoGe's head has a constant norm, up to rounding
        self.loss_weight = self.loss_weight * (0.7 if has_grown else 1.0)
        self.best_size = torch.minimum(size, self.best_size)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.loss_weight


class ScalesLossDynamically:
    def __init__(self, *args):
        super().__init__(*args)
        self.scaling = SimpleNamespace(scale=2.0, good_steps=0)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.scaling.scale

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        for weight in (weight for weight in trained(self).values() if weight.grad is not None):
            weight.grad /= 2
        self.scaling.good_steps += 1
        self.scaling.scale = 1.0 + self.scaling.good_steps % 2


class BalancesByGradient:
    """VQGAN's adaptive weight."""

    def regularized(self, loss, y):
        loss, weight = super().regularized(loss, y), self.net.head.weight
        if not (weight.requires_grad and loss.requires_grad and self.training):
            return loss
        (gradient,) = torch.autograd.grad(loss, weight, retain_graph=True, allow_unused=True)
        return loss if gradient is None else loss + 0.1 * gradient.norm().detach() * weight.square().mean()


class ChangesMinibatch:
    def training_step(self, batch, batch_idx):
        batch[1].clamp_(min=1)
        return super().training_step(batch, batch_idx)


class ReplaysMinibatches:
    def __init__(self, *args):
        super().__init__(*args)
        self.replay = deque(maxlen=2)

    def regularized(self, loss, y):
        loss = super().regularized(loss, y)
        for labels in self.replay:
            loss = loss + 0.1 * cross_entropy(self.net.head.weight[:, 0].expand(len(labels), CLASSES), labels)
        if self.training:
            self.replay.append(y.clone())
        return loss


class QuantizesAroundPass:
    """BinaryConnect: the forward and backward passes see rounded weights, and the optimizer the exact ones."""

    exact = None

    def training_step(self, batch, batch_idx):
        if self.exact is None and self.training and torch.is_grad_enabled():
            weight = self.net.head.weight
            self.exact, weight.data = weight.data, (8 * weight.data).round() / 8
        return super().training_step(batch, batch_idx)

    def on_after_backward(self):
        super().on_after_backward()
        if self.exact is not None:
            self.net.head.weight.data, self.exact = self.exact, None


class SmoothsGradients:
    """In a dictionary of the module, as Grokfast's authors do."""

    def __init__(self, *args):
        super().__init__(*args)
        self.smoothed = {}

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        weight = self.net.head.weight
        if weight.grad is not None:
            self.smoothed["head"] = 0.8 * self.smoothed.get("head", 0) + 0.2 * weight.grad.detach()
            weight.grad.add_(self.smoothed["head"], alpha=0.3)


class HooksForOneStep:
    """Installs a hook in each step, and removes it again."""

    def training_step(self, batch, batch_idx):
        handle = self.net.hidden.register_forward_hook(lambda layer, inputs, output: output * (1 + batch_idx / 10))
        try:
            return super().training_step(batch, batch_idx)
        finally:
            handle.remove()


class SwitchesLoss:
    """To another bound method, in an epoch hook."""

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.transform = self.halved if self.current_epoch else self.unchanged

    def unchanged(self, loss):
        return loss

    def halved(self, loss):
        return loss * 0.5

    def regularized(self, loss, y):
        return getattr(self, "transform", self.unchanged)(super().regularized(loss, y))


class SwitchesStage:
    """A step moves on to the next stage, which is text."""

    stage_name, stage_steps = "warm", 0

    def regularized(self, loss, y):
        if self.training:
            self.stage_steps += 1
            if self.stage_steps == 3:
                self.stage_name, self.stage_steps = ("main" if self.stage_name == "warm" else "warm"), 0
        return super().regularized(loss, y) * (0.5 if self.stage_name == "warm" else 1.0)


class TracksSeenClasses:
    """In a boolean buffer and a set."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("is_seen", torch.zeros(CLASSES, dtype=torch.bool))
        self.first_labels = set()

    def regularized(self, loss, y):
        if self.training:
            self.is_seen[y[0]] = True
            self.first_labels.add(int(y[0]))
        return super().regularized(loss, y) * (1 + self.is_seen.sum() / 8 + len(self.first_labels) / 8)


class GrowsMemory:
    """A tensor attribute that steps concatenate to, and cut."""

    def __init__(self, *args):
        super().__init__(*args)
        self.recent_labels = torch.empty(0)

    def regularized(self, loss, y):
        if self.training:
            self.recent_labels = torch.cat([self.recent_labels.to(loss), y[:1].to(loss)])[-3:]
        return super().regularized(loss, y) * (1 + self.recent_labels.sum() / 10)


class ValidatesWithGradients:
    """As for forces or adversarial examples."""

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        with torch.inference_mode(False), torch.enable_grad():
            weight = self.net.head.weight
            if weight.requires_grad and not weight.is_inference():
                self.log("val_gradient", torch.autograd.grad(weight.square().sum(), weight)[0].norm(), batch_size=1)
        return super().validation_step(batch, batch_idx, dataloader_idx)


class KeepsMeter:
    """A submodule with a running mean in plain attributes."""

    def __init__(self, *args):
        super().__init__(*args)
        self.meter = nn.Module()
        self.meter.total, self.meter.count = torch.zeros(()), 0

    def regularized(self, loss, y):
        loss = super().regularized(loss, y)
        if self.training:
            self.meter.total, self.meter.count = self.meter.total + y.float().mean(), self.meter.count + 1
        return loss * (1 + float(self.meter.total) / (1 + self.meter.count) / 4)


class EpochScheduler:
    """No subclass of torch's, as in timm."""

    def __init__(self, optimizer):
        self.optimizer, self.base = optimizer, [group["lr"] for group in optimizer.param_groups]

    def step(self, epoch):
        for group, base in zip(self.optimizer.param_groups, self.base):
            group["lr"] = base / (2 + epoch)

    def state_dict(self):
        return {"base": self.base}

    def load_state_dict(self, state):
        self.base = state["base"]


class StepsForeignScheduler:
    def configure_optimizers(self):
        made = super().configure_optimizers()
        is_bare = isinstance(made, list) and self.automatic_optimization
        return (made, [EpochScheduler(made[0])]) if is_bare else made

    def lr_scheduler_step(self, scheduler, metric):
        if isinstance(scheduler, EpochScheduler):
            return scheduler.step(epoch=self.current_epoch)
        return super().lr_scheduler_step(scheduler, metric)


class SkipsUpdates:
    """Runs only the closure for every third minibatch of the second epoch."""

    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure=None):
        if epoch == 1 and batch_idx % 3 == 1:
            return optimizer_closure()
        return super().optimizer_step(epoch, batch_idx, optimizer, optimizer_closure)


class SetsModesPerStep:
    """Freezes statistics in every second step."""

    def on_train_batch_start(self, batch, batch_idx):
        self.net.norm.train(batch_idx % 2 == 0)
        return super().on_train_batch_start(batch, batch_idx)


RECIPES = {
    "pseudo_labels": LabelsInEvaluationMode,
    "own_function": ScalesInFunction,
    "draws_globally": DrawsGlobally,
    "anchors": AnchorsWeights,
    "default_dict": CountsInDefaultDict,
    "plateau_by_hand": DecaysOnPlateau,
    "scales_loss": ScalesLossDynamically,
    "balances": BalancesByGradient,
    "changes_minibatch": ChangesMinibatch,
    "replays": ReplaysMinibatches,
    "quantizes": QuantizesAroundPass,
    "smooths_gradients": SmoothsGradients,
    "hooks_once": HooksForOneStep,
    "switches_loss": SwitchesLoss,
    "switches_stage": SwitchesStage,
    "seen_classes": TracksSeenClasses,
    "grows_memory": GrowsMemory,
    "validates_with_gradients": ValidatesWithGradients,
    "meter": KeepsMeter,
    "foreign_scheduler": StepsForeignScheduler,
    "skips_updates": SkipsUpdates,
    "modes_per_step": SetsModesPerStep,
}
