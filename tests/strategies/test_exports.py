"""An exported model that is not the trained one comes with a warning."""

import warnings

import numpy as np
import pytest
from federations import FastClassifier, clients, samples, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

import lightning_fed as fed
from lightning_fed.data import FederatedDataset


def fit(strategy, folder, module=None):
    saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    trainer = silent_trainer(strategy, max_epochs=2, callbacks=[saver], enable_checkpointing=True, limit_val_batches=0)
    dataset = FederatedDataset(samples(20), clients(3, 4, 0).client_indices, np.arange(14, 20).reshape(3, 2))
    trainer.fit(module or FastClassifier(norm=False), DataLoader(dataset, 4))


def export_warnings(folder, epoch, client):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fed.export_client(folder / f"epoch={epoch}.ckpt", client, folder / "client.ckpt")
    return [str(each.message) for each in caught]


def test_a_checkpoint_from_before_the_fine_tuning(tmp_path):
    fit(fed.FineTunedFedAvgStrategy(num_clients=3, personalize_every="end"), tmp_path)
    (message,) = export_warnings(tmp_path, 0, 1)
    assert "before the client had fine-tuned" in message and not export_warnings(tmp_path, 1, 1)


def test_only_new_clients_lack_their_adaptation(tmp_path):
    fit(fed.DittoStrategy(num_clients=3, new_clients=1, personalize_every="end"), tmp_path)
    assert [len(export_warnings(tmp_path, 0, client)) for client in range(3)] == [0, 0, 1]


@pytest.mark.parametrize(("predict_with", "expected"), [("mixture", [True]), ("cluster", [])])
def test_a_component_of_a_mixture(predict_with, expected, tmp_path):
    fit(fed.FedEMStrategy(num_clients=3, num_clusters=2, predict_with=predict_with), tmp_path)
    assert ["heaviest component" in message for message in export_warnings(tmp_path, 1, 0)] == expected


def test_a_module_that_would_drop_the_pool_of_fedins(tmp_path):
    module = FastClassifier(norm=False)
    module.strict_loading = False
    with pytest.warns(UserWarning, match="load_fedins"):
        fit(fed.FedInsStrategy(num_clients=3), tmp_path, module)
