"""The proximal step has the learning rate of each client's own update."""

import pytest
import torch
from federations import all_rows, silent_trainer
from lightning.pytorch import LightningModule

from lightning_fed import DProxSGTStrategy
from lightning_fed.data import ClientLoaders
from lightning_fed.proximal import L1Norm


class InStep(LightningModule):
    """The gradient is zero, and the data is the learning rate."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones((), dtype=torch.float64))

    def set_rate(self, rate):
        self.trainer.optimizers[0].param_groups[0]["lr"] = rate

    def training_step(self, x, batch_idx):
        self.set_rate(x.item())
        return 0 * self.weight

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.9)


class InHook(InStep):
    def training_step(self, x, batch_idx):
        self.rate = x.item()
        return 0 * self.weight

    def on_before_optimizer_step(self, optimizer):
        self.set_rate(self.rate)


class Manual(InStep):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, x, batch_idx):
        self.manual_backward(super().training_step(x, batch_idx))
        self.optimizers().step()
        self.set_rate(0.9)


@pytest.mark.filterwarnings("ignore:Clients end a step")
@pytest.mark.parametrize("module", [InStep, InHook, Manual])
def test_each_client_shrinks_by_its_own_rate(module):
    strategy = DProxSGTStrategy(topology="complete", proximal=L1Norm(1.0))
    data = ClientLoaders([torch.tensor([rate], dtype=torch.float64) for rate in (0.1, 0.2, 0.6)], batch_size=1)
    silent_trainer(strategy, max_epochs=1).fit(module(), data)
    assert all_rows(strategy).flatten().tolist() == pytest.approx([1 - (0.1 + 0.2 + 0.6) / 3] * 3, abs=1e-12)
