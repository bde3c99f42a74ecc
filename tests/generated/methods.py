"""Published training methods that a module implements itself, as mixins of ``Classifier``."""

import math
from collections import deque

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from tests.generated.interventions import INTERVENTIONS
from tests.generated.problem import CLASSES, PER_STEP

LIMITS = {"limit_train_batches", "overfit_batches"}


class AccumulatesByHand:
    """Lightning's recipe for manual optimization, which also steps after the epoch's last minibatch."""

    def optimize(self, loss, x, y, batch_idx):
        self.manual_backward(loss / 2)
        if (batch_idx + 1) % 2 and not self.trainer.is_last_batch:
            return
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()
        if self.p.get("scheduler") in PER_STEP:
            for scheduler in self.lr_schedulers():
                scheduler.step()


class StepsCriticMoreOften:
    def optimize(self, loss, x, y, batch_idx):
        self.zero_grad()
        self.manual_backward(loss)
        for number, optimizer in enumerate(self.optimizers()[: 1 + batch_idx % 2]):
            optimizer.step()
            if self.p.get("scheduler") in PER_STEP:
                self.lr_schedulers()[number].step()


class StepsWithClosure:
    def optimize(self, loss, x, y, batch_idx):
        first, second = self.optimizers()

        def closure():
            self.zero_grad()
            self.manual_backward(loss)
            self.clip_gradients(first, 0.3, "norm")
            return loss

        first.step(closure=closure)
        second.step()
        for scheduler in self.lr_schedulers() if self.p.get("scheduler") in PER_STEP else ():
            scheduler.step()


class DecaysAtLastBatch:
    def training_step(self, batch, batch_idx):
        output = super().training_step(batch, batch_idx)
        if self.trainer.is_last_batch and not self.automatic_optimization and self.p.get("scheduler") == "epochs":
            self.lr_schedulers()[0].step()
        return output

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        if self.trainer.is_last_batch and "scheduler" not in self.p:
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.7


class RampsWithinEpoch:
    def training_step(self, batch, batch_idx):
        if "stream" not in self.p:  # whose length plain Lightning does not know
            assert self.trainer.num_training_batches == len(self.trainer.train_dataloader) or LIMITS & {*self.p}
            assert self.trainer.num_training_batches < math.inf
            self.progress = batch_idx / self.trainer.num_training_batches
        return super().training_step(batch, batch_idx)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * (1 + vars(self).pop("progress", 0))


class FreezesAtOneStep:
    def on_train_batch_end(self, outputs, batch, batch_idx):
        super().on_train_batch_end(outputs, batch, batch_idx)
        if (self.current_epoch, batch_idx) == (0, 2):
            self.net.encoder.requires_grad_(False)
            self.net.norm.eval()


class DecaysInStep:
    def training_step(self, batch, batch_idx):
        if "scheduler" not in self.p:
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.95
        return super().training_step(batch, batch_idx)


class EndsEpochEarly:
    def on_train_batch_start(self, batch, batch_idx):
        return -1 if batch_idx == 2 and self.current_epoch == 1 else super().on_train_batch_start(batch, batch_idx)


class ReconfiguresOptimizers:
    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self.current_epoch == 1 and self._current_fx_name == "on_train_epoch_start":
            self.trainer.strategy.setup_optimizers(self.trainer)


class SchedulesWeightDecay:
    """As DINO does, which also leaves the last layer unchanged in the first epoch."""

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        optimizer.param_groups[0]["weight_decay"] = 0.01 * (1 + self.current_epoch)
        if self.current_epoch == 0:
            self.net.head.bias.grad = None


class KeepsAveragedModel:
    def __init__(self, *args):
        super().__init__(*args)
        self.averaged = AveragedModel(self.net.head, multi_avg_fn=get_ema_multi_avg_fn(0.6)).requires_grad_(False)

    def on_before_zero_grad(self, optimizer):
        self.averaged.update_parameters(self.net.head)

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log("val_averaged", self.averaged.module.bias[0])


class SwapsInShadowWeights:
    """Latent diffusion's moving average: in a buffer, and copied into the model within a validation step."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("shadow", self.net.head.bias.detach().clone())

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        self.shadow.lerp_(self.net.head.bias.detach(), 0.4)

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        super().validation_step(batch, batch_idx, dataloader_idx)
        stored = self.net.head.bias.clone()
        self.net.head.bias.data.copy_(self.shadow)
        self.log("val_shadow", cross_entropy(self(batch[0]), batch[1]))
        self.net.head.bias.data.copy_(stored)


class CarriesState:
    """Truncated backpropagation: a state that goes from step to step, and that each epoch resets."""

    carried = None

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self._current_fx_name == "on_train_epoch_start":
            self.carried = None

    def regularized(self, loss, y):
        scale, self.carried = 1 if self.carried is None else self.carried, loss.detach().sqrt()
        return super().regularized(loss, y) * scale


class TrainsAdversarially:
    def training_step(self, batch, batch_idx):
        x, y = batch
        if x.is_floating_point():
            modes = {part: part.training for part in self.net.modules()}
            with torch.enable_grad():
                x = x.detach().requires_grad_(True)
                (slope,) = torch.autograd.grad(cross_entropy(self.net.eval()(x), y), x)
            for part, mode in modes.items():
                part.training = mode
            x = x.detach() + 0.1 * slope
        return super().training_step((x, y), batch_idx)


class HooksGradients:
    def on_fit_start(self):
        if self.net.head.bias.requires_grad:
            self.handle = self.net.head.bias.register_hook(lambda gradient: gradient.clamp(-0.1, 0.1))

    def on_fit_end(self):
        if "handle" in vars(self):
            vars(self).pop("handle").remove()


class CapturesFeatures:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.hidden.register_forward_hook(self.capture)
        self.features = {}

    def capture(self, layer, inputs, output):
        self.features["hidden"] = output

    def regularized(self, loss, y):
        return super().regularized(loss, y) + 0.1 * self.features.pop("hidden").square().mean()


class SchedulesMomentum:
    """Of BatchNorm: an attribute of a layer."""

    def on_train_batch_start(self, batch, batch_idx):
        self.net.norm.momentum = 0.5 / (1 + batch_idx)
        return super().on_train_batch_start(batch, batch_idx)


class RemembersLosses:
    def __init__(self, *args):
        super().__init__(*args)
        self.recent = deque([1.0], maxlen=3)

    def regularized(self, loss, y):
        self.recent.append(loss.item())
        return super().regularized(loss, y) * len(self.recent) / sum(self.recent)


class CountsClasses:
    """In a buffer that each step assigns anew, as DINO's center is."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("frequencies", torch.full((CLASSES,), 1 / CLASSES))

    def regularized(self, loss, y):
        self.frequencies = 0.8 * self.frequencies + 0.2 * nn.functional.one_hot(y, CLASSES).to(loss).mean(dim=0)
        return super().regularized(loss, y) * (0.5 + self.frequencies[y].mean())


class RenormsInForward:
    """EEGNet's constraint."""

    def forward(self, x):
        if self.training:  # in validation it would change the model that is scored, as in plain Lightning
            self.net.head.bias.data = torch.renorm(self.net.head.bias.data[None], 2, 0, 0.3)[0]
        return super().forward(x)


class AdaptsHyperparameter:
    def __init__(self, *args):
        super().__init__(*args)
        self.hparams["beta"] = 1.0

    def regularized(self, loss, y):
        self.hparams.beta *= 1.1 if loss > 1.3 else 0.9
        return super().regularized(loss, y) * self.hparams.beta


class RestoresWeights:
    """Goes back to the first epoch's head, which it keeps in a buffer."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("first_bias", torch.zeros(CLASSES))

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if self.current_epoch == 0:
            self.first_bias = self.net.head.bias.detach().clone()

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        if self.current_epoch == 2 and self._current_fx_name == "on_train_epoch_start":
            self.net.head.load_state_dict({"bias": self.first_bias}, strict=False)


class ReadsLoggedLoss:
    """Weights the next epoch by the loss of the last, which it saves in a buffer."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("last_loss", torch.ones(()))

    def regularized(self, loss, y):
        self.log("train_plain", loss, on_step=False, on_epoch=True, batch_size=len(y))
        return super().regularized(loss, y) / self.last_loss

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if "train_plain" in self.trainer.callback_metrics:
            self.last_loss.fill_(round(float(self.trainer.callback_metrics["train_plain"]), 2))


MANUAL = {"accumulates": AccumulatesByHand, "critic": StepsCriticMoreOften, "closure": StepsWithClosure}
METHODS = {
    "decays_at_last_batch": DecaysAtLastBatch,
    "ramps": RampsWithinEpoch,
    "freezes_in_step": FreezesAtOneStep,
    "decays_in_step": DecaysInStep,
    "ends_epoch": EndsEpochEarly,
    "reconfigures": ReconfiguresOptimizers,
    "schedules_decay": SchedulesWeightDecay,
    "averaged_model": KeepsAveragedModel,
    "shadow": SwapsInShadowWeights,
    "carries": CarriesState,
    "adversarial": TrainsAdversarially,
    "hooks_gradients": HooksGradients,
    "captures": CapturesFeatures,
    "schedules_momentum": SchedulesMomentum,
    "remembers": RemembersLosses,
    "counts_classes": CountsClasses,
    "renorms": RenormsInForward,
    "adapts": AdaptsHyperparameter,
    "restores_best": RestoresWeights,
    "reads_logs": ReadsLoggedLoss,
    **INTERVENTIONS,
}
