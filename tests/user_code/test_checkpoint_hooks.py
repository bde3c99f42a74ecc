"""``on_save_checkpoint`` finds the model that the checkpoint holds, also within a round."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy

pytestmark = pytest.mark.filterwarnings("ignore:.*within a round")


class Exports(Net):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["of module"] = self.net[0].weight.detach().clone()


class Exporter(Callback):
    def on_save_checkpoint(self, trainer, module, checkpoint):
        checkpoint["of callback"] = module.net[0].weight.detach().clone()


class Refreshes(Net):
    def __init__(self):
        super().__init__()
        self.register_buffer("saves", torch.zeros(()))

    def on_save_checkpoint(self, checkpoint):
        self.saves = self.saves + 1


def fit(kind, strategy, folder=None, resume=None):
    """One round of four steps, with a checkpoint after each."""
    seed_everything(0, verbose=False)
    saves = [ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)] if folder else []
    trainer = silent_trainer(strategy, max_epochs=1, callbacks=[Exporter(), *saves], enable_checkpointing=bool(folder))
    data = TensorDataset(torch.randn(8 * strategy.num_clients, FEATURES), torch.randn(8 * strategy.num_clients, 1))
    trainer.fit(module := kind(), DataLoader(data, 2), ckpt_path=resume)
    return module


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_hooks_export_the_saved_weights_and_leave_training_alone(strategy, tmp_path):
    module = fit(Exports, strategy(num_clients=3), tmp_path)
    saved = torch.load(tmp_path / "step=2.ckpt")
    for name in ("of module", "of callback"):
        assert torch.equal(saved[name], saved["state_dict"]["net.0.weight"])
    for resume in (None, tmp_path / "step=2.ckpt"):
        assert torch.equal(fit(Exports, strategy(num_clients=3), resume=resume).net[0].weight, module.net[0].weight)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_what_a_hook_writes_reaches_all_clients(strategy, tmp_path):
    module = fit(Refreshes, strategy(num_clients=3), tmp_path)
    assert module.saves.item() == pytest.approx(4)
    assert torch.equal(fit(Net, strategy(num_clients=3)).net[0].weight, module.net[0].weight)


def test_the_hooks_of_a_single_client_find_its_latest_weights(tmp_path):
    fit(Exports, FedAvgStrategy(num_clients=1), tmp_path)
    first, second = (torch.load(tmp_path / f"step={step}.ckpt")["of module"] for step in (1, 2))
    assert not torch.equal(first, second)
