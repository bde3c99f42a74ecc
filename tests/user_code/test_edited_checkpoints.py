"""What ``on_load_checkpoint`` changes in a checkpoint counts for all clients, or is refused."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from elastic_ranks import ElasticRanks
from federations import Classifier, all_rows, clients, loaders, silent_trainer
from torch import nn

from lightning_fed import FedAvgStrategy, GossipStrategy

N = 4
STRATEGIES = {
    "fedavg": lambda: FedAvgStrategy(num_clients=N, cohort_size=2),
    "gossip": lambda: GossipStrategy(num_clients=N, optimizer_state="keep"),
    "elastic": lambda: FedAvgStrategy(num_clients=N, on_peer_loss="drop"),
}


class Edits(Classifier):
    """Notes what each client's first step after resuming finds."""

    edit: Callable[[dict[str, Any]], Any] = dict

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(dropout=0.0, momentum=0.9)
        self.register_buffer("stage", torch.tensor(0))
        self.found: list[tuple[float, ...]] = []

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.edit(checkpoint)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if batch_idx == 0:
            optimizer = self.trainer.optimizers[0]
            weight, norm, rate = self.net[0].weight, self.net[1], optimizer.param_groups[0]["lr"]
            numbers = weight[0].abs().max(), weight[1].abs().max(), norm.running_mean.max(), self.stage, rate
            self.found.append((*map(float, numbers), len(optimizer.state)))
        return super().training_step(batch, batch_idx)


def editing(edit: Callable[[dict[str, Any]], Any]) -> Edits:
    module = Edits()
    module.edit = edit
    return module


def resumed(name: str, path: Path, module: Any, **settings: Any) -> Any:
    """A second epoch, after one that was saved."""
    data = loaders(clients(N))
    trainer = silent_trainer(STRATEGIES[name](), max_epochs=1)
    trainer.fit(Edits(), *data)
    trainer.save_checkpoint(path / "it.ckpt")
    trainer = silent_trainer(STRATEGIES[name](), max_epochs=2, **settings)
    trainer.fit(module, *data, ckpt_path=str(path / "it.ckpt"))
    return trainer.strategy


def edit_all(checkpoint: dict[str, Any]) -> None:
    weights = checkpoint["state_dict"]
    weights["net.0.weight"][0] = 0
    weights |= {"net.1.running_mean": torch.full((16,), 5.0), "stage": torch.tensor(7)}
    checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 0.01


class Zeroes(pl.Callback):
    def on_load_checkpoint(self, trainer: pl.Trainer, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        nn.init.zeros_(pl_module.net[0].weight)


@pytest.mark.parametrize("name", ["fedavg", "gossip"])
def test_what_is_edited_is_every_clients(name: str, tmp_path: Path) -> None:
    module = editing(edit_all)
    resumed(name, tmp_path, module)
    assert len(module.found) == (2 if name == "fedavg" else N)
    for edited, other, mean, stage, rate, _ in module.found:
        assert (edited, mean, stage, rate) == (0, 5, 7, 0.01) and other > 0
    module = Edits()
    resumed(name, tmp_path, module, callbacks=[Zeroes()])
    assert {found[:2] for found in module.found} == {(0, 0)}


def resume_on_ranks(path: str) -> None:
    trainer = silent_trainer(STRATEGIES["elastic"](), 2, max_epochs=2)
    trainer.fit(editing(edit_all), *loaders(clients(N)), ckpt_path=path)


@pytest.mark.integration
def test_ranks_that_may_die_refuse_it(tmp_path: Path) -> None:
    resumed("elastic", tmp_path, Edits())
    refused = pytest.raises(AssertionError, match="on_load_checkpoint has changed weights")
    with ElasticRanks(2, resume_on_ranks, str(tmp_path / "it.ckpt")) as ranks, refused:
        ranks.results()


class Renamed(Edits):
    net = property(lambda self: self.network)

    def __init__(self) -> None:
        super().__init__()
        self.network = self._modules.pop("net")

    def edit(self, checkpoint: dict[str, Any]) -> None:
        weights = checkpoint["state_dict"]
        checkpoint["state_dict"] = {name.replace("net.", "network."): value for name, value in weights.items()}


def test_entries_may_be_renamed(tmp_path: Path) -> None:
    rows = [all_rows(resumed("gossip", tmp_path, module)) for module in (Edits(), Renamed())]
    assert (rows[0] == rows[1]).all() and (rows[0][0] != rows[0][1]).any()


class Reordered(Edits):
    def __init__(self) -> None:
        super().__init__()
        self.net[1]._parameters = dict(reversed(self.net[1]._parameters.items()))


def look(checkpoint: dict[str, Any]) -> None:
    for state in checkpoint["optimizer_states"][0]["state"].values():
        state["momentum_buffer"].zero_()


def test_optimizer_states_are_dropped_or_left_alone(tmp_path: Path) -> None:
    kept, dropped = Edits(), editing(lambda checkpoint: checkpoint.update(optimizer_states=[]))
    for module, count in ((kept, 6), (dropped, 0)):
        resumed("gossip", tmp_path, module)
        assert {found[-1] for found in module.found} == {count}
    with pytest.raises(ValueError, match=r"\['state'\] was used .* each client's optimizer state is stored in"):
        resumed("gossip", tmp_path, editing(look))


def test_parameters_in_another_order_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"has 'net.1.weight' \[16\] where this module has 'net.1.bias' \[16\]"):
        resumed("gossip", tmp_path, Reordered())
