"""Torchmetrics objects that no epoch resets continue after resuming, and those that are reset do not."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from ranks import run_ranks
from torch.utils.data import DataLoader
from torchmetrics import CatMetric, MaxMetric, SumMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

RESETS = "on_train_start", "on_train_epoch_start", "on_train_epoch_end", "on_validation_start", "on_validation_end"


class Counts(LightningModule):
    def __init__(self, is_persistent=False):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
        self.best, self.trained, self.validated, self.logged = MaxMetric(), SumMetric(), SumMetric(), SumMetric()
        self.validated.persistent(is_persistent)

    def training_step(self, x):
        self.trained.update(x.sum())
        self.logged.update(x.sum())
        self.log("logged", self.logged, on_step=False, on_epoch=True)
        return (self.weight - x).square().mean()

    def validation_step(self, x):
        self.validated.update(x.sum())

    def on_validation_epoch_end(self):
        self.best.update(10.0 if self.trainer.sanity_checking else 1 / (1 + self.current_epoch))
        self.log_dict({name: getattr(self, name).compute().sum() for name in ("best", "trained", "validated")})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def resetting(hook):
    def reset(self):
        for metric in (self.best, self.trained, self.validated):
            metric.reset()

    return type("Resets", (Counts,), {hook: reset})


def fit(module, folder, path=None, at_epoch_end=True, epochs=3, callbacks=(), devices=1, state="reset"):
    saving = ModelCheckpoint(folder, "{epoch}", save_top_k=0 if path else -1, save_on_train_epoch_end=at_epoch_end)
    options = {"callbacks": [saving, *callbacks], "enable_checkpointing": True, "num_sanity_val_steps": 1}
    trainer = silent_trainer(FedAvgStrategy(optimizer_state=state), max_epochs=epochs, devices=devices, **options)
    data = ClientLoaders([torch.ones(2), torch.ones(3)], batch_size=1)
    trainer.fit(module, data, DataLoader(torch.ones(4)), ckpt_path=path and folder / path)
    return {name: trainer.callback_metrics[name].item() for name in ("best", "trained", "validated", "logged")}


@pytest.mark.parametrize("at_epoch_end", [True, False])
@pytest.mark.parametrize("hook", [None, *RESETS])
def test_the_values_are_those_of_an_uninterrupted_fit(hook, at_epoch_end, tmp_path, recwarn):
    kind = resetting(hook) if hook else Counts
    whole = fit(kind(), tmp_path, at_epoch_end=at_epoch_end, state="keep")
    has_warned = any("Validation has reset" in str(each.message) for each in recwarn)
    assert has_warned == (hook == "on_validation_end" and not at_epoch_end)
    assert has_warned or fit(kind(), tmp_path, "epoch=1.ckpt", at_epoch_end, state="keep") == whole


def test_a_module_that_has_run_the_earlier_fit_counts_nothing_twice(tmp_path):
    fit(module := Counts(), tmp_path, epochs=2)
    assert fit(module, tmp_path, "epoch=1.ckpt") == fit(Counts(), tmp_path / "whole")


@pytest.mark.parametrize("path", ["epoch=0.ckpt", "step=3.ckpt", "step=4.ckpt"])
@pytest.mark.parametrize("hook", [None, "on_train_start", "on_train_epoch_end"])
def test_nor_does_one_whose_fit_has_failed(hook, path, tmp_path):
    def fail(trainer, *_):
        if trainer.global_step == 5:
            raise ArithmeticError

    module = (kind := resetting(hook) if hook else Counts)()
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    with pytest.raises(ArithmeticError):
        fit(module, tmp_path, callbacks=[saving, LambdaCallback(on_train_batch_end=fail)])
    assert fit(module, tmp_path, path, epochs=2) == fit(kind(), tmp_path / "whole", epochs=2)


def test_a_save_before_the_modules_reset_keeps_nothing(tmp_path):
    saving = LambdaCallback(on_train_epoch_end=lambda t, _: t.save_checkpoint(tmp_path / f"{t.current_epoch}.ckpt"))
    kind = resetting("on_train_epoch_end")
    whole = fit(kind(), tmp_path, callbacks=[saving])
    resumed = fit(kind(), tmp_path, "1.ckpt")
    assert (resumed["trained"], resumed["logged"]) == (whole["trained"], whole["logged"])


@pytest.mark.parametrize("kind", [SumMetric, CatMetric])
def test_a_persistent_metric_leaves_out_the_second_sanity_check(kind, tmp_path):
    def module():
        made = Counts()
        made.validated = kind()
        made.validated.persistent(True)
        return made

    assert fit(module(), tmp_path) == fit(module(), tmp_path, "epoch=1.ckpt")


def whole_and_resumed(folder, devices):
    return [fit(Counts(is_persistent=True), folder, path, devices=devices) for path in (None, "epoch=1.ckpt")]


@pytest.mark.integration
def test_each_rank_continues_with_its_part(tmp_path):
    whole, resumed = run_ranks(2, whole_and_resumed, tmp_path, 2)[0]
    assert resumed == whole == fit(Counts(is_persistent=True), tmp_path, "epoch=1.ckpt")
