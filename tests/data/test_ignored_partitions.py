"""A data module warns if a partition does not reach training."""

import pytest
from federations import samples

from lightning_fed.data import ClientDataModule, FederatedDataset


def test_the_default_partitioner_replaces_that_of_the_dataset():
    with pytest.warns(UserWarning, match="has a partition, but is split IID"):
        ClientDataModule(FederatedDataset(samples(4), [[0], [1, 2, 3]]), num_clients=2)
