"""Clients of a checkpoint that no fit resumes: read as models, or evaluated."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from torch import nn

from lightning_fed import FedAvgStrategy, GossipStrategy, client_models


class CountsFeatures(Classifier):
    """Keeps the sum of all samples that it has seen in a frozen parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = nn.Parameter(torch.zeros(()), requires_grad=False)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.seen += batch[0].sum()
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("seen", self.seen.clone())


def test_models_of_clients_have_the_frozen_parameters_that_they_have_changed(tmp_path: Path) -> None:
    data = clients(3, smallest=8, step=0)
    trainer = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1)
    trainer.fit(CountsFeatures(), *loaders(data))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    seen = torch.stack([model["seen"] for model in client_models(tmp_path / "last.ckpt").values()])
    torch.testing.assert_close(seen, data.dataset.tensors[0].reshape(3, -1).sum(dim=1))


@pytest.mark.parametrize("file", ["*/clients-*.pt", "last.ckpt"])
def test_no_models_are_read_from_a_damaged_checkpoint(file: str, tmp_path: Path) -> None:
    trainer = silent_trainer(GossipStrategy("complete", num_clients=1), max_epochs=1)
    trainer.fit(module := Classifier(), *loaders(clients(1)))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    (path,), weights = tmp_path.glob(file), module.net[0].weight.detach().numpy().tobytes()
    path.write_bytes(path.read_bytes().replace(weights, bytes(len(weights))))
    with pytest.raises(ValueError, match=f"{path.name} does not match its checksum"):
        client_models(tmp_path / "last.ckpt")


def test_they_are_evaluated_as_after_their_fit_and_a_later_fit_begins_anew(tmp_path: Path) -> None:
    first, second = (silent_trainer(GossipStrategy(num_clients=3, evaluate="both"), max_epochs=1) for _ in range(2))
    train, val = loaders(clients(3))
    first.fit(module := CountsFeatures(), train, val)
    first.save_checkpoint(tmp_path / "last.ckpt")
    (expected,) = first.validate(module, val, verbose=False)
    assert len({*expected.values()}) >= 3
    assert second.validate(CountsFeatures(), val, tmp_path / "last.ckpt", verbose=False) == [expected]
    second.fit(CountsFeatures(), train, val)
    assert second.strategy.round == 1


def test_sampled_clients_have_their_own_counts_of_batches(tmp_path: Path) -> None:
    trainer = silent_trainer(FedAvgStrategy(2, num_clients=5, seed=0), max_epochs=1)
    trainer.fit(Classifier(), loaders(clients(5, smallest=4, step=4))[0])
    trainer.save_checkpoint(path := tmp_path / "run.ckpt")
    counts = {client: int(model["net.1.num_batches_tracked"]) for client, model in client_models(path).items()}
    assert max(counts) > 1 and counts == {client: client + 1 for client in counts}
