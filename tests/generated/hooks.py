"""Modules that use more of Lightning's interface, as mixins of ``Classifier``."""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint


class ReturnsMapping:
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return loss if loss is None else {"loss": loss, "size": len(batch[1])}


class ReadsProgress:
    """Weights the loss by the position in the epoch and in the fit."""

    def training_step(self, batch, batch_idx):
        self.weight = 1 / (1 + batch_idx % 2) + self.global_step / 10
        return super().training_step(batch, batch_idx)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.weight


class ClipsByHand:
    def configure_gradient_clipping(self, optimizer, gradient_clip_val=None, gradient_clip_algorithm=None):
        self.clip_gradients(optimizer, gradient_clip_val or 0.2, gradient_clip_algorithm or "norm")


class OwnBackward:
    def backward(self, loss, *args, **kwargs):
        (2 * loss).backward(*args, **kwargs)


class MasksGradients:
    def on_after_backward(self):
        if (gradient := self.net.head.bias.grad) is not None:
            gradient[0] = 0


class KeepsGradientTensors:
    def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
        optimizer.zero_grad(set_to_none=False)


class GradientPenalty:
    def regularized(self, loss, y):
        if not (loss.requires_grad and self.net.head.bias.requires_grad):
            return super().regularized(loss, y)
        (slope,) = torch.autograd.grad(loss, self.net.head.bias, create_graph=True, allow_unused=True)
        return super().regularized(loss, y) + (0 if slope is None else slope.square().sum())


class Recomputes:
    def regularized(self, loss, y):
        return super().regularized(checkpoint(torch.log1p, loss, use_reentrant=False), y)


class FeatureQueue:
    """A ring buffer with its pointer, as in MoCo."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("queue", torch.ones(3), persistent=False)
        self.register_buffer("pointer", torch.zeros((), dtype=torch.long))

    def regularized(self, loss, y):
        scale = self.queue.mean()
        self.queue[int(self.pointer)] = loss.detach()
        self.pointer.copy_((self.pointer + 1) % 3)
        return super().regularized(loss, y) / scale


class OwnGenerator:
    def __init__(self, *args):
        super().__init__(*args)
        self.generator = torch.Generator().manual_seed(5)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * (0.5 + torch.rand((), generator=self.generator, dtype=torch.float64))


class SavesItsOwnState:
    """An epoch hook's state, which the module puts into checkpoints itself."""

    temperature = 1.0

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.temperature

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.temperature = 0.7 ** (self.current_epoch + 1)

    def on_save_checkpoint(self, saved):
        saved["temperature"] = self.temperature

    def on_load_checkpoint(self, saved):
        self.temperature = saved["temperature"]


class LayerInSetup:
    def setup(self, stage):
        if not hasattr(self.net, "gain"):
            self.net.gain = nn.Parameter(torch.ones(1, dtype=self.dtype))

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.net.gain.exp().sum() - self.net.gain.sum()


class FixedStatistics:
    """Keeps normalization and dropout in evaluation mode."""

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.net.norm.eval()
        self.net.dropout.eval()


class RateByEpoch:
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self._current_fx_name != "on_train_epoch_start":  # a checkpoint has the rate of its step
            return
        for group in (group for optimizer in self.trainer.optimizers for group in optimizer.param_groups):
            group["lr"] = 0.02 / (1 + self.current_epoch)


class RateByStep:
    def on_train_batch_start(self, batch, batch_idx):
        for group in (group for optimizer in self.trainer.optimizers for group in optimizer.param_groups):
            group["lr"] = 0.02 / (1 + self.global_step)
        return super().on_train_batch_start(batch, batch_idx)


class LogsInManyWays:
    def regularized(self, loss, y):
        self.log("train_largest", loss, on_step=False, on_epoch=True, reduce_fx="max")
        self.log("train_label", y.double().mean(), on_step=False, on_epoch=True, batch_size=len(y))
        return super().regularized(loss, y)

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        self.log("val_count", float(len(batch[1])), reduce_fx="sum")
        return super().validation_step(batch, batch_idx, dataloader_idx)

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log("val_norm", self.net.hidden.weight.norm())


class EvaluatesInEpochHook:
    """A forward pass of its own, as for sample images."""

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        modes = {part: part.training for part in self.modules()}
        x = torch.ones(2, 6, dtype=torch.long if self.net.body == "embedding" else self.dtype)
        with torch.no_grad():
            self.log("train_probe", self.eval()(x).mean())
        for part, mode in modes.items():
            part.training = mode


class UnfreezesInStep:
    """After the forward pass, so that the next step is the first to train the encoder."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if self.p.get("encoder") == "unfrozen_later" and batch_idx >= 1 and self.training:
            self.net.encoder.requires_grad_(True)
        return loss


class UnfreezesInHook:
    def on_train_batch_start(self, batch, batch_idx):
        if self.p.get("encoder") == "unfrozen_later" and batch_idx >= 1:
            self.net.encoder.requires_grad_(True)
        return super().on_train_batch_start(batch, batch_idx)


class HasFactor:
    """For the callbacks that set it."""

    factor = 1.0

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.factor


HOOKS = {
    "returns_mapping": ReturnsMapping,
    "reads_progress": ReadsProgress,
    "clips_by_hand": ClipsByHand,
    "own_backward": OwnBackward,
    "masks_gradients": MasksGradients,
    "keeps_gradients": KeepsGradientTensors,
    "penalty": GradientPenalty,
    "recomputes": Recomputes,
    "queue": FeatureQueue,
    "own_generator": OwnGenerator,
    "own_state": SavesItsOwnState,
    "layer_in_setup": LayerInSetup,
    "fixed_statistics": FixedStatistics,
    "rate_by_epoch": RateByEpoch,
    "rate_by_step": RateByStep,
    "many_logs": LogsInManyWays,
    "probes": EvaluatesInEpochHook,
    "thaws": UnfreezesInStep,
    "thaws_in_hook": UnfreezesInHook,
    "factor": HasFactor,
}
