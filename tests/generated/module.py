"""A program's LightningModule, written as a user would write it."""

from collections import namedtuple
from contextvars import ContextVar

import torch
from lightning.pytorch import LightningModule
from torch.nn.functional import cross_entropy
from torchmetrics.classification import MulticlassAccuracy, MulticlassF1Score

from tests.generated import problem
from tests.generated.axes import LORA
from tests.generated.evaluation import EVALUATION, ReportsTraining, SharesHooks
from tests.generated.hooks import HOOKS
from tests.generated.idioms import IDIOMS, ReplacesStateAtStart
from tests.generated.methods import MANUAL, METHODS
from tests.generated.parameter_groups import PARAMETER_GROUPS
from tests.generated.practices import PRACTICES
from tests.generated.problem import CLASSES, PER_STEP
from tests.generated.recipes import RECIPES
from tests.generated.rewrites import MIXINS

# The fit's record. It is kept outside the module, where it would be a client's state.
RECORD = ContextVar("record")
DRAWN = PARAMETER_GROUPS | RECIPES | PRACTICES | IDIOMS | HOOKS | EVALUATION | METHODS | MANUAL
DRAWN |= {"state_at_start": ReplacesStateAtStart, "reports_training": ReportsTraining}
Step = namedtuple("Step", "x y generator_state loss")


def network(p):
    if p.get("strategy") not in LORA:
        return problem.network(p)
    from peft import LoraConfig, get_peft_model

    return get_peft_model(problem.network(p), LoraConfig(r=2, target_modules=["hidden"]))


class Classifier(LightningModule):
    def __init__(self, p, records):
        super().__init__()
        self.p, self.net = p, network(p)
        self.records = records and "sample_privacy" not in p  # whose first pass may be a trial on other samples
        self.automatic_optimization = "two_optimizers" not in p
        if "metrics" in p:
            self.train_acc, self.val_acc = (MulticlassAccuracy(CLASSES, average="micro") for _ in range(2))
            self.val_f1 = MulticlassF1Score(CLASSES)

    def forward(self, x):
        return self.net(x)

    def place(self, batch_idx):
        return self.current_epoch, batch_idx, getattr(self.trainer.strategy, "client_id", "0")

    def on_train_start(self):
        if "starts_epochs_once" not in self.p:
            self.on_train_epoch_start()  # which Lightning skips when it resumes within an epoch

    def on_train_epoch_start(self):
        if self.p.get("encoder") == "unfrozen_later" and self.current_epoch >= 1:
            self.net.encoder.requires_grad_(True)

    def training_step(self, batch, batch_idx):
        x, y = batch
        state = torch.get_rng_state() if self.records else None
        if self.p.get("two_optimizers") == "in_turn":
            self.toggle_optimizer(self.optimizers()[0])
        logits = self(x)
        loss = self.regularized(cross_entropy(logits, y), y)
        if self.records and self.training and self.trainer.training:  # only the first pass counts
            step = Step(x.detach().clone(), y.clone(), state, loss.item())
            RECORD.get().steps.setdefault(self.place(batch_idx), step)
        if "log_train" in self.p:
            self.log("train_loss", loss, on_step=True, on_epoch=True)
        if "metrics" in self.p:
            self.train_acc(logits, y)
            self.log("train_acc", self.train_acc, on_step=False, on_epoch=True)
        return loss if self.automatic_optimization else self.optimize(loss, x, y, batch_idx)

    def regularized(self, loss, y):
        return loss

    def optimize(self, loss, x, y, batch_idx):
        first, second = self.optimizers()
        first.zero_grad()
        second.zero_grad()
        self.manual_backward(loss)
        first.step()
        if self.p["two_optimizers"] == "in_turn":
            self.untoggle_optimizer(first)
            with second.toggle_model():
                self.manual_backward(cross_entropy(self(x), y))
                second.step()
        else:
            second.step()
        if self.p.get("scheduler") in PER_STEP:
            for scheduler in self.lr_schedulers():
                scheduler.step()

    def on_train_epoch_end(self):
        if self.automatic_optimization or self.p.get("scheduler") not in ("epochs", "plateau"):
            return
        for scheduler in self.lr_schedulers():
            if self.p["scheduler"] == "epochs":
                scheduler.step()
            elif "val_loss" in self.trainer.callback_metrics:
                scheduler.step(self.trainer.callback_metrics["val_loss"])

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        x, y = batch
        logits = self(x)
        self.log("val_other" if dataloader_idx else "val_loss", cross_entropy(logits, y), add_dataloader_idx=False)
        if "metrics" in self.p and not dataloader_idx:
            self.val_acc.update(logits, y)
            self.val_f1.update(logits, y)
            self.log_dict({"val_acc": self.val_acc, "val_f1": self.val_f1}, add_dataloader_idx=False)

    def test_step(self, batch, batch_idx, dataloader_idx=0):
        self.log("test_loss", cross_entropy(self(batch[0]), batch[1]))

    def predict_step(self, batch, batch_idx, dataloader_idx=0):
        return self(batch[0])

    def configure_optimizers(self):
        p, optimizers = self.p, problem.optimizers(self.p, self.net)
        if "scheduler" not in p:
            return optimizers
        trainer = self.trainer
        schedulers = [problem.scheduler(p, each, lambda: trainer.estimated_stepping_batches) for each in optimizers]
        if not self.automatic_optimization:
            return optimizers, schedulers
        config = {"scheduler": schedulers[0], "interval": "step" if p["scheduler"] in PER_STEP else "epoch"}
        config["frequency"] = p.get("frequency", 1)
        return optimizers, [config | ({"monitor": "val_loss"} if p["scheduler"] == "plateau" else {})]


class NoisyClassifier(Classifier):
    """A subclass, since a module without batch hooks takes a faster path."""

    def on_train_batch_start(self, batch, batch_idx):
        number = torch.rand((), dtype=torch.float64).item()
        batch[1][0] = int(number * CLASSES)
        if self.records:
            RECORD.get().hook_numbers[self.place(batch_idx)] = number


def module_of(p, records):
    kind = NoisyClassifier if "random_hook" in p else Classifier
    mixins = [SharesHooks] * ("shares_hooks" in p)
    mixins += [mixin for key, mixin in MIXINS.items() if key == p.get("rewritten")]
    mixins += [mixin for key, mixin in DRAWN.items() if key in p]
    if mixins:
        kind = type(kind.__name__, (*mixins, kind), {})
    # Lightning converts to float64 only after it has loaded a checkpoint and set up WeightAveraging.
    return kind(p, records).to(problem.dtype_of(p))
