"""Updates that are dropped, skipped or due at the very end of a window."""

import numpy as np
import pytest
import torch
from federations import silent_trainer
from four_quadratics import A, B, Quadratic, fit
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

import lightning_fed as fed
from lightning_fed.callbacks import Grokfast, SharpnessAware


def test_fedbuff_steps_if_the_arrival_that_fills_the_buffer_is_dropped():
    class LastDiverges(Quadratic):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) * (torch.nan if batch[1][0, 0] == 2 else 1)

    strategy = fed.FedBuffStrategy(4, num_clients=4, on_nonfinite="drop", clock=fed.VirtualClock(1.0))
    fit(strategy, LastDiverges())
    np.testing.assert_allclose(strategy.x, 0.1 * A[:3] @ B[:3] / 4)


def test_fedfix_does_not_round_an_error_up_to_a_window():
    strategy = fed.FedFixStrategy(0.3, num_clients=4, local_steps=3, clock=fed.VirtualClock(0.1, 0, np.inf))
    fit(strategy)
    assert strategy.clock.elapsed == pytest.approx(0.3)


def test_grokfast_leaves_out_a_skipped_step():
    class Skips(Quadratic):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) if batch[0] else None

    def trained(*scales):
        data = DataLoader([(scale, torch.ones(2)) for scale in scales])
        silent_trainer("auto", callbacks=Grokfast(), max_epochs=1).fit(module := Skips(), data)
        return module.x

    assert torch.equal(trained(1.0, 0.0, 2.0), trained(1.0, 2.0))


def test_sam_saves_the_fallbacks_of_an_unfinished_epoch():
    class Sharp(Quadratic):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) * (torch.nan if self.x.any() else 1)

    sam, saved = SharpnessAware(), []
    save = LambdaCallback(on_train_batch_end=lambda *_: saved.append(sam.state_dict()["fallbacks"]))
    fit(fed.FedAvgStrategy(num_clients=4, local_steps=2), Sharp(lr=0.0), callbacks=[sam, save])
    assert saved == [4, 8]
