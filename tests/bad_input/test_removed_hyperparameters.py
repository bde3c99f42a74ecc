"""A data module refers to its Trainer, so Lightning cannot keep it among a federated module's hyperparameters."""

import pytest
from federations import Classifier, samples, silent_trainer

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientDataModule


class ReadingItsData(Classifier):
    def __init__(self, data):
        super().__init__()

    def on_fit_start(self):
        self.size = self.hparams.data.batch_size


def test_the_error_names_the_cause_and_the_fix():
    data = ClientDataModule(samples(8), num_clients=2)
    with pytest.raises(AttributeError, match=r"cannot be pickled.*self\.trainer\.datamodule"):
        silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(ReadingItsData(data), data)
