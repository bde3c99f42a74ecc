"""What ends an epoch or a fit early lets clients communicate: limits of minibatches and of steps."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from federations import Classifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from lightning_fed import FedAvgStrategy, GossipStrategy, ScaffoldStrategy
from lightning_fed.federation.strategy import FederatedStrategy

KINDS: dict[str, Callable[..., FederatedStrategy]] = {
    "scaffold": lambda **settings: ScaffoldStrategy(num_clients=3, evaluate="both", **settings),
    "gossip": lambda **settings: GossipStrategy(num_clients=3, **settings),
}


def run(strategy: FederatedStrategy, **settings: Any) -> dict[str, Any]:
    """A fit of clients that have 3, 3 and 4 minibatches."""
    torch.manual_seed(0)
    module = Classifier(dropout=0.0)
    trainer = silent_trainer(strategy, **{"max_epochs": 1, **settings})
    trainer.fit(module, *loaders(clients(3)))
    metrics = {name: float(value) for name, value in trainer.callback_metrics.items()}
    return {"rows": all_rows(strategy), "metrics": metrics, "round": strategy.round, "steps": trainer.global_step}


@pytest.mark.parametrize("limit", [{"limit_train_batches": 2}, {"limit_train_batches": 0.6}, {"max_steps": 2}], ids=str)
@pytest.mark.parametrize("kind", KINDS)
def test_a_round_that_must_end_early_equals_one_of_fewer_local_steps(kind: str, limit: dict[str, Any]) -> None:
    short, planned = run(KINDS[kind](), **limit), run(KINDS[kind](local_steps=2))
    np.testing.assert_array_equal(short["rows"], planned["rows"])
    assert short["round"] == 1 and short["steps"] == 2
    if "max_steps" not in limit:  # after which Lightning does not validate
        assert short["metrics"] == planned["metrics"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_fit_that_is_stopped_validates_what_clients_have_come_to(kind: str) -> None:
    def stop(trainer: Any, *_: Any) -> None:
        trainer.should_stop = trainer.global_step == 2

    short = run(KINDS[kind](), callbacks=[LambdaCallback(on_train_batch_end=stop)])
    planned = run(KINDS[kind](local_steps=2))
    np.testing.assert_array_equal(short.pop("rows"), planned.pop("rows"))
    assert short == planned


def test_a_model_that_is_looked_at_within_a_round_of_a_server_is_said_to_be_old(tmp_path: Path) -> None:
    what = r"validation \(val_check_interval=2\) within a round uses the previous round's model, because Scaffold"
    with pytest.warns(UserWarning, match=what):
        run(KINDS["scaffold"](), val_check_interval=2)
    save = ModelCheckpoint(tmp_path, every_n_train_steps=2)
    with pytest.warns(
        UserWarning, match="a checkpoint within a round uses the previous round's model, because Scaffold"
    ):
        run(KINDS["scaffold"](), callbacks=[save], enable_checkpointing=True)


def test_an_epoch_of_several_rounds_has_as_many_as_the_limit_allows() -> None:
    settings: dict[str, Any] = {"local_steps": 2, "rounds_per_epoch": 4}
    limited = run(FedAvgStrategy(num_clients=3, **settings), limit_train_batches=5, max_epochs=3)
    planned = run(FedAvgStrategy(num_clients=3, **settings | {"rounds_per_epoch": 2}), max_epochs=3)
    assert limited.pop("round") == planned.pop("round") == 6
    np.testing.assert_array_equal(limited.pop("rows"), planned.pop("rows"))
    assert limited == planned


def test_the_trainer_has_its_limit_again_after_the_fit() -> None:
    trainer = silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=1, limit_train_batches=0.5)
    trainer.fit(Classifier(), *loaders(clients(3)))
    assert trainer.limit_train_batches == 0.5

    def fail(*_: Any) -> None:
        raise LookupError("in the middle of a fit")

    fails = silent_trainer(
        FedAvgStrategy(num_clients=3), limit_train_batches=2, callbacks=[LambdaCallback(on_train_batch_end=fail)]
    )
    with pytest.raises(LookupError):
        fails.fit(Classifier(), *loaders(clients(3)))
    assert fails.limit_train_batches == 2


def test_a_limit_that_leaves_nothing_is_refused() -> None:
    with pytest.raises(ValueError, match=r"limit_train_batches=0.2 of a client's 4 minibatches"):
        run(FedAvgStrategy(num_clients=3), limit_train_batches=0.2)


def test_a_run_goes_on_behind_its_last_step(tmp_path: Path) -> None:
    """Within the round and the epoch that max_steps has ended."""
    strategy = FedAvgStrategy(num_clients=3, local_steps=2, rounds_per_epoch=3)
    trainer = silent_trainer(strategy, max_steps=3, max_epochs=-1)
    trainer.fit(Classifier(), *loaders(clients(3)))
    assert strategy.round == 2
    trainer.save_checkpoint(tmp_path / "it.ckpt")
    seen: list[tuple[int, int, int]] = []
    again = FedAvgStrategy(num_clients=3, local_steps=2, rounds_per_epoch=3)
    watch = LambdaCallback(on_validation_end=lambda t, _: seen.append((t.current_epoch, t.global_step, again.round)))
    trainer = silent_trainer(again, max_epochs=3, callbacks=[watch])
    trainer.fit(Classifier(), *loaders(clients(3)), ckpt_path=tmp_path / "it.ckpt")
    assert seen == [(0, 6, 3), (1, 12, 6), (2, 18, 9)]  # epoch, steps, rounds
