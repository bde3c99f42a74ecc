"""A function that a step assigns to an attribute is shared by the clients of a process."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


@pytest.mark.parametrize(("other", "total"), [(torch.square, 4 + 16), (torch.abs, 2 + 4)])
def test_a_switch_at_one_step_reaches_an_idle_client_with_a_warning(other, total, recwarn):
    class Switches(LightningModule):
        def training_step(self, x):
            if self.global_step == 1:
                self.function = other
            self.loss = lambda: self.w * x.sum()
            if self.global_step == 2:
                seen.append(self.function(x).item())
            return self.loss()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1)

    module, seen = Switches(), []
    module.w, module.function = torch.nn.Parameter(torch.zeros(())), torch.abs
    data = ClientLoaders([torch.utils.data.DataLoader(torch.tensor(each)) for each in ([2.0], [4.0, 5])])
    silent_trainer(FedAvgStrategy(), max_epochs=2).fit(module, data)
    assert sum(seen) == total
    assert any("has replaced the function" in str(each.message) for each in recwarn) == (other is not torch.abs)
