"""Training data that changes during a run: by a reload, or in a further fit."""

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.data import FederatedDataset

pytestmark = ignore_checkpoint_notices


def loader(size, label=0, clients=2, shuffle=True):
    """Each input is the sample's number."""
    numbers = torch.arange(clients * size)
    dataset = TensorDataset(numbers[:, None].float(), torch.full_like(numbers, label))
    return DataLoader(FederatedDataset(dataset, numbers.view(clients, size).tolist()), 2, shuffle=shuffle)


class Staged(pl.LightningModule):
    def __init__(self, load=None, is_scheduled=False):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.load, self.is_scheduled = nn.Linear(1, 3), load, is_scheduled

    def train_dataloader(self):
        return self.load(self.current_epoch)

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.head(batch[0] / 10), batch[1])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        if not self.is_scheduled:
            return optimizer
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit(strategy, module, epochs=3, resume=None, period=1, **settings):
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, max_epochs=epochs, reload_dataloaders_every_n_epochs=period, **settings)
    trainer.fit(module, ckpt_path=resume)
    return trainer


def growing(epoch):
    return loader(6 + 4 * epoch)


@pytest.mark.parametrize("period", [1, 2])
def test_a_finished_fit_resumes_with_the_next_epochs_data(period, tmp_path):
    fit(fed.FedAvgStrategy(num_clients=2), whole := Staged(growing), period=period)
    fit(fed.FedAvgStrategy(num_clients=2), Staged(growing), 2, period=period).save_checkpoint(tmp_path / "end.ckpt")
    fit(fed.FedAvgStrategy(num_clients=2), resumed := Staged(growing), 3, tmp_path / "end.ckpt", period)
    assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_the_loader_for_estimated_stepping_batches_is_not_compared_with_the_checkpoint(tmp_path):
    def run(load, resume=None):
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=4, save_top_k=-1)
        module, settings = Staged(load, is_scheduled=True), {"callbacks": [saver], "enable_checkpointing": True}
        fit(fed.FedAvgStrategy(num_clients=2), module, resume=resume, **settings)
        return module.state_dict()

    whole = run(growing)
    assert_close(run(growing, tmp_path / "step=4.ckpt"), whole, rtol=0, atol=0)
    with pytest.raises(ValueError, match="samples a client='20 in all"):
        run(lambda epoch: loader(6), tmp_path / "step=4.ckpt")


def test_an_epoch_of_one_pass_covers_a_reloaded_dataset_once():
    seen = {}
    note = pl.callbacks.LambdaCallback(
        on_train_batch_start=lambda t, _, batch, __: seen.setdefault(t.current_epoch, []).extend(batch[0].flatten())
    )
    strategy = fed.FedAvgStrategy(num_clients=1, local_steps=1, rounds_per_epoch="pass")
    fit(strategy, Staged(lambda epoch: loader(6 + 4 * epoch, clients=1)), callbacks=[note])
    assert [sorted(map(int, numbers)) for numbers in seen.values()] == [[*range(size)] for size in (6, 10, 14)]


def test_label_counts_follow_reloaded_data_of_the_same_size():
    fit(strategy := fed.FedETFStrategy(num_clients=2), Staged(lambda epoch: loader(6, label=epoch)))
    assert strategy.label_counts.tolist() == [[0, 0, 6]] * 2


def test_label_counts_follow_the_data_of_a_further_fit():
    trainer, module = silent_trainer(fed.FedETFStrategy(num_clients=2)), Staged()
    for task in range(2):
        trainer.fit_loop.max_epochs = task + 1
        trainer.fit(module, loader(6, label=task))
    assert trainer.strategy.label_counts.tolist() == [[0, 6, 0]] * 2


def test_feddyn_weighs_clients_by_their_share_of_the_present_data():
    """With equal clients, that equals uniform weights."""
    weights = []
    for weighting in ("samples", "uniform"):
        fit(fed.FedDynStrategy(num_clients=2, weighting=weighting), module := Staged(growing))
        weights.append(module.state_dict())
    assert_close(*weights)


@pytest.mark.parametrize("local_steps", [None, 2])
def test_modest_warns_if_its_clock_misses_new_numbers_of_steps(local_steps, recwarn):
    clock = fed.VirtualClock()
    fit(fed.MoDeSTStrategy(2, num_clients=2, clock=clock, local_steps=local_steps), Staged(growing))
    assert any("MoDeST's clock keeps" in str(each.message) for each in recwarn) == (local_steps is None)
