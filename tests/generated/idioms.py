"""Common idioms of LightningModules, as mixins of ``Classifier``. The reference loop implements none of them."""

import copy
from types import SimpleNamespace

import torch
from torch import nn
from torch.nn.functional import mse_loss


class MomentumTeacher:
    def __init__(self, *args):
        super().__init__(*args)
        self.teacher = copy.deepcopy(self.net.head).requires_grad_(False)

    def regularized(self, loss, y):
        return super().regularized(loss, y) + mse_loss(self.net.head.weight, self.teacher.weight)

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        for slow, fast in zip(self.teacher.parameters(), self.net.head.parameters()):
            slow.data.lerp_(fast.data, 0.3)


class ResetsTeacher(MomentumTeacher):
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self._current_fx_name == "on_train_epoch_start":  # and not for on_train_start
            self.teacher.weight.data.copy_(self.net.head.weight)


class CountedRamp:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("steps_seen", torch.tensor(0))

    def regularized(self, loss, y):
        self.steps_seen += 1
        return super().regularized(loss, y) * (self.steps_seen.to(loss) / 6).clamp(max=1)


class LossBaseline:
    """A running mean in a plain attribute."""

    baseline = 1.0

    def regularized(self, loss, y):
        self.baseline = 0.7 * self.baseline + 0.3 * loss.item()
        return super().regularized(loss, y) / self.baseline


class RareBranch:
    """A parameter that has a gradient only in some steps."""

    def __init__(self, *args):
        super().__init__(*args)
        self.net.extra = nn.Parameter(torch.ones(2))

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.net.extra.square().mean() if y[-1] % 2 else 0)


class SkipsMinibatches:
    def training_step(self, batch, batch_idx):
        return None if batch[1][-1] == 3 and batch[1][0] % 2 else super().training_step(batch, batch_idx)


class WarmUpByHand:
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure=None):
        optimizer.step(closure=optimizer_closure)
        for group in optimizer.param_groups:
            group["lr"] = optimizer.defaults["lr"] * min(1, (self.trainer.global_step + 1) / 5)


class ScalesGradients:
    def on_before_optimizer_step(self, optimizer):
        if (gradient := self.net.head.bias.grad) is not None:
            gradient.mul_(0.5)


class ClampsWeights:
    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        self.net.head.bias.data.clamp_(-0.2, 0.2)


class ShrinksEachEpoch:
    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if self.net.head.bias.requires_grad:
            self.net.head.bias.data.mul_(0.5)


class AnnealsEachEpoch:
    scale = 1.0

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.scale = 0.8**self.current_epoch

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.scale


class FreezesLater:
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self.current_epoch >= 1:
            self.net.hidden.requires_grad_(False)


class DrawsInHooks:
    """Random numbers in validation and at both ends of an epoch."""

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self._current_fx_name == "on_train_epoch_start":  # and not for on_train_start
            self.net.head.bias.data += 0.01 * torch.rand(()) * self.net.head.bias.requires_grad

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.net.head.bias.data -= 0.01 * torch.rand(()) * self.net.head.bias.requires_grad

    def on_validation_epoch_start(self):
        super().on_validation_epoch_start()
        self.log("val_noise", torch.rand(()))


class Snapshot:
    """A copy of a layer that each epoch's end replaces. It requires gradients, but gets none."""

    def __init__(self, *args):
        super().__init__(*args)
        self.snapshot = copy.deepcopy(self.net.head)

    def regularized(self, loss, y):
        return super().regularized(loss, y) + mse_loss(self.net.head.weight, self.snapshot.weight.detach())

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.snapshot = copy.deepcopy(self.net.head)


class LazyLoss:
    def __init__(self, *args):
        super().__init__(*args)
        self.penalty = None

    def regularized(self, loss, y):
        if self.penalty is None:
            self.penalty = nn.Softplus()
        return self.penalty(super().regularized(loss, y))


class TransferHook:
    def on_after_batch_transfer(self, batch, dataloader_idx):
        x, y = batch
        return (x.flip(1), y) if self.trainer.training else batch


class CollectsOutputs:
    def __init__(self, *args):
        super().__init__(*args)
        self.outputs = []

    def regularized(self, loss, y):
        self.outputs.append(loss.detach())
        return super().regularized(loss, y)

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.outputs.clear()


class ReplacesStateAtStart:
    def __init__(self, *args):
        super().__init__(*args)
        self.trackers = {"train": SimpleNamespace(level=1.0)}

    def on_train_start(self):
        super().on_train_start()
        self.trackers = {"train": SimpleNamespace(level=1.0)}

    def regularized(self, loss, y):
        self.trackers["train"].level = 0.8 * self.trackers["train"].level + 0.1
        return super().regularized(loss, y) * self.trackers["train"].level


IDIOMS = {
    "resets_teacher": ResetsTeacher,
    "teacher": MomentumTeacher,
    "ramp": CountedRamp,
    "baseline": LossBaseline,
    "branch": RareBranch,
    "skips": SkipsMinibatches,
    "warm_up_by_hand": WarmUpByHand,
    "scales_gradients": ScalesGradients,
    "clamps": ClampsWeights,
    "shrinks": ShrinksEachEpoch,
    "anneals": AnnealsEachEpoch,
    "freezes": FreezesLater,
    "draws": DrawsInHooks,
    "snapshot": Snapshot,
    "lazy_loss": LazyLoss,
    "transfer_hook": TransferHook,
    "collects": CollectsOutputs,
}
