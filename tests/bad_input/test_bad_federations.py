"""Federations, data and modules that do not fit each other: refused at set-up, before any step, with the way out."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.privacy import UserLevelPrivacy
from lightning_fed.topology import GraphFile


def refusal(
    strategy: Any, module: Any = None, data: Any = None, fit: dict[str, Any] | None = None, **trainer: Any
) -> str:
    """The message with which a fit is refused; no step may have been taken."""
    trainer_ = silent_trainer(strategy, **trainer)
    with pytest.raises(ValueError) as error:
        trainer_.fit(module or Classifier(), *(data or loaders(clients(4))), **(fit or {}))
    assert trainer_.global_step == 0
    return str(error.value)


def more_ranks_than_clients() -> str:
    return refusal(GossipStrategy(num_clients=1), devices=2)


@pytest.mark.integration
def test_more_ranks_than_clients() -> None:
    for message in run_ranks(2, more_ranks_than_clients):
        assert "num_clients=1 is smaller than the 2 hosts" in message and "lower `devices`" in message


def replicas_that_do_not_divide() -> str:
    return refusal(GossipStrategy(ranks_per_client=2), devices=3)


@pytest.mark.integration
def test_ranks_per_client_that_do_not_divide_the_ranks() -> None:
    for message in run_ranks(3, replicas_that_do_not_divide):
        assert "ranks_per_client=2 does not divide the 3 ranks" in message


def test_another_number_of_clients_than_the_data_has() -> None:
    message = refusal(GossipStrategy(num_clients=5))
    assert "num_clients=5, but the training data is partitioned for 4 clients: set num_clients=4" in message


def test_a_cohort_larger_than_the_federation() -> None:
    assert "size=9 is larger than num_clients=4" in refusal(FedAvgStrategy(num_clients=4, cohort_size=9))


def test_a_client_without_samples() -> None:
    dataset = clients(4)
    dataset.client_indices[2] = np.array([], dtype=np.int64)
    message = refusal(GossipStrategy(num_clients=4), data=loaders(dataset))
    assert "clients [2] have no training sample" in message and "min_samples" in message


def test_a_client_with_less_than_a_batch_when_the_last_batch_is_dropped() -> None:
    message = refusal(GossipStrategy(num_clients=4), data=(DataLoader(clients(4), 12, drop_last=True),))
    assert "clients [0] have fewer samples than one minibatch of 12" in message and "drop_last=False" in message


def test_a_disconnected_topology(tmp_path: Path) -> None:
    (tmp_path / "graph.edgelist").write_text("0 1\n2 3\n")
    message = refusal(GossipStrategy(GraphFile(tmp_path / "graph.edgelist"), num_clients=4))
    assert "connected" in message


def test_a_weight_file_that_is_not_doubly_stochastic(tmp_path: Path) -> None:
    (tmp_path / "graph.edgelist").write_text("0 1 0.9\n1 2 0.9\n2 3 0.1\n")
    message = refusal(GossipStrategy(GraphFile(tmp_path / "graph.edgelist", mixing="file"), num_clients=4))
    assert "doubly stochastic" in message or "negative" in message


def test_a_sampled_cohort_on_a_directed_topology() -> None:
    strategy = GossipStrategy("exponential", num_clients=4, participation=UniformSample(size=2))
    message = refusal(strategy)
    assert "directed topology" in message and "full participation" in message


def test_a_stream_with_fewer_minibatches_than_clients() -> None:
    stream = iter(DataLoader(samples(8), 4))
    assert "client 2 has no training data" in refusal(GossipStrategy(num_clients=4), data=(stream,))


def test_a_module_without_trainable_parameters() -> None:
    assert "nothing to federate" in refusal(GossipStrategy(num_clients=4), Classifier().requires_grad_(False))


class Accumulates(pl.Callback):
    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        trainer.accumulate_grad_batches = 2


def test_accumulation_that_changes_during_the_fit() -> None:
    trainer = silent_trainer(GossipStrategy(num_clients=4), callbacks=[Accumulates()])
    with pytest.raises(ValueError, match="accumulate_grad_batches changed from 1 to 2"):
        trainer.fit(Classifier(), *loaders(clients(4)))


class Deaf(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()


class SteppedByDeaf(Classifier):
    def configure_optimizers(self) -> Any:
        return Deaf(self.parameters(), lr=0.1)


def test_an_optimizer_that_does_not_call_its_closure() -> None:
    with pytest.raises(ValueError, match=r"Deaf.step has not called its closure"):
        silent_trainer(GossipStrategy(num_clients=4)).fit(SteppedByDeaf(), *loaders(clients(4)))


class Thaw(pl.Callback):
    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        pl_module.requires_grad_(True)


def test_parameters_that_become_trainable_during_the_fit() -> None:
    module = Classifier(norm=False)
    module.net[0].requires_grad_(False)
    privacy = UserLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-2)
    strategy = FedAvgStrategy(num_clients=4, weighting="uniform", privacy=privacy)
    with pytest.raises(ValueError, match=r"\['net.0.weight', 'net.0.bias'\] became trainable.*differential privacy"):
        silent_trainer(strategy, callbacks=[Thaw()]).fit(module, *loaders(clients(4)))


def test_evaluating_clients_that_do_not_exist() -> None:
    trainer = silent_trainer(GossipStrategy(num_clients=4, evaluate="clients"))
    with pytest.warns(UserWarning, match="no trained client models"):
        trainer.validate(Classifier(), loaders(clients(4))[1], verbose=False)
    trainer.fit(module := Classifier(), *loaders(clients(4)))
    module.load_state_dict(Classifier().state_dict())
    with pytest.raises(ValueError, match="evaluate='clients' needs the clients' own models"):
        trainer.validate(module, loaders(clients(4))[1], verbose=False)


@pytest.fixture
def saved(tmp_path: Path) -> str:
    trainer = silent_trainer(GossipStrategy(num_clients=4), max_epochs=1)
    trainer.fit(Classifier(), *loaders(clients(4)))
    trainer.save_checkpoint(tmp_path / "saved.ckpt")
    return str(tmp_path / "saved.ckpt")


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        (DFedSAMStrategy(num_clients=4), "algorithm='GossipStrategy', but this run has 'DFedSAMStrategy'"),
        (GossipStrategy(num_clients=3), "num_clients=4, but this run has 3"),
    ],
)
def test_resuming_another_federation(strategy: FederatedStrategy, expected: str, saved: str) -> None:
    message = refusal(strategy, fit={"ckpt_path": saved})
    assert expected in message and "load_from_checkpoint" in message


def test_resuming_with_another_drop_last(saved):
    data = (DataLoader(clients(4), 4, shuffle=True, drop_last=True),)
    with pytest.raises(ValueError, match="drop_last=False, but this run has True"):
        silent_trainer(GossipStrategy(num_clients=4), max_epochs=2).fit(Classifier(), *data, ckpt_path=saved)


class WithAdam(Classifier):
    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters())


def test_resuming_with_another_optimizer_of_the_clients(saved: str) -> None:
    trainer = silent_trainer(GossipStrategy(num_clients=4), max_epochs=2)
    with pytest.raises(ValueError, match=r"saved.ckpt' has optimizer='SGD', but this run has 'Adam'"):
        trainer.fit(WithAdam(), *loaders(clients(4)), ckpt_path=saved)


def test_resuming_with_the_clients_directory_gone(saved: str) -> None:
    for directory in Path(saved).parent.glob("saved.federation-*"):
        directory.rename(directory.parent.with_name("elsewhere"))
    assert "is missing: keep it beside the file" in refusal(GossipStrategy(num_clients=4), fit={"ckpt_path": saved})


def test_resuming_from_a_checkpoint_that_no_federation_saved(tmp_path: Path) -> None:
    trainer = silent_trainer("auto", max_epochs=1)
    trainer.fit(Classifier(), loaders(samples(16))[0])
    trainer.save_checkpoint(tmp_path / "plain.ckpt")
    message = refusal(GossipStrategy(num_clients=4), fit={"ckpt_path": str(tmp_path / "plain.ckpt")})
    assert "was not saved by a federated strategy" in message


class Exploding(Classifier):
    """Client 2's loss becomes infinite in round 1."""

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        strategy = self.trainer.strategy
        explodes = strategy.round == 1 and strategy.bank.bound == 2
        return super().training_step(batch, batch_idx) * (float("inf") if explodes else 1.0)


@pytest.mark.parametrize("strategy", [GossipStrategy, FedAvgStrategy])
def test_a_row_that_is_not_finite_is_named_and_nothing_is_mixed(strategy: Any) -> None:
    strategy = strategy(num_clients=4)
    with pytest.raises(RuntimeError, match=r"clients \[2\] are not finite at the end of round 1.*on_nonfinite='drop'"):
        silent_trainer(strategy).fit(Exploding(), *loaders(clients(4)))
    assert torch.isfinite(strategy.bank.rows.matrix[[0, 1, 3]]).all()


@pytest.mark.parametrize("strategy", [GossipStrategy, FedAvgStrategy])
def test_a_dropped_client_restarts_from_the_others(strategy: Any) -> None:
    strategy = strategy(num_clients=4, on_nonfinite="drop")
    trainer = silent_trainer(strategy)
    with pytest.warns(UserWarning, match=r"clients \[2\]"):
        trainer.fit(Exploding(), *loaders(clients(4)))
    assert torch.isfinite(strategy.bank.rows.matrix).all()
    assert torch.isfinite(trainer.callback_metrics["val/loss"])
