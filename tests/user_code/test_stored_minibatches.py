"""A minibatch that a step keeps stays one client's, and a hook that computes with it is told so."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy


class Keeps(Net):
    def __init__(self, keep=lambda batch: batch):
        super().__init__()
        self.keep = keep

    def training_step(self, batch, batch_idx):
        self.last = self.keep(batch)
        return (self(batch[0]).flatten() - batch[1]).square().mean()


def fit(module, **settings):
    """Minibatches have the shapes of the first layer's weight and bias."""
    data = TensorDataset(torch.randn(48, FEATURES), torch.randn(48))
    silent_trainer(FedAvgStrategy(num_clients=3), **settings).fit(module, DataLoader(data, 8))
    return data.tensors[0]


@pytest.mark.parametrize("keep", [lambda batch: batch, lambda batch: (batch[0].clone(), batch[1] + 1)])
def test_it_is_not_averaged_like_a_copy_of_the_weights(keep):
    samples = fit(module := Keeps(keep))
    assert (module.last[0][:, None] == samples).all(dim=-1).any(dim=-1).all()


@pytest.mark.parametrize("hook", ["on_train_epoch_end", "on_train_end", "on_fit_end"])
@pytest.mark.parametrize("in_callback", [False, True])
def test_a_hook_that_computes_with_it_gets_a_warning(hook, in_callback):
    def calibrate(*owners):
        owners[-1].center = owners[-1].last[0].mean()

    kind = type("Calibrates", (Callback if in_callback else Keeps,), {hook: calibrate, "__module__": __name__})
    module, callbacks = (Keeps(), [kind()]) if in_callback else (kind(), [])
    with pytest.warns(match=rf"{hook} reads 'last\[0\]'"):
        fit(module, callbacks=callbacks, max_epochs=1, limit_train_batches=1)
    assert vars(kind)[hook] is calibrate
