"""After resuming, epoch hooks see the outputs that earlier steps had collected, and nothing of the sanity check."""

from collections import defaultdict

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from ranks import run_ranks
from torch.testing import assert_close
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

SEEN = []  # by the hooks of the latest fit


class Collects(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.outputs = torch.nn.Parameter(torch.ones(())), []

    def training_step(self, x):
        self.outputs.append(self.output(loss := (self.weight * x).square().mean()))
        return loss

    def output(self, loss):
        return {"loss": loss}

    def validation_step(self, x):
        pass

    def look(self):
        SEEN.append([each["loss"].item() for each in self.outputs])

    def on_train_epoch_end(self):
        self.look()
        self.outputs.clear()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Keeps(Collects):
    on_train_epoch_end = Collects.look


class ReplacesAtStart(Keeps):
    def on_train_epoch_start(self):
        self.outputs = []


class CreatesAtStart(ReplacesAtStart):
    def __init__(self):
        super().__init__()
        del self.outputs


class ReplacesInValidation(Keeps):
    def on_validation_start(self):
        self.look()
        self.outputs = []


class InDictionary(Keeps):
    outputs = property(lambda self: self.by_stage["train"], lambda self, value: self.on_train_epoch_start())

    def on_train_epoch_start(self):
        self.by_stage = defaultdict(list)


def fit(module, folder=None, path=None, **options):
    SEEN.clear()
    data = [DataLoader(torch.linspace(0.1, 1, size), 2) for size in (6, 4, 5)]
    by_step = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    callbacks = [by_step, ModelCheckpoint(folder, "{epoch}", save_top_k=-1)] if folder else []
    options = {"num_sanity_val_steps": 0, "callbacks": callbacks, "enable_checkpointing": bool(folder), **options}
    trainer = silent_trainer(FedAvgStrategy(), **options)
    trainer.fit(module, ClientLoaders(data), data[0], ckpt_path=path)
    return [*SEEN], trainer


def assert_resumed(kind, folder, devices=1):
    whole, _ = fit(kind(), folder, devices=devices)
    fit(kind(), max_steps=5, devices=devices)[1].save_checkpoint(folder / "stopped.ckpt")
    for name in ("step=4", "step=6", "stopped", *["epoch=0"] * (kind is not Keeps)):  # whose list then starts empty
        assert fit(kind(), path=folder / f"{name}.ckpt", devices=devices)[0] == whole[len(whole) // 3 :], name


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Collects, Keeps, ReplacesAtStart, CreatesAtStart, ReplacesInValidation, InDictionary])
def test_hooks_see_the_outputs_of_an_uninterrupted_fit(kind, tmp_path):
    assert_resumed(kind, tmp_path)


@pytest.mark.integration
def test_also_on_two_ranks(tmp_path):
    run_ranks(2, assert_resumed, Collects, tmp_path, 2)


def first_seen_on_two_ranks(path):
    return fit(Collects(), path=path, devices=2)[0][0]


@pytest.mark.integration
def test_more_ranks_repeat_no_output(tmp_path):
    whole, _ = fit(Collects(), tmp_path)
    first, second = run_ranks(2, first_seen_on_two_ranks, tmp_path / "step=4.ckpt")
    assert sorted(first + second) == pytest.approx(sorted(whole[1]))


def test_outputs_that_are_not_saved_get_a_warning(tmp_path):
    class Opaque(Collects):
        def output(self, loss):
            return {"loss": loss, "function": print}

    fit(Opaque(), tmp_path, max_epochs=1)
    with pytest.warns(match="'outputs' lacks the outputs"):
        fit(Opaque(), path=tmp_path / "step=2.ckpt", max_epochs=1)


@pytest.mark.parametrize("write", [torch.Tensor.copy_, lambda buffer, new: setattr(buffer, "data", new)])
def test_the_sanity_check_of_a_resumed_fit_changes_no_buffer(write, tmp_path):
    class Centered(Collects):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(()))

        def training_step(self, x):
            self.validation_step(x)
            return super().training_step(x - self.center)

        def validation_step(self, x):
            write(self.center, self.center.lerp(x.mean(), 0.1))

    fit(whole := Centered(), tmp_path, num_sanity_val_steps=2, max_epochs=2)
    fit(resumed := Centered(), path=tmp_path / "epoch=0.ckpt", num_sanity_val_steps=2, max_epochs=2)
    assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
