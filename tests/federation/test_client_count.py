"""Without ``num_clients``, partitioned data gives the number of clients; a short name can also state it."""

import json

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, clients, samples, silent_trainer
from lightning.pytorch.strategies import StrategyRegistry
from lightning.pytorch.utilities import CombinedLoader
from marks import ignore_checkpoint_notices
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, DittoStrategy, FedAvgStrategy
from lightning_fed.data import ClientDataModule, ClientLoaders


def partitioned(count=4):
    return DataLoader(clients(count), 8, shuffle=True)


class OwnData(pl.LightningDataModule):
    calls = 0

    def setup(self, stage):
        self.size = 8

    def train_dataloader(self):
        self.calls += 1
        return DataLoader(clients(4), self.size)


class WithData(FastClassifier):
    def train_dataloader(self):
        return partitioned()


class FirstOfPair(FastClassifier):
    def training_step(self, batch, batch_idx):
        return super().training_step(batch[0], batch_idx)


def fit(strategy, data, kind=FastClassifier, resume=None, **settings):
    torch.manual_seed(0)
    module, trainer = kind(norm=False), silent_trainer(strategy, **{"max_epochs": 1, **settings})
    trainer.fit(module, data, ckpt_path=resume)
    return trainer, torch.nn.utils.parameters_to_vector(module.parameters()).detach()


DATA = {
    "dataset": (partitioned, FastClassifier),
    "loaders": (lambda: ClientLoaders({name: samples(8, ord(name)) for name in "abcd"}, batch_size=8), FastClassifier),
    "function": (lambda: ClientLoaders(lambda k: samples(8, k), num_clients=4, batch_size=8), FastClassifier),
    "list": (lambda: [partitioned(), DataLoader(samples(8), 8)], FirstOfPair),
    "combined": (lambda: CombinedLoader([partitioned(), DataLoader(samples(8), 8)], "min_size"), FirstOfPair),
    "client data module": (lambda: ClientDataModule(train=samples(32), num_clients=4, batch_size=8), FastClassifier),
    "own data module": (OwnData, FastClassifier),
    "module": (lambda: None, WithData),
}


@pytest.mark.filterwarnings("error:.*trains one client")
@pytest.mark.parametrize("name", DATA)
def test_a_name_trains_as_the_class_with_the_number(name):
    make, kind = DATA[name]
    trainer, weights = fit("dfedsam", make(), kind)
    assert trainer.strategy.num_clients == 4
    assert torch.equal(weights, fit(DFedSAMStrategy(num_clients=4), make(), kind)[1])


def test_options_are_checked_against_the_number_of_the_data():
    counted = fit(FedAvgStrategy(cohort_size=3), OwnData())[1]
    assert torch.equal(counted, fit(FedAvgStrategy(num_clients=4, cohort_size=3), OwnData())[1])
    with pytest.raises(ValueError, match="size=5 is larger than num_clients=4"):
        fit(FedAvgStrategy(cohort_size=5), OwnData())


def test_a_given_number_is_not_replaced():
    with pytest.raises(ValueError, match="partitioned for 4"):
        fit("fedavg:3", partitioned())


def test_train_dataloader_is_called_once():
    fit("fedavg", data := OwnData())
    assert data.calls == 1


def test_train_dataloader_still_sees_what_on_fit_start_sets():
    class Resizes(pl.Callback):
        def on_fit_start(self, trainer, pl_module):
            trainer.datamodule.size = 4

    trainer, _ = fit("fedavg", OwnData(), callbacks=[Resizes()])
    assert (trainer.strategy.num_clients, trainer.global_step) == (4, 4)


def test_a_later_trainer_counts_again():
    strategy = FedAvgStrategy()
    assert [fit(strategy, partitioned(count))[0].strategy.num_clients for count in (4, 2)] == [4, 2]


@ignore_checkpoint_notices
def test_a_checkpoint_resumes_and_is_evaluated_by_name(tmp_path):
    path, held_out = tmp_path / "last.ckpt", ClientLoaders([samples(8, k) for k in range(4)], batch_size=8)
    trainer, _ = fit("ditto", OwnData())
    trainer.save_checkpoint(path)
    expected = trainer.validate(trainer.lightning_module, held_out, verbose=False)
    assert silent_trainer("ditto").validate(FastClassifier(norm=False), held_out, path, verbose=False) == expected
    resumed = fit("ditto", OwnData(), resume=path, max_epochs=2)[1]
    assert torch.equal(resumed, fit(DittoStrategy(num_clients=4), OwnData(), max_epochs=2)[1])


@pytest.mark.filterwarnings("ignore:There are no trained client models")
@pytest.mark.parametrize("name", ["dfedsam", "ditto"])
def test_a_module_is_evaluated_on_loaders_without_a_fit(name):
    class Held(pl.LightningDataModule):
        def val_dataloader(self):
            return ClientLoaders([samples(4 + k, k) for k in range(3)], batch_size=8)

    module = FastClassifier(norm=False)
    expected = silent_trainer(f"{name}:3").validate(module, Held(), verbose=False)
    for data in (Held(), Held().val_dataloader()):
        assert silent_trainer(name).validate(module, data, verbose=False) == expected


def test_a_name_with_a_number_survives_json_and_keeps_its_preset():
    arguments = json.loads(json.dumps({"strategy": "fedprox:5"}))
    trainer, weights = fit(data=DataLoader(samples(40), 8), **arguments)
    assert trainer.strategy.num_clients == 5 and "fedprox:5" not in StrategyRegistry
    assert torch.equal(weights, fit(FedAvgStrategy(num_clients=5, mu=0.1), DataLoader(samples(40), 8))[1])


@pytest.mark.parametrize(
    ("name", "problem"), [("fedavg:0", "num_clients=0"), ("fedavg:x", "invalid"), ("ddp:2", "invalid")]
)
def test_a_wrong_number_is_an_error(name, problem):
    with pytest.raises(ValueError, match=problem):
        silent_trainer(name)


def on_two_ranks():
    return fit(FedAvgStrategy(cohort_size=3), OwnData(), devices=2)[1]


@pytest.mark.integration
def test_two_ranks_count_the_clients_of_a_data_module():
    torch.testing.assert_close(run_ranks(2, on_two_ranks)[0], fit(FedAvgStrategy(cohort_size=3), OwnData())[1])
