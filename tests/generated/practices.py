"""Modules that use less common parts of torch, torchmetrics and the Trainer, as mixins of ``Classifier``."""

import copy
from functools import cached_property
from statistics import median

import torch
from torch.optim import lr_scheduler
from torchmetrics import MaxMetric, MeanMetric, MetricCollection, MinMaxMetric
from torchmetrics.classification import MulticlassPrecision, MulticlassRecall

from tests.generated.problem import CLASSES
from tests.generated.state import STATE
from tests.generated.techniques import TECHNIQUES


def first_group(module):
    return module.trainer.optimizers[0].param_groups[0]


class HooksOptimizer:
    def configure_optimizers(self):
        config = super().configure_optimizers()
        optimizers = config[0] if isinstance(config, tuple) else config
        optimizers[-1].register_step_post_hook(self.project)
        return config

    def project(self, *_):
        if self.net.head.bias.requires_grad:
            self.net.head.bias.data.mul_(0.95)


class DropsGradients:
    """As modules do when they find one that is not finite."""

    def on_after_backward(self):
        super().on_after_backward()
        if (gradient := self.net.head.bias.grad) is not None and gradient[1] > 0.1:
            self.net.head.zero_grad()


class ClipsByHistory:
    """AutoClip."""

    def __init__(self, *args):
        super().__init__(*args)
        self.norms = []

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        if (gradient := self.net.head.weight.grad) is not None:
            self.norms.append(gradient.norm().item())
            torch.nn.utils.clip_grad_norm_(self.net.head.weight, median(self.norms))


class UsesGradientAfterStep:
    """Synaptic intelligence's importance."""

    def __init__(self, *args):
        super().__init__(*args)
        self.importance = {"bias": torch.zeros(CLASSES, dtype=torch.float64)}

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        if (gradient := self.net.head.bias.grad) is not None:
            self.importance["bias"] += gradient.abs()

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.importance["bias"].to(loss).tanh() * self.net.head.bias**2).sum()


class ActsOncePerUpdate:
    """Asks the loop whether the optimizer has stepped, as moving averages under accumulation do."""

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        if not self.trainer.fit_loop._should_accumulate() and self.net.head.bias.requires_grad:
            self.net.head.bias.data.mul_(0.9)


class ActsOnNewStep:
    """The same by comparing ``global_step``."""

    last_step = 0

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        if self.global_step != self.last_step and self.net.head.bias.requires_grad:
            self.net.head.bias.data.mul_(0.9)
        self.last_step = self.global_step


class ChangesClipping:
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self.automatic_optimization:
            self.trainer.gradient_clip_val = 0.4 / (1 + self.current_epoch)


class InitializesFromData:
    """ActNorm."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("is_initialized", torch.tensor(False))

    def training_step(self, batch, batch_idx):
        if self.training and not self.is_initialized and self.net.head.bias.requires_grad:
            self.net.head.bias.data.copy_(batch[1].bincount(minlength=CLASSES) / 8)
            self.is_initialized.fill_(True)
        return super().training_step(batch, batch_idx)


class HasExtraState:
    seen = 0

    def regularized(self, loss, y):
        self.seen += len(y)
        return super().regularized(loss, y) * min(1, self.seen / 50)

    def get_extra_state(self):
        return torch.tensor(int(self.seen))

    def set_extra_state(self, state):
        self.seen = int(state)


class CachesTensor:
    @cached_property
    def class_weights(self):
        with torch.inference_mode(False):
            return torch.linspace(0.5, 1.5, CLASSES, dtype=self.dtype)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.class_weights[y].mean()


class LeavesGradients:
    """An epoch hook that backpropagates, as for saliency maps or Fisher information."""

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if self.net.head.bias.requires_grad:
            self.zero_grad()
            self.net.head.bias.square().sum().backward()
            self.log("train_slope", self.net.head.bias.grad.norm())


class CastsInHook:
    """As for an export."""

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.net.cpu().double().to(self.dtype)
        copy.deepcopy(self.net.head.state_dict())


class ScalesInBackwardHook:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.head.register_full_backward_pre_hook(halve_gradient)


def halve_gradient(layer, gradients):
    return (gradients[0] / 2,)


class HasSecondScheduler:
    def configure_optimizers(self):
        config = super().configure_optimizers()
        optimizers, schedulers = config if isinstance(config, tuple) else (config, [])
        second = [lr_scheduler.ExponentialLR(optimizers[0], 0.8)] if self.automatic_optimization else []
        return optimizers, [*schedulers, *second]


class FollowsTrainingLoss:
    def regularized(self, loss, y):
        self.log("train_followed", loss, on_step=False, on_epoch=True, batch_size=len(y))
        return super().regularized(loss, y)

    def configure_optimizers(self):
        config = super().configure_optimizers()
        if isinstance(config, tuple) or not self.automatic_optimization:
            return config
        scheduler = lr_scheduler.ReduceLROnPlateau(config[0], factor=0.5, patience=0, threshold=0.2)
        return config, [{"scheduler": scheduler, "monitor": "train_followed"}]


class CollectsMetrics:
    """A collection whose metrics share their state, and a wrapper."""

    def __init__(self, *args):
        super().__init__(*args)
        self.scores = MetricCollection([MulticlassPrecision(CLASSES), MulticlassRecall(CLASSES)], prefix="train_")
        self.extremes = MinMaxMetric(MeanMetric())

    def regularized(self, loss, y):
        self.scores.update(y.clamp(max=2), y)
        self.extremes.update(y)
        return super().regularized(loss, y)

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.log_dict(self.scores.compute() | {"train_raw": self.extremes.compute()["raw"]})
        self.scores.reset()
        self.extremes.reset()


class KeepsBestScore:
    """A metric that no epoch resets, as in the Lightning-Hydra template."""

    def __init__(self, *args):
        super().__init__(*args)
        self.best = MaxMetric()

    def on_train_start(self):
        super().on_train_start()
        self.best.reset()

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.best.update(1 / (1 + self.current_epoch))
        self.log("val_best", self.best.compute())


class ReadsMoments:
    def regularized(self, loss, y):
        state = self.trainer.optimizers[-1].state.get(self.net.head.bias, {})
        moment = state.get("exp_avg", state.get("momentum_buffer"))
        return super().regularized(loss, y) * (1 if moment is None else 1 + moment.norm())


class TogglesFreezing:
    """Trains the hidden layer on every second minibatch."""

    def on_train_batch_start(self, batch, batch_idx):
        self.net.hidden.bias.requires_grad_(batch_idx % 2 == 0)
        return super().on_train_batch_start(batch, batch_idx)

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        self.net.hidden.bias.requires_grad_(True)


class BackpropagatesInStep:
    """Adds an auxiliary loss's gradient after Lightning's backward pass."""

    def on_after_backward(self):
        super().on_after_backward()
        if self.net.head.bias.requires_grad:
            self.net.head.bias.square().sum().backward()


class AdaptsRateToLoss:
    """Polyak's step size, in a hook."""

    def on_before_backward(self, loss):
        first_group(self)["lr"] = 0.01 * min(2, abs(loss.item()))


class LogsInHooks:
    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        self.log("train_bias", self.net.head.bias.detach().norm(), on_step=False, on_epoch=True, batch_size=1)

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        if (gradient := self.net.head.bias.grad) is not None:
            self.log("train_gradient", gradient.norm(), on_step=False, on_epoch=True, batch_size=1)


class UpdatesInOptimizerStep:
    """A teacher, a buffer and two counters that follow each step of the optimizer."""

    def __init__(self, *args):
        super().__init__(*args)
        self.target, self.updates = torch.nn.Parameter(torch.zeros(CLASSES), requires_grad=False), 0
        self.register_buffer("center", torch.zeros(CLASSES))
        self.register_buffer("num_updates", torch.tensor(0))

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        for slow in (self.target, self.center):
            slow.data.lerp_(self.net.head.bias.data, 0.3)
        self.updates += 1
        self.num_updates += 1

    def regularized(self, loss, y):
        distance = (2 * self.net.head.bias - self.target - self.center).square().sum()
        return super().regularized(loss, y) + distance / (2 + self.updates + self.num_updates)


class HasLargeBase:
    def __init__(self, *args):
        super().__init__(*args)
        self.base = torch.nn.Parameter(torch.ones(5000), requires_grad=False)


PRACTICES = {
    "hooks_optimizer": HooksOptimizer,
    "drops_gradients": DropsGradients,
    "clips_by_history": ClipsByHistory,
    "uses_gradient": UsesGradientAfterStep,
    "once_per_update": ActsOncePerUpdate,
    "on_new_step": ActsOnNewStep,
    "changes_clipping": ChangesClipping,
    "initializes": InitializesFromData,
    "extra_state": HasExtraState,
    "caches": CachesTensor,
    "leaves_gradients": LeavesGradients,
    "casts": CastsInHook,
    "backward_hook": ScalesInBackwardHook,
    "second_scheduler": HasSecondScheduler,
    "follows_loss": FollowsTrainingLoss,
    "metric_collection": CollectsMetrics,
    "reads_moments": ReadsMoments,
    "toggles": TogglesFreezing,
    "extra_backward": BackpropagatesInStep,
    "rate_by_loss": AdaptsRateToLoss,
    "logs_in_hooks": LogsInHooks,
    "updates_in_step": UpdatesInOptimizerStep,
    "large_base": HasLargeBase,
    "best_score": KeepsBestScore,
    **STATE,
    **TECHNIQUES,
}
