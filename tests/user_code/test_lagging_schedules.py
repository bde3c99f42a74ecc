"""A schedule in an attribute warns when it falls behind, and only then."""

from types import SimpleNamespace

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


def fit(module, sizes=(2, 2), epochs=2, path=None):
    trainer = silent_trainer(FedAvgStrategy(), max_epochs=epochs, limit_val_batches=0)
    trainer.fit(module, ClientLoaders([torch.full((n, 32), n / 100) for n in sizes], batch_size=1), ckpt_path=path)
    return trainer


@pytest.mark.parametrize(
    ("sizes", "uses_loss", "warns"), [((1, 3), 0, True), ((3, 1), 0, True), ((3, 3), 0, False), ((1, 3), 1, False)]
)
def test_an_idle_client_misses_an_end_hooks_schedule(sizes, uses_loss, warns, recwarn):
    class Anneals(BoringModel):
        def on_train_batch_end(self, outputs, *_):
            self.factor = 0.9**self.global_step + uses_loss * outputs["loss"].item()

    fit(Anneals(), sizes)
    assert any("sets 'factor', but an idle client" in str(each.message) for each in recwarn) == warns


@pytest.mark.parametrize(("sizes", "warns"), [((1, 3), True), ((3, 3), False)])
def test_so_does_one_in_a_helper(sizes, warns, recwarn):
    class Anneals(BoringModel):
        def on_train_batch_end(self, *_):
            self.update.tau = 0.9**self.global_step

    module = Anneals()
    module.update = SimpleNamespace(tau=1.0)
    fit(module, sizes)
    assert any("sets 'update.tau', but an idle client" in str(each.message) for each in recwarn) == warns


@pytest.mark.parametrize("is_returned", [False, True])
def test_resuming_restarts_a_scheduler_that_lightning_does_not_know(is_returned, tmp_path, recwarn):
    class KeepsScheduler(BoringModel):
        def configure_optimizers(self):
            optimizers, [self.scheduler] = super().configure_optimizers()
            return optimizers, [self.scheduler] * is_returned

        def on_train_epoch_end(self):
            self.scheduler.step()

    fit(KeepsScheduler(), epochs=1).save_checkpoint(path := tmp_path / "first.ckpt")
    fit(KeepsScheduler(), path=path)
    assert any("StepLR starts anew" in str(each.message) for each in recwarn) != is_returned


@pytest.mark.parametrize("sizes", [(2,), (2, 2)])
@pytest.mark.parametrize("by_callback", [False, True])
def test_resuming_restarts_a_number_that_a_callback_anneals(by_callback, sizes, tmp_path, recwarn):
    class Anneals(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.factor /= 1 + by_callback

    class Annealed(BoringModel):
        def configure_callbacks(self):
            self.factor = 1.0
            return Anneals()

        def on_train_batch_end(self, *_):
            if not by_callback:
                self.factor /= 2

    fit(Annealed(), sizes, epochs=1).save_checkpoint(path := tmp_path / "first.ckpt")
    fit(module := Annealed(), sizes, path=path)
    assert any("had changed ['factor']" in str(each.message) for each in recwarn) == by_callback
    assert module.factor == (1 / 4 if by_callback else 1 / 16)
