"""Loaders that hold a part of the module's per-client state."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader, Dataset

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

STATES = {
    "deque": (lambda: deque(maxlen=4), lambda state: state.append(1.0)),
    "object": (lambda: SimpleNamespace(items=[]), lambda state: state.items.append(1.0)),
    "counter": (lambda: SimpleNamespace(count=0), lambda state: setattr(state, "count", state.count + 1)),
    "tensor": (lambda: torch.zeros(4), lambda state: state.add_(1)),
    "array": (lambda: np.zeros(4), lambda state: state.__iadd__(1)),
}
DATA = {
    "dataset": lambda dataset: DataLoader(dataset),
    "loaders": lambda dataset: ClientLoaders([DataLoader(dataset)] * 2),
}


class Holds(Dataset):
    def __init__(self, value):
        self.value = value

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.ones(1)


class Changes(LightningModule):
    def __init__(self, make, change):
        super().__init__()
        self.net, self.state, self.change = torch.nn.Linear(1, 1), make(), change

    def training_step(self, x):
        self.change(self.state)
        return self.net(x).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def warns(module, data, recwarn, num_clients=2):
    silent_trainer(FedAvgStrategy(num_clients=num_clients), max_epochs=1).fit(module, data)
    return any("which the training loader also holds" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize("state", STATES)
def test_a_loader_that_holds_changed_state_gets_a_warning(state, data, recwarn):
    module = Changes(*STATES[state])
    assert warns(module, DATA[data](Holds(module.state)), recwarn)


@pytest.mark.parametrize("case", ["one client", "unchanged", "whole module", "own copy", "generator"])
def test_other_loaders_get_none(case, recwarn):
    make, change = (np.random.default_rng, lambda state: state.random()) if case == "generator" else STATES["object"]
    module = Changes(make, (lambda state: None) if case == "unchanged" else change)
    held = {"whole module": module, "own copy": make()}.get(case, module.state)
    assert not warns(module, DataLoader(Holds(held)), recwarn, 1 if case == "one client" else 2)
