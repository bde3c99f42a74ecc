"""A fit that `max_steps` or a callback ends within an epoch resumes to the result of an uninterrupted fit."""

import shutil
from functools import partial

import pytest
import torch
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from marks import ignore_checkpoint_notices
from ranks import run_ranks

from lightning_fed import EControlStrategy, FedAvgStrategy, GossipStrategy, ScaffoldStrategy, client_models

pytestmark = ignore_checkpoint_notices
KINDS = {
    "fedavg": partial(FedAvgStrategy, num_clients=3, local_steps=2, rounds_per_epoch=2, cohort_size=2),
    "scaffold": partial(ScaffoldStrategy, num_clients=3),
    "gossip": partial(GossipStrategy, num_clients=3, optimizer_state="keep"),
    "econtrol": partial(EControlStrategy, num_clients=3),
}


class Scheduled(FastClassifier):
    def training_step(self, batch, batch_idx):
        self.log("loss", loss := super().training_step(batch, batch_idx), on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


def fit(kind, resume=None, **settings):
    """Two epochs of four Trainer steps."""
    torch.manual_seed(0)
    trainer = silent_trainer(KINDS[kind](seed=0), max_epochs=2, **settings)
    trainer.fit(Scheduled(momentum=0.9), *loaders(clients(3)), ckpt_path=resume)
    return trainer


def assert_same(trainer, other):
    results = [
        (each.lightning_module.state_dict(), each.callback_metrics, each.global_step) for each in (trainer, other)
    ]
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kind", "steps"), [("fedavg", 1), ("fedavg", 6), ("scaffold", 5), ("gossip", 7), ("gossip", 4), ("econtrol", 3)]
)
def test_resuming_after_max_steps_is_exact(kind, steps, tmp_path):
    fit(kind, max_steps=steps).save_checkpoint(path := tmp_path / "it.ckpt")
    assert_same(fit(kind, path), fit(kind))


def test_resuming_from_model_checkpoint_after_a_callback_has_stopped_the_fit(tmp_path):
    stop = LambdaCallback(on_train_batch_end=lambda t, *_: setattr(t, "should_stop", t.global_step == 6))
    fit("gossip", callbacks=[stop, save := ModelCheckpoint(tmp_path)], enable_checkpointing=True)
    assert save.best_model_path.endswith("step=6.ckpt")
    assert_same(fit("gossip", save.best_model_path), fit("gossip"))


@pytest.mark.parametrize(("kind", "steps"), [("fedavg", 2), ("fedavg", 5), ("gossip", 2)])
def test_what_an_epoch_hook_writes_at_the_early_end_is_not_kept(kind, steps, tmp_path):
    def run(*resume, **settings):
        shift = LambdaCallback(on_train_epoch_end=lambda _, module: module.net[1].running_mean.add_(1))
        return fit(kind, *resume, callbacks=[shift], **settings)

    run(max_steps=steps).save_checkpoint(path := tmp_path / "it.ckpt")
    assert_same(run(path), run())


@pytest.mark.parametrize(("kind", "steps"), [("gossip", 2), ("gossip", 4), ("fedavg", 4)])
def test_weights_that_are_written_after_the_fit_are_kept(kind, steps, tmp_path):
    stopped = fit(kind, max_steps=steps)
    stopped.lightning_module.net[0].bias.data.fill_(7)  # before BatchNorm, so its gradient is zero
    stopped.save_checkpoint(path := tmp_path / "it.ckpt")
    weights = torch.load(path)["state_dict"], stopped.lightning_module.state_dict()
    for each in (*weights, fit(kind, path).lightning_module.state_dict()):
        torch.testing.assert_close(each["net.0.bias"], torch.full([16], 7.0), rtol=0, atol=1e-4)


def test_resuming_through_a_plugin(tmp_path):
    fit("gossip", max_steps=2, plugins=[TorchCheckpointIO()]).save_checkpoint(path := tmp_path / "it.ckpt")
    assert_same(fit("gossip", path, plugins=[TorchCheckpointIO()]), fit("gossip"))


def on_two_ranks(path):
    fit("scaffold", max_steps=2, devices=2).save_checkpoint(path)
    assert_same(fit("scaffold", path, devices=2), fit("scaffold", devices=2))


def test_resuming_on_two_ranks(tmp_path):
    run_ranks(2, on_two_ranks, tmp_path / "it.ckpt")


def test_other_readers_get_the_aggregated_models(tmp_path):
    (stopped := fit("gossip", max_steps=2)).save_checkpoint(path := tmp_path / "it.ckpt")
    weights, row = stopped.lightning_module.state_dict(), torch.as_tensor(all_rows(stopped.strategy))[1]
    torch.testing.assert_close(torch.load(path)["state_dict"], weights, rtol=0, atol=0)
    torch.testing.assert_close(fit("gossip", path, max_steps=2).lightning_module.state_dict(), weights, rtol=0, atol=0)
    assert client_models(path)[1]["net.0.weight"].flatten().tolist() == row[: 12 * 16].tolist()


def test_the_file_alone_says_that_it_is_not_exact(tmp_path):
    fit("fedavg", max_steps=1).save_checkpoint(path := tmp_path / "it.ckpt")
    shutil.rmtree(next(tmp_path.glob("*.federation-*")))
    with pytest.warns(UserWarning, match="differs from an uninterrupted fit"):
        assert fit("fedavg", path).strategy.round == 3


class Collects(FastClassifier):
    def __init__(self):
        super().__init__()
        self.outputs, self.totals = [], []

    def training_step(self, batch, batch_idx):
        self.outputs.append(batch_idx)
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.totals.append(sorted(self.outputs))
        self.outputs.clear()


def test_a_stop_between_two_rounds_keeps_the_outputs_that_the_epoch_hook_has_cleared(tmp_path):
    stopped, resumed = (silent_trainer(KINDS["fedavg"](seed=0), max_steps=steps) for steps in (2, 4))
    stopped.fit(Collects(), loaders(clients(3))[0])
    stopped.save_checkpoint(tmp_path / "stopped.ckpt")
    resumed.fit(module := Collects(), loaders(clients(3))[0], ckpt_path=tmp_path / "stopped.ckpt")
    assert module.totals == [[0, 0, 1, 1, 2, 2, 3, 3]]
