"""Hooks add, remove, resize and rename the entries of the state dict, and the checkpoint is read again."""

import copy
from functools import partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint, ModelPruning
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, FedPerStrategy
from lightning_fed.data import ClientLoaders

DATA = torch.randn(2, 6, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def add_teacher(module):
    module.teacher = copy.deepcopy(module.norm).eval()


def remove_layer(module):
    module.extra = None


def swap_layers(module):
    """The module keeps as many buffers, of the same shapes."""
    if module.teacher is None:
        add_teacher(module)
        remove_layer(module)


def clear_buffer(module):
    module.center = None


def delete_buffer(module):
    if hasattr(module, "scale"):
        del module.scale


def make_fractional(module):
    module.counts = torch.full([2], 1.5 + module.current_epoch / 2, dtype=torch.float64)


def resize_and_back(module):
    module.scale = torch.full([3 + (module.current_epoch == 0)], 1 / (1 + module.current_epoch), dtype=torch.float64)


CHANGES = [add_teacher, remove_layer, swap_layers, clear_buffer, delete_buffer, make_fractional, resize_and_back]


class Changes(LightningModule):
    def __init__(self, change):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head, self.change, self.teacher = nn.Linear(2, 2), nn.Linear(2, 1), change, None
        self.norm, self.extra = nn.BatchNorm1d(2, affine=False), nn.BatchNorm1d(2, affine=False, momentum=0.5)
        self.register_buffer("center", torch.zeros(2))
        self.register_buffer("scale", torch.full([3], 2.0))
        self.register_buffer("counts", torch.ones(2, dtype=torch.int64))

    def forward(self, x):
        if self.training:
            self.center = x.mean(dim=0) + (0 if self.center is None else self.center / 2)
        x = self.body(x if self.center is None else x - self.center)
        features = sum(layer(x) for layer in (self.norm, self.extra, self.teacher and self.teacher.eval()) if layer)
        return (self.head(features.tanh()) * getattr(self, "scale", 1) - self.counts[0]).square().mean()

    def training_step(self, x):
        return self(x)

    def validation_step(self, x):
        self.log("loss", self(x))

    def on_train_epoch_end(self):
        self.change(self)

    def on_load_checkpoint(self, checkpoint):
        self.change(self)
        if self.change is resize_and_back:
            self.scale = torch.empty_like(checkpoint["state_dict"]["scale"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("strategy", [FedAvgStrategy, FedPerStrategy, partial(DFedSAMStrategy, evaluate="clients")])
def test_the_checkpoint_is_evaluated_and_resumed_like_its_fit(change, strategy, tmp_path):
    data = ClientLoaders([DataLoader(each, 3) for each in DATA])

    def fit(epochs, path=None):
        trainer = silent_trainer(strategy(), max_epochs=epochs, precision="64-true")
        trainer.fit(module := Changes(change).double(), data, ckpt_path=path)
        return trainer, module

    trainer, module = fit(2)
    trainer.save_checkpoint(path := tmp_path / "a.ckpt")
    expected = trainer.validate(module, data, verbose=False)
    assert trainer.validate(module, data, path, verbose=False) == expected
    other = silent_trainer(strategy(), precision="64-true")
    assert other.validate(Changes(change).double(), data, path, verbose=False) == expected
    torch.testing.assert_close(fit(4, path)[1].state_dict(), fit(4)[1].state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("strategy", [FedPerStrategy, partial(DFedSAMStrategy, evaluate="clients")])
def test_clients_are_evaluated_with_a_module_whose_parameters_pruning_has_reordered(strategy, tmp_path):
    module, data = Changes(lambda _: None).double(), ClientLoaders([DataLoader(each, 3) for each in DATA])
    pruning = ModelPruning("l1_unstructured", parameter_names=["weight"], use_lottery_ticket_hypothesis=False)
    trainer = silent_trainer(strategy(), max_epochs=2, precision="64-true", callbacks=[pruning])
    trainer.fit(module, data)
    trainer.save_checkpoint(path := tmp_path / "a.ckpt")
    assert [name for name, _ in module.body.named_parameters()] == ["bias", "weight"]
    expected = silent_trainer(strategy(), precision="64-true").validate(Changes(lambda _: None).double(), data, path)
    assert trainer.validate(module, data, path) == expected


def test_a_fit_that_stopped_within_an_epoch_warns_that_it_resumes_with_the_next_epochs_layers(tmp_path):
    data = ClientLoaders([DataLoader(each, 3) for each in DATA])
    trainer = silent_trainer(FedAvgStrategy(), max_steps=1, precision="64-true")
    trainer.fit(Changes(add_teacher).double(), data)
    trainer.save_checkpoint(path := tmp_path / "a.ckpt")
    with pytest.warns(UserWarning, match="on_load_checkpoint rebuilds"):
        trainer = silent_trainer(FedAvgStrategy(), max_steps=2, precision="64-true")
        trainer.fit(Changes(add_teacher).double(), data, ckpt_path=path)


def resumed_and_whole(make, tmp_path):
    """The weights and last logs of a fit that resumes within its second epoch, and of an uninterrupted one."""
    data, results = ClientLoaders([DataLoader(each, 2) for each in DATA]), []
    for path in (None, tmp_path / "step=5.ckpt"):
        saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=5, save_top_k=-1)
        options = {"precision": "64-true", "callbacks": [saving], "enable_checkpointing": True}
        trainer = silent_trainer(FedAvgStrategy(), max_epochs=3, **options)
        trainer.fit(module := make(lambda _: None).double(), data, ckpt_path=path)
        results.append([[*module.parameters()], module.means[-2:]])
    return results


class Logs(Changes):
    strict_loading, means = False, ()

    def training_step(self, x):
        self.log("train", loss := self(x), on_step=False, on_epoch=True)
        return loss

    def on_train_epoch_end(self):
        self.means += (self.trainer.callback_metrics["train"].item(),)


@pytest.mark.parametrize("persistent", [True, False])
@pytest.mark.parametrize("hook", ["on_train_start", "on_train_epoch_start"])
def test_a_buffer_that_a_hook_registers_and_steps_extend_is_resumed(hook, persistent, tmp_path):
    class Extends(Logs):
        def training_step(self, x):
            self.history = torch.cat([self.history, x[0]])
            return super().training_step(x) * self.history.square().mean()

    setattr(Extends, hook, lambda self: self.register_buffer("history", torch.zeros(1).double(), persistent))
    torch.testing.assert_close(*resumed_and_whole(Extends, tmp_path), rtol=0, atol=0)


@pytest.mark.parametrize("left", [{}, {"state_dict": None}])
def test_a_module_that_saves_its_state_dict_under_another_key_is_resumed(left, tmp_path):
    class Renames(Logs):
        def on_save_checkpoint(self, checkpoint):
            checkpoint.update(model=checkpoint.pop("state_dict"), **left)

        def on_load_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = checkpoint.pop("model")

    torch.testing.assert_close(*resumed_and_whole(Renames, tmp_path), rtol=0, atol=0)


def test_so_is_one_that_saves_lists_in_place_of_tensors(tmp_path):
    class Converts(Logs):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = {name: value.tolist() for name, value in checkpoint["state_dict"].items()}

        def on_load_checkpoint(self, checkpoint):
            for name, value in self.state_dict().items():
                checkpoint["state_dict"][name] = value.new_tensor(checkpoint["state_dict"][name])

    torch.testing.assert_close(*resumed_and_whole(Converts, tmp_path), rtol=0, atol=0)
