"""Local work and learning rates that differ between clients, and the current client's id."""

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from jsonargparse import ArgumentParser
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy, FedBuffStrategy, FederatedStrategy, LocalTrainingStrategy, ScaffoldStrategy
from lightning_fed.data import ClientLoaders
from lightning_fed.federation.plan.virtual_clock import VirtualClock

DATA = {name: torch.full((4,), ord(name)) for name in "cab"}
OPTIONS = {"a": {"local_epochs": 1}, "c": {"local_epochs": 3, "lr_scale": 0.25}}


class Distance(pl.LightningModule):
    """Its parameter is the sum of the applied learning rates, which halve in each epoch."""

    def __init__(self, automatic=True):
        super().__init__()
        self.value, self.automatic_optimization = torch.nn.Parameter(torch.zeros(())), automatic

    def training_step(self, batch, batch_idx):
        assert self.trainer.strategy.client_id == chr(batch[0])
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(-self.value)
            self.optimizers().step()
        return -self.value

    def on_train_epoch_end(self):
        assert self.trainer.strategy.client_id is None
        if not self.automatic_optimization:
            self.lr_schedulers().step()

    def validation_step(self, batch, batch_idx):
        assert self.trainer.strategy.client_id == chr(batch[0])
        self.log("distance", self.value)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def fit(strategy, automatic=True, iterated=False, resume=None, **settings):
    loaders = ClientLoaders({name: DataLoader(samples, 2) for name, samples in DATA.items()})
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    trainer.fit(Distance(automatic), loaders if iterated else ClientLoaders(DATA, batch_size=2), loaders, None, resume)
    return trainer


def local(**options):
    return LocalTrainingStrategy(num_clients=3, local_epochs=2, per_client=OPTIONS, **options)


def check_epochs(settings):
    assert fit(local(), **settings).strategy.client_metrics()["distance"] == {"a": 3, "b": 6, "c": 2.25}


@pytest.mark.parametrize("settings", [{}, {"automatic": False}, {"iterated": True}, {"precision": "bf16-mixed"}])
def test_epochs_and_rates(settings):
    check_epochs(settings)


@pytest.mark.integration
def test_two_ranks():
    run_ranks(2, check_epochs, {"devices": 2})


def test_resume(tmp_path):
    fit(local(clients_per_step="auto"), max_epochs=1).save_checkpoint(tmp_path / "run.ckpt")
    check_epochs({"resume": tmp_path / "run.ckpt"})


def test_clients_with_their_own_rates_run_sequentially():
    with pytest.warns(UserWarning, match="one by one"):
        assert fit(local(clients_per_step=2)).strategy.client_metrics()["distance"] == {"a": 3, "b": 6, "c": 2.25}


def test_a_step_that_reads_the_clients_id_is_not_vectorized():
    with pytest.warns(UserWarning, match=r"one by one.*reads strategy\.client_id"):
        fit(FedAvgStrategy(num_clients=3, clients_per_step=2))


def test_steps_from_yaml():
    parser = ArgumentParser()
    parser.add_argument("--strategy", type=FederatedStrategy)
    config = parser.parse_string("""
strategy:
  class_path: lightning_fed.FedAvgStrategy
  init_args: {num_clients: 3, local_steps: 2, evaluate: clients, per_client: {b: {local_steps: 5}, c: {lr_scale: 5e-1}}}
""")
    strategy = FedAvgStrategy(**config.strategy.init_args.as_dict())
    assert fit(strategy, max_epochs=1).strategy.client_metrics()["distance"] == {"a": 2, "b": 5, "c": 1}


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (FedAvgStrategy, {"per_client": {"d": {}}}, "names the client 'd', but the ids are 'a', 'b', 'c'"),
        (FedAvgStrategy, {"per_client": {"a": {"lr": 0.1}}}, "has the option 'lr'. Use 'lr_scale'"),
        (FedAvgStrategy, {"per_client": {"a": {"local_epochs": 0}}}, r"\['local_epochs'\]=0"),
        (ScaffoldStrategy, {"per_client": OPTIONS}, "needs a common learning rate"),
        (FedBuffStrategy, {"per_client": OPTIONS, "buffer_size": 2, "clock": VirtualClock()}, "plans the local work"),
    ],
)
def test_rejections(kind, options, message):
    with pytest.raises((ValueError, RuntimeError), match=message):
        fit(kind(num_clients=3, **options))
