"""Schedule-free optimizers: evaluated and saved at their average, trained and resumed as in a plain loop."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import pytorch_optimizer
import schedulefree
import torch
from federations import clients, loaders, samples, silent_trainer
from grokfast_problem import BATCH, BATCHES, Net, fit, net, weights
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import ScheduleFree

OPTIMIZERS = [
    schedulefree.AdamWScheduleFree,
    schedulefree.SGDScheduleFree,
    schedulefree.RAdamScheduleFree,
    pytorch_optimizer.ScheduleFreeAdamW,
    pytorch_optimizer.ScheduleFreeSGD,
    pytorch_optimizer.SPlus,
]
DATA = samples(BATCH * BATCHES)
parametrize_optimizers = pytest.mark.parametrize("kind", OPTIMIZERS, ids=lambda kind: kind.__name__)


class Free(Net):
    """Trained by an optimizer with two points; keeps its validation losses."""

    def __init__(self, kind: Any) -> None:
        super().__init__()
        self.kind, self.losses = kind, []

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.losses.append(loss_of(self, batch))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.kind(self.parameters(), lr=0.05)


def loss_of(module: Net, batch: Any) -> Tensor:
    return nn.functional.cross_entropy(module.net(batch[0]), batch[1])


def train(kind: Any, epochs: int = 3, callbacks: tuple[pl.Callback, ...] = (), **fitting: Any) -> tuple[Any, Free]:
    module = net(lambda: Free(kind))
    settings: Any = {"num_sanity_val_steps": 1, "enable_checkpointing": bool(callbacks)}
    trainer = silent_trainer("auto", max_epochs=epochs, callbacks=[ScheduleFree(), *callbacks], **settings)
    trainer.fit(module, DataLoader(DATA, BATCH), DataLoader(DATA, len(DATA)), **fitting)
    return trainer, module


def by_hand(kind: Any, epochs: int) -> tuple[Tensor, Tensor]:
    """The weights and the loss at which a plain loop ends that evaluates once, when all is done."""
    module = net(lambda: Free(kind))
    optimizer = module.configure_optimizers()
    optimizer.train()
    for _ in range(epochs):
        for batch in DataLoader(DATA, BATCH):
            optimizer.zero_grad()
            loss_of(module, batch).backward()
            optimizer.step()
    optimizer.eval()
    with torch.no_grad():
        return weights(module), loss_of(module, DATA[:])


@parametrize_optimizers
def test_a_fit_is_a_plain_loop_however_often_it_is_validated(kind: Any) -> None:
    _, module = train(kind)
    ends = [by_hand(kind, epochs) for epochs in (1, 2, 3)]
    assert torch.equal(weights(module), ends[-1][0])
    assert module.losses[-3:] == [loss for _, loss in ends]  # the sanity check's is before them


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@parametrize_optimizers
@pytest.mark.parametrize("every", [{"every_n_train_steps": 2 * BATCHES}, {"every_n_epochs": 2}])
def test_checkpoints_hold_the_average_and_go_on_to_the_bit(kind: Any, every: dict[str, int], tmp_path: Path) -> None:
    saves = ModelCheckpoint(tmp_path, filename="part", **every)
    _, whole = train(kind, callbacks=(saves,))
    assert torch.equal(weights(whole), weights(train(kind)[1]))  # saving has changed nothing
    _, resumed = train(kind, ckpt_path=tmp_path / "part.ckpt")
    assert torch.equal(weights(resumed), weights(whole))
    if "every_n_epochs" in every:
        average = net(lambda: Free(kind))
        average.load_state_dict(torch.load(tmp_path / "part.ckpt", weights_only=True)["state_dict"])
        assert torch.equal(weights(average), by_hand(kind, 2)[0])


def test_a_fit_that_has_ended_can_be_saved_and_go_on(tmp_path: Path) -> None:
    kind = OPTIMIZERS[0]
    trainer, ended = train(kind, epochs=2)
    before = weights(ended).clone()
    trainer.save_checkpoint(tmp_path / "end.ckpt")
    assert torch.equal(weights(ended), before)
    assert torch.equal(weights(train(kind, ckpt_path=tmp_path / "end.ckpt")[1]), weights(train(kind)[1]))


def test_a_fit_that_goes_on_without_the_callback_is_warned_of(tmp_path: Path) -> None:
    kind = pytorch_optimizer.ScheduleFreeAdamW
    train(kind, epochs=1)[0].save_checkpoint(tmp_path / "end.ckpt")
    with pytest.warns(UserWarning, match=r"add the following callbacks: \['ScheduleFree'\]"):
        fit(net(lambda: Free(kind)), ckpt_path=tmp_path / "end.ckpt")


def test_an_interrupted_fit_leaves_the_average() -> None:
    class Stops(pl.Callback):
        def on_train_epoch_start(self, trainer: pl.Trainer, pl_module: Any) -> None:
            if trainer.current_epoch == 2:
                raise RuntimeError("enough")

    module = net(lambda: Free(OPTIMIZERS[0]))
    with pytest.raises(RuntimeError, match="enough"):
        fit(module, ScheduleFree(), Stops(), max_epochs=3)
    assert torch.equal(weights(module), by_hand(OPTIMIZERS[0], 2)[0])


def test_what_cannot_be_right_is_refused() -> None:
    with pytest.raises(ValueError, match=r"SGD has no train\(\) and eval\(\)"):
        fit(net(), ScheduleFree())
    with pytest.raises(ValueError, match=r"save_weights_only=True.*Set save_weights_only=False"):
        fit(net(), ScheduleFree(), ModelCheckpoint(save_weights_only=True), enable_checkpointing=True)
    for kind in OPTIMIZERS:
        with pytest.raises(ValueError, match=r"uses different weights for training and evaluation"):
            silent_trainer(FedAvgStrategy(num_clients=4)).fit(Free(kind), *loaders(clients(4)))


@pytest.mark.parametrize(("refreshes", "expected"), [(False, 1), (True, 0)])
def test_batch_norm_statistics_of_the_training_weights_cause_a_warning(refreshes, expected, recwarn):
    class Normalized(Free):
        def on_validation_start(self):
            if refreshes:
                torch.optim.swa_utils.update_bn(DataLoader(DATA, BATCH), self.net)

        on_train_end = on_validation_start

    module = Normalized(schedulefree.SGDScheduleFree)
    module.net = nn.Sequential(module.net, nn.BatchNorm1d(4))
    trainer = silent_trainer("auto", max_epochs=2, callbacks=[ScheduleFree()], num_sanity_val_steps=1)
    trainer.fit(module, DataLoader(DATA, BATCH), DataLoader(DATA, len(DATA)))
    assert sum("update_bn" in str(each.message) for each in recwarn) == expected
