"""Slips of which one knows what was meant: the message says it."""

from __future__ import annotations

from typing import Any

import pytest
from bad_input.bad_values import refusal
from federations import Classifier, samples, silent_trainer
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.partition import Dirichlet
from lightning_fed.topology import RandomRegular


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_a_misspelt_setting(strategy: Any) -> None:
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'n_clients': did you mean num_clients\?"):
        strategy(n_clients=8)


def test_a_setting_that_resembles_none() -> None:
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'xyz': the options are .*, mu, .*num_clients"):
        FedAvgStrategy(xyz=1)


def test_a_class_or_its_name_instead_of_an_object() -> None:
    unmade: Any = RandomRegular
    assert "pass an object, RandomRegular(...)." in refusal(lambda: GossipStrategy(topology=unmade))
    for partitioner in ("dirichlet", "Dirichlet", Dirichlet):
        assert "pass an object, Dirichlet(...)." in refusal(lambda p=partitioner: DigitsDataModule(partitioner=p))


def test_batchnorm_and_a_minibatch_of_one_sample() -> None:
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1)
    with pytest.raises(ValueError, match=r"BatchNorm cannot train on one sample.*larger batch size"):
        trainer.fit(Classifier(), DataLoader(samples(18), 1))
    assert trainer.global_step == 0
