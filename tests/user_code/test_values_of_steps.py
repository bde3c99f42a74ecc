"""Numbers, buffers, schedulers and checkpoint files that user code sets or replaces during a fit."""

import shutil
from functools import partial

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Writing(LightningModule):
    def __init__(self, write):
        super().__init__()
        self.weight, self.write, self.queue = torch.nn.Parameter(torch.ones(1)), write, torch.nn.Module()
        self.register_buffer("features", torch.zeros(2, 1))
        self.register_buffer("neighbor", torch.ones(2))
        self.queue.register_buffer("labels", torch.zeros(2, dtype=torch.long))

    def training_step(self, x):
        self.write(self, x)
        return (self.weight * x).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fitted(write, strategy=None):
    data = ClientLoaders([DataLoader(torch.full((2,), value)) for value in (1.0, 4.0)])
    silent_trainer(strategy or FedAvgStrategy(), max_epochs=2).fit(module := Writing(write), data)
    return module


@pytest.mark.parametrize("kind", [float, np.float32, np.float64])
def test_a_number_shows_the_mean(kind):
    factor = fitted(lambda module, x: setattr(module, "factor", kind(x.item()))).factor
    assert (factor, type(factor)) == (2.5, kind)


@pytest.mark.parametrize("size", [2, 4])
def test_a_buffer_that_the_first_step_resizes_in_place(size):
    module = fitted(lambda module, x: module.features.resize_(size).copy_(x))
    assert (module.features.tolist(), module.neighbor.tolist()) == ([2.5] * size, [1, 1])


def test_labels_beside_averaged_features_get_a_warning():
    with pytest.warns(UserWarning, match="integer buffer 'queue.labels'"):
        fitted(lambda module, x: (module.features.copy_(x), module.queue.labels.copy_(x)))


def test_a_plain_checkpoint_in_the_place_of_a_federated_one_is_not_damaged(tmp_path):
    for strategy in (None, "auto", None):
        fitted(lambda module, x: None, strategy).trainer.save_checkpoint(tmp_path / "last.ckpt")
    assert not [*tmp_path.glob("damaged-*")]


def test_an_attribute_of_the_clients_loaders_is_explained():
    with pytest.raises(AttributeError, match=r"\.loader\(k\)"):
        fitted(lambda module, x: ClientLoaders([[x]]).dataset)


def test_a_later_step_that_resizes_a_buffer_over_its_neighbor_gets_a_warning():
    with pytest.warns(UserWarning, match="enlarged the buffer 'features'"):
        fitted(lambda module, x: module.current_epoch and module.features.resize_(4))


class Nested(LRScheduler):
    """Passes its steps on, as a warm-up does when it is over."""

    def __init__(self, optimizer):
        self.optimizer, self.after = optimizer, CosineAnnealingLR(optimizer, 6)

    def step(self):
        self.after.step()


@pytest.mark.parametrize("rate", [float, torch.tensor])
@pytest.mark.parametrize("kind", [Nested, partial(CosineAnnealingLR, T_max=6)])
def test_a_scheduler_in_a_collection_advances_as_for_one_client(kind, rate):
    class Scheduled(Writing):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=rate(0.1))
            self.schedulers = {"main": kind(optimizer)}
            return optimizer

        def on_train_batch_end(self, *_):
            self.schedulers["main"].step()

    weights = []
    for strategy, size in (("auto", 2), (FedAvgStrategy(num_clients=3), 6)):
        silent_trainer(strategy, max_epochs=2).fit(module := Scheduled(lambda *_: None), DataLoader(torch.ones(size)))
        weights.append(module.weight)
    torch.testing.assert_close(*weights)


def test_clients_of_a_copied_checkpoint_are_deleted_when_the_copy_is_replaced(tmp_path):
    class Copying(ModelCheckpoint):
        def on_train_epoch_start(self, trainer, module):
            if self.best_model_path:
                shutil.copy(self.best_model_path, tmp_path / "best.ckpt")

    for path, callbacks in ((None, [Copying(tmp_path)]), (tmp_path / "best.ckpt", [])):
        strategy = FedAvgStrategy(num_clients=2, optimizer_state="keep")
        trainer = silent_trainer(strategy, max_epochs=5, callbacks=callbacks, enable_checkpointing=bool(callbacks))
        trainer.fit(Writing(lambda *_: None), DataLoader(torch.ones(4)), ckpt_path=path)
        assert len([*tmp_path.glob("*.federation-*")]) == 2


@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_an_integer_buffer_keeps_the_fractions_that_a_step_assigns(clients_per_step):
    strategy = FedAvgStrategy(clients_per_step=clients_per_step)
    with pytest.warns(UserWarning, match="'queue.labels' was assigned fractions"):
        module = fitted(lambda module, x: setattr(module.queue, "labels", module.queue.labels + 0.125), strategy)
    assert module.queue.labels.tolist() == [0.5, 0.5]


@pytest.mark.parametrize("size", [1, 4])
def test_a_transfer_hook_precedes_the_step_that_resizes_a_buffer(size, monkeypatch):
    monkeypatch.setattr(Writing, "on_after_batch_transfer", lambda self, batch, index: batch, raising=False)
    module = fitted(lambda module, x: module.features.resize_(size).copy_(x))
    assert (module.features.tolist(), module.neighbor.tolist()) == ([2.5] * size, [1, 1])


def test_a_callback_of_a_single_client_reshapes_a_buffer_in_place():
    def reshape(trainer, module, *_):
        if trainer.global_step == 1:
            module.features.resize_(2, 1).fill_(3)

    trainer = silent_trainer(FedAvgStrategy(num_clients=1), callbacks=[LambdaCallback(on_train_batch_end=reshape)])
    trainer.fit(module := Writing(lambda module, x: None), DataLoader(torch.ones(3)))
    assert module.features.tolist() == [[3], [3]]


def test_a_late_client_that_restarts_a_running_mean_gets_a_warning():
    def update(module, x):
        module.count = getattr(module, "count", 0) + 1
        module.features = module.features.lerp(x, 1 / module.count)

    data = ClientLoaders([DataLoader(torch.full((2,), value + 1.0)) for value in range(6)])
    with pytest.warns(UserWarning, match="its own 'count' and written into .* an averaged buffer"):
        silent_trainer(FedAvgStrategy(cohort_size=2), max_epochs=3).fit(Writing(update), data)


class Meter:
    def __init__(self):
        self.seen, self.mean = [], 0.0

    def update(self, x):
        self.seen.append(x.item())
        self.mean = (self.mean + x.item()) / 2


def test_an_object_that_on_train_start_replaces_is_resumed(tmp_path):
    class Replacing(Writing):
        def on_train_start(self):
            self.meters = {"train": Meter()}

    def fit(path):
        (module := Replacing(lambda module, x: module.meters["train"].update(x))).on_train_start()
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
        trainer = silent_trainer(FedAvgStrategy(), max_epochs=1, callbacks=[saver], enable_checkpointing=True)
        trainer.fit(module, ClientLoaders([DataLoader(torch.arange(3.0) + k) for k in (1, 4)]), ckpt_path=path)
        return vars(module.meters["train"])

    assert fit(None) == fit(tmp_path / "step=2.ckpt")
