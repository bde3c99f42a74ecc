"""``on_train_batch_end`` finds the gradients that it finds in plain Lightning."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import EControlStrategy, FedAvgStrategy
from lightning_fed.compression import Identity
from lightning_fed.data import ClientLoaders

STRATEGIES = {
    "sequential": FedAvgStrategy,
    "vectorized": lambda: FedAvgStrategy(clients_per_step=2),
    "traced": lambda: FedAvgStrategy(clients_per_step=2, compile_clients="trace"),
    "exchanged": lambda: EControlStrategy(Identity(), error_feedback="ef"),
}


class Norms(Callback):
    def __init__(self, runs_per_client):
        self.runs_per_client, self.norms = runs_per_client, []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.norms.append(sum(float(each.grad.norm()) for each in module.parameters() if each.grad is not None))


def norms(strategy, runs_per_client, options):
    torch.manual_seed(0)
    loader, callback = DataLoader(TensorDataset(torch.randn(8, FEATURES), torch.randn(8, 1)), 2), Norms(runs_per_client)
    trainer = silent_trainer(strategy, callbacks=[callback], max_epochs=2, **options)
    trainer.fit(Net(), loader if strategy == "auto" else ClientLoaders([loader] * 2))
    return callback.norms


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"accumulate_grad_batches": 2}, {"gradient_clip_val": 0.1}], ids=str)
@pytest.mark.parametrize("runs_per_client", [False, True])
@pytest.mark.parametrize("name", STRATEGIES)
def test_identical_clients(name, runs_per_client, options):
    expected = [norm for norm in norms("auto", False, options) for _ in range(1 + runs_per_client)]
    assert min(expected) > 0
    assert norms(STRATEGIES[name](), runs_per_client, options) == pytest.approx(expected, rel=1e-5)
