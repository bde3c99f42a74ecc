"""A step that calls W&B or a logger itself logs once for each client's minibatch, in the order of the steps."""

import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import wandb
from gpu import training
from lightning.pytorch.loggers import CSVLogger

from lightning_fed.callbacks import SharpnessAware, SharpnessMonitor
from lightning_fed.federation import selection
from lightning_fed.second_pass import untraced

pytestmark = pytest.mark.usefixtures("in_tmp_path")


class Direct(training.Net):
    def training_step(self, batch, batch_idx):
        wandb.log({"step": batch_idx})
        self.log("steps", 1.0, on_step=False, on_epoch=True, reduce_fx="sum")
        return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])


@pytest.fixture
def rows(monkeypatch):
    """What a run of W&B receives. Like a real one, it keeps that where no snapshot finds it."""
    run = SimpleNamespace(log=lambda row: file.write(f"{row['step']} "))
    monkeypatch.setattr(wandb, "run", run)
    monkeypatch.setattr(wandb, "log", run.log)
    with open("rows", "w+") as file:
        yield lambda: file.seek(0) or [*map(int, file.read().split())]


@pytest.mark.integration
@pytest.mark.parametrize("name", training.BY_FAMILY)
def test_extra_passes_log_nothing(name, rows):
    trainer = training.fit(training.strategy(name), "cpu", Direct, max_epochs=1)
    assert len(rows()) == trainer.callback_metrics["steps"]


@pytest.mark.filterwarnings("ignore:clients_per_step=4 trains clients one by one")
@pytest.mark.parametrize("options", [{}, {"clients_per_step": 4}], ids=["running ahead", "vectorized"])
def test_fast_paths_keep_the_number_and_the_order(options, rows, monkeypatch):
    monkeypatch.setattr(selection, "RUN_AHEAD_PARAMETERS", 0)
    training.fit(training.strategy("fedavg", **options), "cpu", Direct, max_epochs=1)
    assert rows() == [0, 0, 0, 0, 1, 1, 1, 1]


@pytest.mark.parametrize("name", ["auto", "fedavg"])
def test_sam_logs_only_the_unperturbed_loss(name):
    class Logs(training.Net):
        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch, batch_idx)
            self.logger.log_metrics({"direct": loss.item()}, batch_idx)
            return loss

    logger, received = CSVLogger("logs"), []
    logger.log_metrics = lambda metrics, step: received.append(metrics.get("direct"))
    trainer = training.fit(
        training.strategy(name), "cpu", Logs, max_epochs=1, logger=logger, callbacks=SharpnessAware()
    )
    losses = [each for each in received if each is not None]
    assert len(losses) == 8 and sum(losses) / 8 == pytest.approx(trainer.callback_metrics["train/loss"])


def test_a_users_own_second_pass_may_log(rows):
    with untraced(Direct()):
        wandb.log({"step": 7})
    assert rows() == [7]


class Normalizes(training.Net):
    """Divides its loss by the latest logged value, which either the step or ``log`` keeps."""

    def __init__(self, in_log, in_place, is_manual):
        super().__init__(norm=False)
        self.in_log, self.in_place, self.automatic_optimization = in_log, in_place, not is_manual
        self.latest = {"loss": torch.ones(())}

    def keep(self, value):
        self.latest["loss"].copy_(value) if self.in_place else self.latest.update(loss=value)

    def log(self, name, value, **options):
        super().log(name, value, **options)
        if self.in_log and name == "train/loss":
            self.keep(value.detach())

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if not self.in_log:
            self.keep(loss.detach())
        loss = loss / self.latest["loss"].clone()
        if self.automatic_optimization:
            return loss
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        self.optimizers().step()


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(("name", "is_manual"), [("auto", False), ("fedavg", False), ("fedavg", True)])
def test_sam_repeats_a_log_method_that_keeps_values(name, is_manual, in_place):
    kinds = (partial(Normalizes, in_log, in_place, is_manual) for in_log in (True, False))
    fits = [training.fit(training.strategy(name), "cpu", kind, callbacks=SharpnessAware(0.5)) for kind in kinds]
    training.assert_same(*fits, tolerance=0)


@pytest.mark.parametrize("name", ["auto", "fedavg"])
def test_sam_does_not_repeat_a_log_method_that_only_passes_values_on(name):
    received = []

    class PassesOn(training.Net):
        def log(self, name, value, **options):
            super().log(name, value, **options)
            received.append(name)

    trainer = training.fit(training.strategy(name), "cpu", PassesOn, max_epochs=1, callbacks=SharpnessAware())
    assert received.count("train/loss") == 8 and "log" not in vars(trainer.lightning_module)


@pytest.mark.filterwarnings("ignore:A checkpoint is saved within a client's step")
@pytest.mark.parametrize("name", ["auto", "fedavg", "gossip"])
def test_a_step_saves_no_perturbed_weights_and_keeps_its_outputs(name):
    def fit(*callbacks):
        class Saves(training.Net):
            def on_train_epoch_start(self):
                self.losses = []

            def training_step(self, batch, batch_idx):
                self.losses.append((loss := super().training_step(batch, batch_idx)).item())
                if self.global_step == 0 and len(self.losses) == 1:
                    self.trainer.save_checkpoint("first.ckpt", weights_only=True)
                    torch.save(self.state_dict(), "first.pt")
                return loss

        options = {"max_epochs": 2, "callbacks": [*callbacks]}
        module = training.fit(training.strategy(name), "cpu", Saves, **options).lightning_module
        return len(module.losses), [torch.load("first.ckpt")["state_dict"], torch.load("first.pt")]

    (count, saved), (expected_count, expected) = fit(SharpnessAware()), fit()
    assert count == expected_count == 8
    if name != "gossip":  # whose consensus model includes the earlier clients' steps
        torch.testing.assert_close(saved, expected, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:A checkpoint is saved within a client's step")
@pytest.mark.parametrize("name", ["auto", "fedavg"])
@pytest.mark.parametrize("by_trainer", [True, False])
def test_a_step_that_moves_its_saved_file_finds_it_in_the_second_pass_and_gets_a_warning(name, by_trainer):
    class Moves(training.Net):
        def training_step(self, batch, batch_idx):
            if self.global_step == 1:
                self.trainer.save_checkpoint("new.pt") if by_trainer else torch.save(self.state_dict(), "new.pt")
                Path("new.pt").replace("latest.pt")
            return super().training_step(batch, batch_idx)

    with pytest.warns(UserWarning, match="saves it again with perturbed weights"):
        training.fit(training.strategy(name), "cpu", Moves, max_epochs=2, callbacks=SharpnessAware())
    assert Path("latest.pt").exists() and not Path("new.pt").exists()


@pytest.mark.filterwarnings("ignore:A checkpoint is saved within a client's step")
@pytest.mark.parametrize("name", ["auto", "fedavg"])
@pytest.mark.parametrize("move", [Path.replace, shutil.move])
def test_a_monitor_leaves_the_checkpoint_that_a_step_saves_and_moves(name, move):
    class Moves(training.Net):
        def training_step(self, batch, batch_idx):
            self.trainer.save_checkpoint(f"{self.global_step}.pt", weights_only=True)
            move(Path(f"{self.global_step}.pt"), "latest.pt")
            return super().training_step(batch, batch_idx)

    def saved(*callbacks):
        trainer = training.fit(training.strategy(name), "cpu", Moves, max_epochs=1, callbacks=[*callbacks])
        assert any(key.startswith("sharpness") for key in trainer.callback_metrics) == bool(callbacks)
        return torch.load("latest.pt")["state_dict"]

    torch.testing.assert_close(saved(SharpnessMonitor()), saved(), rtol=0, atol=0)
