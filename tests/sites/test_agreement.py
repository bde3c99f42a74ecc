"""Ranks that differ raise before the first step, all of them, and the error names the rank and the setting."""

import os
import re
import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch import seed_everything
from site_runs import Net, distance, error_of, run_sites, samples_of, trainer_of, training_loader, weights_of
from site_runs import validation_loader as validation
from torch.utils.data import DataLoader, Subset, TensorDataset

import lightning_fed
from lightning_fed import EControlStrategy, FedAvgStrategy, GossipStrategy

pytestmark = pytest.mark.integration


def with_classes(dataset, classes):
    dataset.classes = classes
    return Subset(dataset, range(len(dataset)))


def fit(site, difference, **options):
    """Site 1 differs from the others in one thing."""
    kind, model, settings, mine = FedAvgStrategy, {}, {}, site if options.get("data") == "own" else 0
    dataset, batch_size, validation_data = with_classes(samples_of(mine), ["cat", "dog"]), 4, validation(mine)
    kind = EControlStrategy if difference == "learning rate" else kind
    lightning_fed.__version__ = "0.0.1" if (site, difference) == (1, "version") else "0.2.0"
    match difference if site == 1 else None:
        case "strategy":
            kind = GossipStrategy
        case "server optimizer":
            options["server_optimizer"] = partial(torch.optim.SGD, lr=0.3)
        case "seed":
            options["seed"] = 1
        case "epochs":
            settings["epochs"] = 3
        case "model":
            model["width"] = 7
        case "learning rate":
            model["lr"] = 0.2
        case "classes":
            dataset = with_classes(samples_of(mine), ["dog", "fox"])
        case "size":
            dataset = with_classes(samples_of(1), ["cat", "dog"])
        case "content":
            dataset = with_classes(TensorDataset(*(each[:12] for each in samples_of(1).tensors)), ["cat", "dog"])
        case "batch size":
            batch_size = 2
        case "no data":
            dataset = with_classes(TensorDataset(torch.zeros(0, 4), torch.zeros(0)), ["cat", "dog"])
        case "no validation":
            validation_data = None
        case "two validation loaders":
            validation_data = [validation_data] * 2
    trainer = trainer_of(kind(timeout=20.0, **options), num_sanity_val_steps=1, **settings)
    module = Net(**model)
    if difference == "schedule":
        optimizer = module.configure_optimizers()
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5 if site == 1 else 9)
        module.configure_optimizers = lambda: ([optimizer], [scheduler])
    error = error_of(trainer.fit, module, DataLoader(dataset, batch_size=batch_size), validation_data)
    return error, trainer.global_step


def try_each(site, differences, options):
    return [fit(site, difference, **options) for difference in differences]


EVERYWHERE = {
    "version": r"lightning_fed version='0\.0\.1'",
    "strategy": "strategy='GossipStrategy'",
    "server optimizer": "server_optimizer='SGD'",
    "seed": "seed=1",
    "epochs": "max_epochs=3",
    "model": r"tensor body\.0\.weight='\[7, 4\]",
    "classes": r"classes=\['0: dog', '1: fox'\]",
}
SHARED = {
    "no validation": "validation=False",
    "size": "training samples=20.*data='own'",
    "content": "checksum.*data='own'",
    "batch size": "batch_size=2",
}
COLLECTIVE = {"learning rate": r"optimizer lr=\[0\.2\]"}
SITES = {
    "two validation loaders": "evaluation loaders=2",
    "schedule": r"'T_max': 5.*estimated_stepping_batches",
}
OWN = {"no data": "no training data|cannot open its training data|failed with ValueError"}  # its own error, or theirs


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, EVERYWHERE | SHARED | COLLECTIVE),
        ({"data": "own"}, EVERYWHERE | OWN | COLLECTIVE | SITES),
        ({"on_peer_loss": "drop"}, EVERYWHERE | SHARED),
        ({"on_peer_loss": "drop", "data": "own"}, EVERYWHERE | OWN),
    ],
    ids=["shared", "own", "shared, fault-tolerant", "own, fault-tolerant"],
)
def test_a_difference_raises_on_all_ranks(options, expected, tmp_path):
    for results in run_sites((1, 1, 1), tmp_path, try_each, [*expected, "none"], options):
        assert results[-1][0] == ""
        for (error, steps), pattern in zip(results, expected.values()):
            if "on_peer_loss" in options:  # the odd rank may have been the first, with which the others compare
                pattern = pattern.partition("=")[0]
            assert error.startswith("ValueError") and re.search(pattern, error) and steps == 0, (pattern, error)
            assert re.search("(rank|[sS]ite|client) 1", error), error


def seeded_by_rank(site):
    module, trainer = Net(), trainer_of(FedAvgStrategy(cohort_size=2))
    seed_everything(site, verbose=False)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        trainer.fit(module, training_loader(2))
    return weights_of(module), [str(warning.message) for warning in heard]


def test_ranks_with_their_own_global_seeds_use_that_of_rank_zero(tmp_path):
    ranks, module = run_sites((1, 1, 1), tmp_path, seeded_by_rank), Net()
    trainer_of(FedAvgStrategy(num_clients=3, cohort_size=2)).fit(module, training_loader(2))
    assert all(distance(weights, weights_of(module)) < 1e-6 for weights, _ in ranks)
    assert any("different seeds ([0, 1, 2])" in warning for warning in ranks[0][1])


def start(site, options, secret_of_site_1=None):
    os.environ["LIGHTNING_FED_SECRET"] = secret_of_site_1 if site == 1 and secret_of_site_1 else "a" * 32
    module, trainer = Net(), trainer_of(FedAvgStrategy(data="own", **options))
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        return error_of(trainer.fit, module, training_loader(site)), [str(warning.message) for warning in heard]


@pytest.mark.parametrize("options", [{}, {"on_peer_loss": "drop", "min_sites": 3}], ids=["raise", "drop"])
def test_a_site_that_does_not_start_is_named(options, tmp_path):
    for error, _ in run_sites((1, 1, 1), tmp_path, start, {"start_timeout": 4.0, **options}, absent=[1]):
        assert re.match("(Connection|Value)Error: .*site 1 .*start.* within start_timeout=4 s", error), error


def test_a_fault_tolerant_site_does_not_train_alone(tmp_path):
    ((error, _),) = run_sites((1, 1), tmp_path, start, {"start_timeout": 0.5, "on_peer_loss": "drop"}, absent=[1])
    assert "site 1 has not started" in error and "1 of the 2 that are needed" in error


def test_a_site_with_another_secret_is_named(tmp_path):
    for error, _ in run_sites((1, 1, 1), tmp_path, start, {}, "b" * 32):
        assert re.match("ValueError: .*site 1 .*use a different secret", error), error


def fail_in_setup(site):
    class Failing(Net):
        def setup(self, stage):
            if site == 1:
                raise FileNotFoundError("/patients/list.csv")

    error = error_of(trainer_of(FedAvgStrategy(data="own")).fit, Failing(), training_loader(site))
    if site == 1:
        torch.distributed.destroy_process_group()
    return error


def test_a_site_that_fails_alone_is_named_without_its_message(tmp_path):
    error, _ = run_sites((1, 1), tmp_path, fail_in_setup)
    assert "site 1 (rank 1) has failed with FileNotFoundError" in error and "patients" not in error
