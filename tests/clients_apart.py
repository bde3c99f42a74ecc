"""Whether a client's weights depend on who else is on its rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import lightning.pytorch as pl
import torch
from federations import silent_trainer
from module_zoo import FEATURES
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.data import FederatedDataset
from lightning_fed.federation.strategy import FederatedStrategy

SAMPLES, BATCH = 24, 4


class Apart(FederatedStrategy):
    """Clients never meet, so whatever reaches one from another does so through the module."""

    def mix(self, rows: Tensor, exchange: Any) -> None:
        pass


def row_beside(make: Callable[[], pl.LightningModule], neighbour: float, rounds: int = 2, **settings: Any) -> Tensor:
    """Client 1's weights after some rounds, with data of client 0 that are so many times as large."""
    draw = torch.Generator().manual_seed(1)
    x = torch.randn(2 * SAMPLES, FEATURES, generator=draw)
    y = x.sum(dim=1, keepdim=True)
    x[:SAMPLES] *= neighbour
    data = FederatedDataset(TensorDataset(x, y), [range(SAMPLES), range(SAMPLES, 2 * SAMPLES)])
    torch.manual_seed(0)
    strategy = Apart(num_clients=2, optimizer_state="keep", **settings)
    silent_trainer(strategy, max_epochs=rounds).fit(make(), DataLoader(data, BATCH))
    return strategy.bank.rows.matrix[1].clone()


def assert_apart(make: Callable[[], pl.LightningModule], rounds: int = 2) -> None:
    one, other = (row_beside(make, neighbour, rounds) for neighbour in (1.0, 3.0))
    assert torch.equal(one, other), f"client 1's weights differ by {float((one - other).abs().max()):.3g}"


def assert_as_alone(make: Callable[[], pl.LightningModule]) -> None:
    """Three clients with equal data, which never meet, all come to where one comes alone."""
    x = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))
    rows = []
    for num_clients in (1, 3):
        torch.manual_seed(0)
        strategy = Apart(num_clients=num_clients, optimizer_state="keep")
        data = FederatedDataset(TensorDataset(x, x.sum(dim=1, keepdim=True)), [range(SAMPLES)] * num_clients)
        silent_trainer(strategy, max_epochs=2).fit(make(), DataLoader(data, BATCH))
        rows.append(strategy.bank.rows.matrix.clone())
    torch.testing.assert_close(rows[1], rows[0].expand(3, -1), rtol=0, atol=0)
