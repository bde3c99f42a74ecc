"""Elastic fits that do not begin with nothing: after another fit, from checkpoints, in a folder that is in use."""

from __future__ import annotations

import os
import warnings
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from elastic_ranks import ElasticRanks, Gates
from federations import Classifier, FastClassifier, clients, loaders, silent_trainer
from filelock import FileLock, Timeout
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from lightning_fed import FedAvgStrategy, GossipStrategy, MoDeSTStrategy, newest_complete_checkpoint
from lightning_fed.federation.checkpoints import folders

pytestmark = pytest.mark.integration


ELASTIC: dict[str, Any] = {"num_clients": 4, "on_peer_loss": "drop", "ping_timeout": 2.0}
STRATEGIES: dict[str, Any] = {
    "gossip": lambda: GossipStrategy(**ELASTIC),
    "fedavg": lambda: FedAvgStrategy(**ELASTIC),
    # A round whose models were on a killed rank is stuck until restart_timeout, which is a minute by default.
    "modest": lambda: MoDeSTStrategy(3, num_aggregators=1, success_fraction=1.0, restart_timeout=8.0, **ELASTIC),
}


def trainer_of(name: str, epochs: int, *callbacks: pl.Callback, ranks: int = 2) -> Any:
    pl.seed_everything(1, verbose=False)
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    settings = {"max_epochs": epochs, "callbacks": [*callbacks], "enable_checkpointing": saves}
    return silent_trainer(STRATEGIES[name](), ranks, **settings)


def data() -> Any:
    return loaders(clients(4, 8, 0))


def refusal(trainer: pl.Trainer, module: Classifier, resume: Path | None = None) -> str:
    with pytest.raises(ValueError) as refused:
        trainer.fit(module, *data(), ckpt_path=resume)
    return str(refused.value)


def on_two_ranks(function: Any, *arguments: Any) -> dict[int, Any]:
    with ElasticRanks(2, function, *arguments) as ranks:
        return ranks.results()


def fit_until(name: str, *ends: int) -> tuple[np.ndarray, int]:
    shrink = LambdaCallback(on_train_epoch_end=lambda _, module: module.net[0].weight.data.mul_(0.5))
    trainer, module = trainer_of(name, 1, shrink if name == "fedavg" else pl.Callback()), FastClassifier()
    for end in ends:
        trainer.fit_loop.max_epochs = end
        trainer.fit(module, *data())
    return trainer.strategy.bank.rows.matrix.numpy(), trainer.strategy.exchange.total_bytes


@pytest.mark.parametrize("name", ["gossip", "fedavg"])
def test_two_fits_of_a_trainer_are_one_long_one(name: str) -> None:
    np.testing.assert_equal(on_two_ranks(fit_until, name, 2, 4), on_two_ranks(fit_until, name, 4))


class Still(FastClassifier):
    """Has the same weights in every round."""

    def __init__(self) -> None:
        super().__init__(lr=0.0, norm=False)
        for parameter in self.parameters():
            parameter.data.zero_()


def resume_in_other_rounds(folder: Path) -> str:
    return refusal(trainer_of("gossip", 4), Still(), folder / f"epoch={os.environ['RANK']}.ckpt")


def test_ranks_in_different_rounds_all_refuse(tmp_path: Path) -> None:
    trainer_of("gossip", 2, ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1), ranks=1).fit(Still(), *data())
    one, other = on_two_ranks(resume_in_other_rounds, tmp_path).values()
    assert one == other and "would begin in round" in one


def fit_in_used_folder(folder: Path) -> str:
    folders.SECONDS_TO_WAIT = 0.2
    return refusal(trainer_of("gossip", 2, ModelCheckpoint(folder)), Classifier())


def test_a_folder_in_use_is_refused_by_all(tmp_path: Path) -> None:
    with FileLock(tmp_path / folders.LOCK):
        one, other = on_two_ranks(fit_in_used_folder, tmp_path).values()
    assert one == other and "another run saves its checkpoints in" in one
    assert not any(tmp_path.glob("*.ckpt"))


class Counts(Still):
    """Has the number of its local steps in every weight."""

    def on_train_batch_end(self, *_: Any) -> None:
        for parameter in self.parameters():
            parameter.data += 1


def fit_as_on_spot_machines(name: str, folder: Path, *gated: int) -> tuple[int, float]:
    """The round and a weight with which this process has begun."""
    begun, gates = [], Gates(*gated)
    watch = LambdaCallback(
        on_train_start=lambda *_: begun.append((trainer.strategy.round, trainer.strategy.bank.rows.matrix.min())),
        on_train_epoch_start=lambda *_: gates.reach(trainer.current_epoch),
    )
    trainer = trainer_of(name, 20, watch, ModelCheckpoint(folder, "{epoch}", every_n_epochs=10, save_top_k=-1))
    trainer.fit(Counts(), *data(), ckpt_path=newest_complete_checkpoint(folder))
    return begun[0][0], float(begun[0][1])


@pytest.mark.parametrize("name", STRATEGIES)
def test_a_rank_returns_from_the_newest_checkpoint(name: str, tmp_path: Path) -> None:
    with ElasticRanks(2, fit_as_on_spot_machines, name, tmp_path, 14) as ranks:
        ranks.await_round(14)
        ranks.restart(1)
        ranks.await_round(14)
        ranks.open(14)
        round, steps = ranks.results()[1]
    assert round >= 10 and (tmp_path / "epoch=19.ckpt").exists()
    if name == "gossip":  # with the leader's model, of two steps a round; the others are sent one each round
        assert steps >= 2 * 12


def resume_with_a_warning(folder: Path) -> None:
    trainer = trainer_of("gossip", 3)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(Still(), *data(), ckpt_path=folder / "epoch=0.ckpt")
    assert os.environ["RANK"] != "0" or sum("lacks 2 clients" in str(each.message) for each in caught) == 1


def save_one_round(folder: Path) -> None:
    trainer_of("gossip", 1, ModelCheckpoint(folder, "{epoch}")).fit(Still(), *data())


def test_resuming_says_that_the_leader_saved_only_its_clients(tmp_path: Path) -> None:
    on_two_ranks(save_one_round, tmp_path)
    assert len(on_two_ranks(resume_with_a_warning, tmp_path)) == 2


def test_a_new_leader_keeps_other_runs_out(tmp_path: Path) -> None:
    with ElasticRanks(2, fit_as_on_spot_machines, "gossip", tmp_path, 2, 11) as ranks:
        ranks.await_round(2)
        ranks.kill(0)
        ranks.open(2)
        ranks.await_round(11)
        assert (tmp_path / "epoch=9.ckpt").exists()
        with pytest.raises(Timeout):
            FileLock(tmp_path / folders.LOCK).acquire(timeout=0)


def fit_with_written_weights(hook: str) -> Any:
    write = LambdaCallback(**{hook: lambda _, module: torch.nn.init.ones_(module.net[0].weight)})
    trainer, module = trainer_of("modest", 3, write), Still()
    if hook != "on_fit_start":
        return refusal(trainer, module)
    trainer.fit(module, *data())
    return module.net[0].weight.unique().tolist()


def test_modests_nodes_begin_with_written_weights_and_refuse_later_ones() -> None:
    assert on_two_ranks(fit_with_written_weights, "on_fit_start") == {0: [1.0], 1: [1.0]}
    for hook in ("on_train_start", "on_train_epoch_end"):
        assert "are training other models" in on_two_ranks(fit_with_written_weights, hook)[0]
