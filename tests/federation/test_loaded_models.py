"""What is loaded, exported or evaluated from a checkpoint is what was saved."""

import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging
from marks import ignore_checkpoint_notices
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torchmetrics import SumMetric

from lightning_fed import FedAvgStrategy, client_models, export_client
from lightning_fed.merging.average import weighted_sum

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


class Renaming(Classifier):
    def __init__(self, old, new=""):
        super().__init__()
        self.names = old, new
        if old == "_orig_mod.":  # as torch.compile names it
            self.net, inner = nn.Sequential(), self.net
            self.net.add_module("_orig_mod", inner)
        elif not old:
            self.net[0] = checkpoint_wrapper(self.net[0])

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {key.replace(*self.names): each for key, each in checkpoint["state_dict"].items()}


@pytest.mark.parametrize("removed", ["net.", "_orig_mod.", ""])
def test_renamed_keys_hold_the_weights_of_the_client(removed, tmp_path):
    torch.manual_seed(0)
    expected = client_models(saved(Classifier(), tmp_path / "plain"))[1]
    torch.manual_seed(0)
    path = saved(module := Renaming(removed), tmp_path)
    export_client(path, 1, tmp_path / "client.ckpt")
    exported = torch.load(tmp_path / "client.ckpt")["state_dict"]
    torch.testing.assert_close(exported, {key.replace(removed, ""): each for key, each in expected.items()})
    module.load_state_dict(client_models(path)[1], strict=not removed)
    torch.testing.assert_close([*module.state_dict().values()], [*expected.values()])


def test_keys_that_cannot_be_matched_get_a_warning(tmp_path):
    path = saved(Renaming("net.", "other."), tmp_path)
    with pytest.warns(UserWarning, match="these hold the global model"):
        client_models(path)


class Scored(Classifier):
    def validation_step(self, batch, batch_idx):
        self.log("sum", self.net[0].weight.sum())


class Editing(Scored):
    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["net.0.weight"].zero_()


@pytest.mark.parametrize("kind", [Scored, Editing])
def test_the_loaded_global_model_is_evaluated_beside_the_clients(kind, tmp_path):
    path = saved(kind(), tmp_path, WeightAveraging())
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, evaluate="both"))
    (scores,) = trainer.validate(module := kind(), loaders(clients(2))[1], path, verbose=False)
    expected = torch.load(path)["state_dict"]["net.0.weight"] * (kind is Scored)
    assert scores["sum"] == pytest.approx(float(expected.sum()))
    assert torch.equal(module.net[0].weight, expected)
    largest = max(float(model["net.0.weight"].sum()) for model in client_models(path).values())
    assert scores["sum/clients_max"] == pytest.approx(largest)


class Counting(Scored):
    def __init__(self):
        super().__init__()
        self.validations = SumMetric()
        self.validations.persistent(True)

    def on_validation_epoch_end(self):
        self.validations.update(float(not self.trainer.sanity_checking))


@pytest.mark.parametrize("at_epoch_end", [False, True])
def test_a_persistent_metric_keeps_the_validation_that_saved_it(at_epoch_end, tmp_path):
    keep = ModelCheckpoint(tmp_path, save_on_train_epoch_end=at_epoch_end)
    for epochs in (2, 3):
        strategy = FedAvgStrategy(num_clients=2)
        trainer = silent_trainer(strategy, callbacks=[keep], enable_checkpointing=True, max_epochs=epochs)
        trainer.fit(module := Counting(), *loaders(clients(2)), ckpt_path=keep.best_model_path or None)
    assert module.validations.compute() == 3


def test_an_average_keeps_the_versions_of_layers(tmp_path):
    module = Versioned()
    module.load_state_dict(weighted_sum(client_models(saved(Versioned(), tmp_path))))
    assert module.layer.loaded_version == 3


class WithExtraState(Classifier):
    def training_step(self, batch, batch_idx):
        self.shift = batch[0].mean()
        return super().training_step(batch, batch_idx)

    def get_extra_state(self):
        return getattr(self, "shift", None)


def test_extra_state_that_may_differ_between_clients_gets_a_warning(tmp_path):
    models = client_models(saved(WithExtraState(), tmp_path))
    with pytest.warns(UserWarning, match="'_extra_state' is that of the global model.*'shift'"):
        models[1]


def test_evaluating_a_weight_average_leaves_the_clients_their_models(tmp_path):
    path, module = saved(Scored(), tmp_path, WeightAveraging()), Scored()
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, evaluate="both"))
    first = trainer.validate(module, loaders(clients(2))[1], ckpt_path=path, verbose=False)
    assert trainer.validate(module, loaders(clients(2))[1], verbose=False) == first
    assert first[0]["sum/clients_min"] < first[0]["sum/clients_max"]
