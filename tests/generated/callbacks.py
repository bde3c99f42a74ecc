"""Callbacks that users write."""

from types import SimpleNamespace

import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import BaseFinetuning


class RandomScale(Callback):
    """Draws one value for a Trainer step, as multi-scale training does."""

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        module.factor = 0.5 + torch.rand((), dtype=torch.float64).item()


class RampUp(Callback):
    """Counts steps in its own saved state."""

    steps = 0

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        self.steps += 1
        module.factor = min(1.0, self.steps / 5)

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


class CreatesTracker(Callback):
    """Gives the module an object when it is first needed."""

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        vars(module).setdefault("tracker", SimpleNamespace(level=1.0))


class ProjectsWeights(Callback):
    runs_per_client = True

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        module.net.head.bias.data.clamp_(-0.25, 0.25)


class MasksWeights(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        with torch.no_grad():
            module.net.head.bias[:1].zero_()


class BoundsWeights(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        module.net.head.bias.data.clamp_(max=0.1)


class MixesSamples(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        batch[1].copy_(batch[1].flip(0))


class UpdatesTeacher(Callback):
    """Once per step of the optimizer, with a warm-up."""

    runs_per_client, last_step, updates = True, -1, 0

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        if hasattr(module, "teacher") and trainer.global_step != self.last_step:
            self.last_step, self.updates = trainer.global_step, self.updates + 1
            next(module.teacher.parameters()).data.mul_(1 - 0.1 / self.updates)

    def state_dict(self):
        return {"last_step": self.last_step, "updates": self.updates}

    def load_state_dict(self, state):
        vars(self).update(state)


class UnfreezesHidden(BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.net.hidden)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.net.hidden, optimizer)


FACTORS = {"random": RandomScale, "ramp": RampUp}
CONSTRAINTS = {"mask": MasksWeights, "bound": BoundsWeights}  # which do not say that they run per client
OWN_CALLBACKS = {"projects": ProjectsWeights, "mixes": MixesSamples, "finetuning": UnfreezesHidden}
