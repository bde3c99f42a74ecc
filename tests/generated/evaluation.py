"""Ways to write validation, as mixins of ``Classifier``."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torchmetrics import AUROC, Accuracy, CatMetric, MeanMetric, MetricCollection, Recall

from tests.generated.problem import CLASSES


class Observes:
    """Passes each validation batch's logits to ``observe``."""

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        super().validation_step(batch, batch_idx, dataloader_idx)
        self.observe(self(batch[0]), batch[1], dataloader_idx)

    def observe(self, logits, y, loader):
        pass


class MetricPerLoader(Observes):
    def __init__(self, *args):
        super().__init__(*args)
        self.losses = nn.ModuleList([MeanMetric(), MeanMetric()])

    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        self.losses[loader].update(cross_entropy(logits, y), len(y))
        self.log("val_mean", self.losses[loader])


class LogsCollection(Observes):
    def __init__(self, *args):
        super().__init__(*args)
        metrics = [kind("multiclass", num_classes=CLASSES) for kind in (Accuracy, Recall)]
        self.collection = MetricCollection(metrics, prefix="val_")

    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        if not loader:
            self.collection.update(logits, y)
            self.log_dict(self.collection)


class ComputesByHand(Observes):
    def __init__(self, *args):
        super().__init__(*args)
        self.auroc, self.margins = AUROC("multiclass", num_classes=CLASSES), CatMetric()

    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        self.auroc.update(logits.softmax(dim=1), y)
        self.margins.update(logits[:, 0])

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log_dict({"val_auroc": self.auroc.compute(), "val_margin": self.margins.compute().mean()})
        self.auroc.reset()
        self.margins.reset()


class CollectsPredictions(Observes):
    def __init__(self, *args):
        super().__init__(*args)
        self.hits = []

    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        self.hits.append(logits.softmax(dim=1)[torch.arange(len(y)), y])

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log("val_likelihood", torch.cat(self.hits).mean())
        self.hits.clear()


class SumsInAttributes(Observes):
    def on_validation_epoch_start(self):
        super().on_validation_epoch_start()
        self.total, self.count = 0.0, 0

    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        self.total += cross_entropy(logits, y, reduction="sum").item()
        self.count += len(y)

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log("val_sum", self.total / self.count)


class LogsSteps(Observes):
    def observe(self, logits, y, loader):
        super().observe(logits, y, loader)
        self.log("val_both", logits.square().mean(), on_step=True, on_epoch=True)


class ReportsTraining:
    """Validation reports and resets a metric of the steps since the last validation."""

    def __init__(self, *args):
        super().__init__(*args)
        self.of_steps = MeanMetric()

    def regularized(self, loss, y):
        self.of_steps.update(y.float())
        return super().regularized(loss, y)

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        self.log("val_label", self.of_steps.compute())
        self.of_steps.reset()


class SharesHooks:
    """Validation calls the hooks of other stages, with an argument that Lightning does not pass."""

    def on_train_batch_start(self, *args, scale=None):
        return scale or super().on_train_batch_start(*args)

    def on_train_batch_end(self, *args, scale=None):
        return scale or super().on_train_batch_end(*args)

    def on_train_epoch_end(self, scale=None):
        return scale or super().on_train_epoch_end()

    def on_test_epoch_end(self, scale=None):
        return scale or super().on_test_epoch_end()

    def on_validation_epoch_end(self):
        super().on_validation_epoch_end()
        hooks = self.on_train_batch_start, self.on_train_batch_end, self.on_train_epoch_end, self.on_test_epoch_end
        self.log("val_shared", sum(hook(scale=2.0) for hook in hooks))


EVALUATION = {
    "metric_per_loader": MetricPerLoader,
    "collection": LogsCollection,
    "computes": ComputesByHand,
    "collects_predictions": CollectsPredictions,
    "sums": SumsInAttributes,
    "logs_steps": LogsSteps,
}
