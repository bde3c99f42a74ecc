"""What modules keep between steps stays with their clients on any rank, under every kind of strategy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from federations import all_rows, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from module_zoo import FEATURES, MODULES, Recurrent
from ranks import run_ranks
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, GossipStrategy, MoDeSTStrategy
from lightning_fed.compression import TopK
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.strategy import FederatedStrategy

pytestmark = pytest.mark.integration

N, SAMPLES, BATCH = 4, 24, 4
STRATEGIES: dict[str, Callable[[], FederatedStrategy]] = {
    "FedAvg": lambda: FedAvgStrategy(num_clients=N, cohort_size=3, seed=0),
    "gossip": lambda: GossipStrategy(num_clients=N),
    "DFedSAM": lambda: DFedSAMStrategy(num_clients=N),
    "EControl": lambda: EControlStrategy(TopK(0.5), num_clients=N),
    "MoDeST": lambda: MoDeSTStrategy(num_clients=N, sample_size=3, seed=0),
}
# The modules that a strategy rejects, and a part of its error message. All others must train.
REFUSED = {"EControl": {"Adversaries": "uses net.0.bias after optimizer.step()"}}


def trained(strategy: str, devices: int) -> dict[str, np.ndarray | str]:
    """All clients' rows after two rounds of every module, or why it is refused."""
    draw = torch.Generator().manual_seed(1)
    x = (
        torch.randn(N * SAMPLES, FEATURES, generator=draw)
        * torch.arange(1.0, N + 1).repeat_interleave(SAMPLES)[:, None]
    )
    shards = [range(SAMPLES * client, SAMPLES * (client + 1)) for client in range(N)]
    data = FederatedDataset(TensorDataset(x, x.sum(dim=1, keepdim=True)), shards)
    found: dict[str, np.ndarray | str] = {}
    for module in MODULES:
        torch.manual_seed(0)
        federation = STRATEGIES[strategy]()
        try:
            silent_trainer(federation, devices=devices, max_epochs=2).fit(module(), DataLoader(data, BATCH))
            found[module.__name__] = all_rows(federation)
        except ValueError as error:
            found[module.__name__] = str(error)
    return found


class Counting(Recurrent):
    """Has a state, and two numbers."""

    steps, level = 0, 0.0

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.steps += 1
        self.level = 0.5 * (self.level + float(batch[0].mean()))
        return super().training_step(batch, batch_idx)


def stopped_and_resumed(folder: str, num_ranks: int) -> list[tuple[np.ndarray, int, float]]:
    """Two clients that meet once a round; a fit, and one that goes on from the middle of an epoch of the first."""
    x = torch.randn(2 * SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))
    shards = [range(SAMPLES), range(SAMPLES, 2 * SAMPLES)]
    data = FederatedDataset(TensorDataset(x, x.sum(dim=1, keepdim=True)), shards)
    found = []
    for checkpoint in (None, f"{folder}/{num_ranks}/step=8.ckpt"):
        torch.manual_seed(0)
        module = Counting()
        saving = ModelCheckpoint(f"{folder}/{num_ranks}{'b' * bool(checkpoint)}", "{step}", every_n_train_steps=8)
        settings: Any = {"callbacks": [saving], "enable_checkpointing": True, "max_epochs": 2}
        trainer = silent_trainer(GossipStrategy(num_clients=2), devices=num_ranks, **settings)
        trainer.fit(module, DataLoader(data, BATCH), ckpt_path=checkpoint)
        weights = torch.cat([value.flatten() for value in module.state_dict().values()])
        found.append((weights.numpy(), module.steps, module.level))
    return found


def test_a_client_alone_on_its_rank_resumes_counts_and_is_averaged_like_others(tmp_path: Path) -> None:
    (weights, steps, level), again = stopped_and_resumed(str(tmp_path), 1)
    assert steps == 2 * 2 * SAMPLES // BATCH
    for ranks in ([again], *run_ranks(2, stopped_and_resumed, str(tmp_path), 2)):
        for others, total, mean in ranks:
            np.testing.assert_allclose(others, weights, rtol=0, atol=1e-6)
            assert (total, mean) == (steps, pytest.approx(level))


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_zoo_trains_alike_on_one_rank_and_on_two(strategy: str) -> None:
    alone = trained(strategy, 1)
    refused = {module: why for module, why in alone.items() if isinstance(why, str)}
    assert refused.keys() == REFUSED.get(strategy, {}).keys(), refused
    assert all(message in refused[module] for module, message in REFUSED.get(strategy, {}).items()), refused
    for shared in run_ranks(2, trained, strategy, 2, timeout=300):
        for module, rows in alone.items():
            if isinstance(rows, str):
                assert shared[module] == rows
            else:
                np.testing.assert_allclose(shared[module], rows, rtol=0, atol=1e-6, err_msg=module)
