"""A data module warns if a partition does not reach training."""

import pytest
from federations import Classifier, samples, silent_trainer

from lightning_fed.data import ClientDataModule, FederatedDataset


def test_the_default_partitioner_replaces_that_of_the_dataset():
    with pytest.warns(UserWarning, match="has a partition, but is split IID"):
        ClientDataModule(FederatedDataset(samples(4), [[0], [1, 2, 3]]), num_clients=2)


def test_a_plain_trainer_trains_on_held_out_samples():
    data = ClientDataModule(samples(8), num_clients=2, client_eval_split=0.25)
    with pytest.warns(UserWarning, match="held-out samples are trained on"):
        silent_trainer("auto", max_epochs=1).fit(Classifier(norm=False), data)
