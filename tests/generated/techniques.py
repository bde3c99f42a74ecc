"""Training techniques whose state is in unusual places, as mixins of ``Classifier``."""

import copy
import random
from collections import defaultdict

import numpy as np
import torch
from torch import nn
from torch.ao.quantization import MovingAverageMinMaxObserver

from tests.generated.problem import CLASSES, dtype_of


class ObservesRange:
    def __init__(self, *args):
        super().__init__(*args)
        self.observer = MovingAverageMinMaxObserver(0.3)

    def regularized(self, loss, y):
        self.observer(loss)
        return super().regularized(loss, y) / (1 + self.observer.max_val.abs())


class CopiesToTarget:
    """Every second step, as DQN does."""

    def __init__(self, *args):
        super().__init__(*args)
        self.target_head = nn.ParameterDict({"bias": torch.zeros(CLASSES)}).requires_grad_(False)

    def training_step(self, batch, batch_idx):
        if batch_idx % 2:
            self.target_head.load_state_dict({"bias": self.net.head.bias})
        return super().training_step(batch, batch_idx)

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.net.head.bias - self.target_head["bias"]).square().sum()


class AveragesBeforeZeroGrad:
    def __init__(self, *args):
        super().__init__(*args)
        self.slow = {"bias": torch.zeros(CLASSES, dtype=torch.float64)}

    def on_before_zero_grad(self, optimizer):
        super().on_before_zero_grad(optimizer)
        self.slow["bias"].lerp_(self.net.head.bias.detach().double(), 0.4)

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.net.head.bias - self.slow["bias"].to(loss)).square().sum()


class RestartsMoments:
    def on_train_batch_end(self, outputs, batch, batch_idx):
        super().on_train_batch_end(outputs, batch, batch_idx)
        if batch_idx == 1:
            self.trainer.optimizers[0].state.pop(self.net.head.weight, None)


class ReplacesOptimizerState:
    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 1:
            optimizer = self.trainer.optimizers[0]
            optimizer.state = defaultdict(dict, {key: copy.deepcopy(each) for key, each in optimizer.state.items()})
        return super().on_train_batch_start(batch, batch_idx)


class HasOtherGenerators:
    def __init__(self, *args):
        super().__init__(*args)
        self.draws = np.random.default_rng(1), np.random.RandomState(2), random.Random(3)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * sum(each.random() for each in self.draws)


class ReplacesLoss:
    """By one with other class weights, as in deferred reweighting."""

    def __init__(self, *args):
        super().__init__(*args)
        self.criterion = nn.CrossEntropyLoss(torch.ones(CLASSES))

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.criterion = nn.CrossEntropyLoss(self.criterion.weight + torch.arange(CLASSES) / 10)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.criterion.weight[y].mean()


class ReplacesStatistics:
    """Each epoch starts with a new layer that has buffers and no trained weights."""

    def __init__(self, *args):
        super().__init__(*args)
        self.statistics = nn.BatchNorm1d(1, affine=False)

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.statistics = nn.BatchNorm1d(1, affine=False).to(self.dtype)

    def regularized(self, loss, y):
        self.statistics(torch.arange(2, dtype=self.dtype)[:, None])
        return super().regularized(loss, y) * (1 + self.statistics.running_mean.sum())


class SwapsLayers:
    """The first epoch's end removes a layer with buffers and adds another one of the same shapes."""

    def __init__(self, *args):
        super().__init__(*args)
        self.early, self.late = nn.BatchNorm1d(1, affine=False), None

    def swap(self):
        if self.late is None:
            self.early, self.late = None, nn.BatchNorm1d(1, affine=False).to(self.dtype)
            self.late.running_mean += 0.5

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.swap()

    def on_load_checkpoint(self, saved):
        super().on_load_checkpoint(saved)
        if "late.running_mean" in saved["state_dict"]:
            self.swap()

    def regularized(self, loss, y):
        return super().regularized(loss, y) * (1 + (self.early or self.late).running_mean.sum())


class KeepsReplacedBuffer:
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("latest", torch.ones(1))
        self.register_buffer("earlier", torch.ones(1))
        self.earliest = torch.ones(1)

    def regularized(self, loss, y):
        factor = (self.latest + self.earlier + self.earliest).sum().to(loss) / 3
        self.earliest, self.earlier, self.latest = self.earlier.detach(), self.latest, 0.8 * self.latest + 0.1
        return super().regularized(loss, y) * factor


class ResetsOptimizer:
    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        optimizer = self.trainer.optimizers[0]
        optimizer.state = defaultdict(dict)


class WarmsUpInStep:
    def training_step(self, batch, batch_idx):
        if self.trainer.optimizers:
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.005 * min(4, self.global_step + 1)
        return super().training_step(batch, batch_idx)


class WeightsClassesByParameter:
    def __init__(self, *args):
        super().__init__(*args)
        self.label_weights = nn.Parameter(1 + torch.arange(CLASSES, dtype=dtype_of(self.p)), requires_grad=False)
        self.weighted = nn.NLLLoss(self.label_weights)

    def regularized(self, loss, y):
        return super().regularized(loss, y) * self.weighted.weight[y].mean() / 2


class DecaysInUpdate:
    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        for group in optimizer.param_groups:
            group["weight_decay"] = 0.05 + 0.5 * group.get("weight_decay", 0)


TECHNIQUES = {
    "decays_in_update": DecaysInUpdate,
    "warms_up_in_step": WarmsUpInStep,
    "resets_optimizer": ResetsOptimizer,
    "weight_as_buffer": WeightsClassesByParameter,
    "keeps_replaced": KeepsReplacedBuffer,
    "replaces_loss": ReplacesLoss,
    "replaces_statistics": ReplacesStatistics,
    "swaps_layers": SwapsLayers,
    "observes_range": ObservesRange,
    "copies_to_target": CopiesToTarget,
    "averages_early": AveragesBeforeZeroGrad,
    "restarts_moments": RestartsMoments,
    "replaces_state": ReplacesOptimizerState,
    "other_generators": HasOtherGenerators,
}
