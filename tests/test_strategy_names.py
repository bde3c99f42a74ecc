"""Short names of strategies in Python, on the command line and in comparisons."""

import sys
from functools import partial

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import StrategyRegistry

from lightning_fed import FedAdam, FedAvgStrategy
from lightning_fed.cli import FederatedCLI
from lightning_fed.comparison.configs import read_config
from lightning_fed.comparison.variants import read_variant
from lightning_fed.configuration.strategy_names import strategy_config
from lightning_fed.strategies import SHORT_NAMES

pytestmark = pytest.mark.integration


@pytest.fixture
def strategy(in_tmp_path, monkeypatch):
    """The folder is empty, so the example config is used."""
    monkeypatch.setattr(sys, "argv", ["lightning-fed"])
    base = ["--config", "fedavg.yaml", "--trainer.logger=false", "--trainer.devices=1"]
    return lambda *arguments: FederatedCLI([*base, *arguments], run=False).trainer.strategy


def test_fedprox_in_python():
    assert Trainer(strategy="fedprox", accelerator="cpu", logger=False).strategy.mu == 0.1


def test_every_name_has_a_config():
    for name in SHORT_NAMES:
        assert strategy_config(name)["init_args"].keys() == StrategyRegistry[name]["init_params"].keys()


def test_a_name_starts_from_defaults_and_takes_options(strategy):
    made = strategy("--trainer.strategy", "FedProx", "--trainer.strategy.local_steps=3")
    assert (made.mu, made.local_steps, made.num_clients, made._settings["cohort_size"]) == (0.1, 3, 20, None)


def test_a_class_path_keeps_options(strategy):
    made = strategy("--trainer.strategy.class_path=FedAdamStrategy", "--trainer.strategy.server_optimizer.lr=0.3")
    optimizer = made._arguments["server_optimizer"]([torch.zeros(1)])
    assert (type(optimizer), optimizer.defaults["lr"], made._settings["cohort_size"]) == (FedAdam, 0.3, 5)


def test_a_name_without_options_records_the_same_settings_as_in_python(strategy):
    made = strategy("--trainer.strategy=fedavg", "--data.num_clients=1")
    assert made._settings == StrategyRegistry.get("fedavg")._settings


def test_a_name_takes_the_number_of_clients_from_the_data(strategy):
    assert strategy("--trainer.strategy=scaffold").num_clients == 20


def test_a_name_may_state_the_number_of_clients(strategy):
    made = strategy("--trainer.strategy=fedprox:7", "--data.num_clients=7")
    assert (made.num_clients, made.mu) == (7, 0.1)


def test_a_name_with_options_keeps_its_objects(strategy):
    made = strategy("--trainer.strategy=fedbuff", "--trainer.strategy.buffer_size=2")
    assert repr(made.clock) == repr(StrategyRegistry.get("fedbuff").clock)


@pytest.mark.parametrize(("more", "mu"), [({}, 0.1), ({"trainer.strategy.init_args.mu": 1e-5}, 1e-5)])
def test_a_variant_keeps_the_options_of_its_base(more, mu):
    made = read_variant("A", ["fedavg.yaml"], {**more, "trainer.strategy": "fedprox"}, {}).strategy
    assert (made.mu, made._settings["cohort_size"]) == (mu, 5)


def test_a_variant_keeps_the_clients_and_cohort_of_its_base():
    made = read_variant("A", ["fedavg.yaml"], {"trainer.strategy": "scaffold"}, {}).strategy
    assert (made.num_clients, made._settings["cohort_size"]) == (20, 5)


def test_a_released_name_is_stored_as_before_if_the_base_has_no_strategy():
    base = '{"model": "ImageClassifier", "data": "DigitsDataModule"}'
    assert read_config([base], {"trainer.strategy": "scaffold"}, "A")["trainer"]["strategy"] == "scaffold"


def test_a_program_may_register_its_own_fedprox(request):
    # Not monkeypatch.setitem: it saves the result of `get`, which is a strategy and not its entry.
    request.addfinalizer(partial(StrategyRegistry.__setitem__, "fedprox", StrategyRegistry["fedprox"]))
    StrategyRegistry.register("fedprox", FedAvgStrategy, mu=0.7)
    assert StrategyRegistry.get("fedprox").mu == 0.7
    with pytest.raises(ValueError, match="already present"):
        StrategyRegistry.register("fedprox", FedAvgStrategy)
