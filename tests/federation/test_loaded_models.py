"""What is loaded, exported or evaluated from a checkpoint is what was saved."""

import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from torch import nn

from lightning_fed import FedAvgStrategy, client_models, export_client

pytestmark = ignore_checkpoint_notices


def saved(module, folder, *callbacks):
    keep, strategy = ModelCheckpoint(folder, "run"), FedAvgStrategy(num_clients=2, evaluate="both")
    trainer = silent_trainer(strategy, callbacks=[*callbacks, keep], enable_checkpointing=True, max_epochs=2)
    trainer.fit(module, *loaders(clients(2)))
    return folder / "run.ckpt"


class VersionedLayer(nn.Module):
    _version = 3

    def _load_from_state_dict(self, state, prefix, metadata, *args):
        self.loaded_version = metadata.get("version")


class Versioned(Classifier):
    def __init__(self):
        super().__init__()
        self.layer = VersionedLayer()


def test_layers_load_as_the_version_that_was_saved(tmp_path):
    path, module = saved(Versioned(), tmp_path), Versioned()
    export_client(path, 1, tmp_path / "client.ckpt")
    for state in (*(torch.load(each)["state_dict"] for each in tmp_path.glob("*.ckpt")), client_models(path)[1]):
        module.load_state_dict(state)
        assert module.layer.loaded_version == 3


def test_a_client_model_that_torch_has_saved_loads_as_weights_only(tmp_path):
    torch.save(model := client_models(saved(Classifier(), tmp_path))[1], tmp_path / "client.pt")
    loaded = torch.load(tmp_path / "client.pt", weights_only=True)
    torch.testing.assert_close(loaded, model)
    assert loaded.checkpoint["epoch"] == 1


def test_a_client_is_exported_under_the_name_of_its_run_with_another_suffix(tmp_path):
    path = saved(Classifier(), tmp_path)
    for client in (0, 1):
        export_client(path, client, tmp_path / "run.pt")
        torch.testing.assert_close(torch.load(tmp_path / "run.pt")["state_dict"], client_models(path)[client])
