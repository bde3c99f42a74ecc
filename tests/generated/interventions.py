"""Modules that intervene in their weights or in the fit, as mixins of ``Classifier``."""

import torch
from torch.func import functional_call
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torchmetrics import MeanMetric


class StopsItself:
    def training_step(self, batch, batch_idx):
        is_mine = self.p["stops_itself"] != "on_rank_1" or self.global_rank == 1
        if self.current_epoch == 1 and batch_idx == 0 and self.training and is_mine:
            self.trainer.should_stop = True
        return super().training_step(batch, batch_idx)


class PerturbsWeights:
    """Adversarial weight perturbation: a forward pass at other weights, which the step then restores."""

    def regularized(self, loss, y):
        bias = self.net.head.bias
        backup = bias.data.clone()
        bias.data += 0.1 * bias.data.sign()
        with torch.no_grad():
            scale = 1 + bias.square().sum()
        bias.data = backup
        return super().regularized(loss, y) * scale


class TakesInnerStep:
    """MAML's step, on the head's bias."""

    def regularized(self, loss, y):
        head = self.net.head
        adapted = {"bias": head.bias - 0.1 * head.bias.softmax(dim=0)}
        logits = functional_call(head, adapted, head.weight.new_ones(len(y), head.in_features))
        return super().regularized(loss, y) + 0.1 * cross_entropy(logits, y)


class GathersLabels:
    def regularized(self, loss, y):
        return super().regularized(loss, y) * (1 + self.all_gather(y.to(loss).mean()).mean() / 4)


class WritesFlatVector:
    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        if weights := [each for each in self.net.hidden.parameters() if each.requires_grad]:
            vector_to_parameters(parameters_to_vector(weights).detach() * 0.9, weights)


class FreezesForValidation:
    def on_validation_start(self):
        self.trained = [name for name, each in self.named_parameters() if each.requires_grad]
        self.requires_grad_(False)

    def on_validation_end(self):
        for name in vars(self).pop("trained"):
            self.get_parameter(name).requires_grad_(True)


class ComputesTrainingMetric:
    def __init__(self, *args):
        super().__init__(*args)
        self.mean_loss = MeanMetric()

    def regularized(self, loss, y):
        self.mean_loss.update(loss.detach(), len(y))
        self.log("train_synced", loss, on_step=False, on_epoch=True, sync_dist=True, prog_bar=True, batch_size=len(y))
        return super().regularized(loss, y)

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.log("train_mean", self.mean_loss.compute())
        self.mean_loss.reset()


class ReadsRate:
    def regularized(self, loss, y):
        return super().regularized(loss, y) * (1 + 3 * self.trainer.optimizers[0].param_groups[0]["lr"])


class UsesNextRate:
    """Decoupled weight decay, by the rate that Lightning has scheduled before this hook; it also bounds that rate."""

    def on_train_batch_end(self, *args):
        super().on_train_batch_end(*args)
        group = self.trainer.optimizers[0].param_groups[0]
        if self.net.head.bias.requires_grad:
            self.net.head.bias.data.mul_(1 - group["lr"])
        group["lr"] = max(group["lr"], 0.009)


class SchedulesSlope:
    """An epoch hook sets an attribute of a layer."""

    def __init__(self, *args):
        super().__init__(*args)
        self.slope = torch.nn.LeakyReLU(1.0)

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.slope.negative_slope = 1 / (1 + self.current_epoch)

    def forward(self, x):
        logits = super().forward(x)
        return self.slope(logits) if self.training else logits  # no checkpoint has the slope for a last validation


INTERVENTIONS = {
    "stops_itself": StopsItself,
    "perturbs": PerturbsWeights,
    "inner_step": TakesInnerStep,
    "gathers": GathersLabels,
    "writes_vector": WritesFlatVector,
    "freezes_for_validation": FreezesForValidation,
    "training_metric": ComputesTrainingMetric,
    "reads_rate": ReadsRate,
    "uses_next_rate": UsesNextRate,
    "schedules_slope": SchedulesSlope,
}
