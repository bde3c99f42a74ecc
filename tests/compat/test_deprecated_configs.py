"""Configs with deprecated keywords, in ``lightning-fed`` and in a user's own parser."""

import json

import pytest
import yaml
from jsonargparse import ArgumentParser

import lightning_fed as fed
from lightning_fed.cli import FederatedCLI

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated", "ignore:LightningCLI's args")

TOP_K = {"class_path": "lightning_fed.compression.TopK", "init_args": {"ratio": 0.2}}
SGD = {"class_path": "torch.optim.SGD", "init_args": {"lr": 0.5}}


@pytest.mark.parametrize(
    ("name", "arguments", "expected"),
    [
        ("strategies.gossip.GossipStrategy", {"method": "choco", "compressor": TOP_K}, fed.ChocoStrategy),
        ("DFedSAMStrategy", {"method": "average", "gamma": 0.3, "proximal": None}, fed.DFedSAMStrategy),
        ("BEERStrategy", {}, fed.BEERStrategy),
        ("EControlStrategy", {}, fed.EControlStrategy),
        ("EControlStrategy", {"local_steps": 3, "server_optimizer": SGD}, fed.FedEControlStrategy),
        ("EControlStrategy", {"local_steps": None, "local_epochs": 1}, fed.FedEControlStrategy),
    ],
)
def test_any_parser_reads_old_keywords(name, arguments, expected):
    parser = ArgumentParser(exit_on_error=False)
    parser.add_argument("--strategy", type=fed.FederatedStrategy)
    config = parser.parse_object({"strategy": {"class_path": f"lightning_fed.{name}", "init_args": arguments}})
    assert type(parser.instantiate_classes(config).strategy) is expected


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "arguments", "expected", "unused"),
    [
        ("EControlStrategy", {"local_steps": None}, fed.FedEControlStrategy, "server_optimizer"),
        ("EControlStrategy", {}, fed.EControlStrategy, "local_steps"),
        ("DFedSAMStrategy", {}, fed.DFedSAMStrategy, "method"),
    ],
)
def test_a_saved_config_has_only_the_old_keywords_that_were_set(name, arguments, expected, unused):
    strategy = json.dumps({"class_path": name, "init_args": arguments})
    flags = ["--model=ImageClassifier", "--data=DigitsDataModule", "--trainer.accelerator=cpu"]
    cli = FederatedCLI([*flags, f"--trainer.strategy={strategy}"], run=False)
    saved = yaml.safe_load(cli.parser.dump(cli.config, skip_none=False))["trainer"]["strategy"]["init_args"]
    assert type(cli.trainer.strategy) is expected
    assert arguments.items() <= saved.items() and unused not in saved
