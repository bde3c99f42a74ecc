"""Parameters and buffers of several dtypes train, and each keeps its dtype."""

from functools import partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.federation.clients.exported import is_exported_unchanged


class Mixed(LightningModule):
    def __init__(self, body=torch.float32, head=torch.bfloat16):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head = nn.Linear(4, 4).to(body), nn.Linear(4, 2).to(head)
        self.register_buffer("inputs", torch.zeros(4, dtype=body))
        self.register_buffer("outputs", torch.zeros(2, dtype=head))

    def training_step(self, batch, batch_idx):
        x = batch[0].to(self.body.weight.dtype)
        y = self.head(self.body(x).tanh().to(self.head.weight.dtype))
        self.inputs.add_(x.mean(0))
        self.outputs.add_(y.detach().mean(0))
        return (y - x[:, :2]).square().mean()

    def validation_step(self, batch, batch_idx):
        self.log("bias", self.head.bias.sum().float())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(module, strategy, resume=None, **settings):
    data = DataLoader(TensorDataset(torch.randn(32, 4, generator=torch.Generator().manual_seed(1))), 4)
    silent_trainer(strategy, max_epochs=2, **settings).fit(module, data, data, ckpt_path=resume)
    return module.state_dict()


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (fed.FedAvgStrategy, {"rows_device": "cpu"}),
        (fed.ScaffoldStrategy, {"own_parameters": "body.*"}),
        (fed.DFedSAMStrategy, {"rho": 0.5}),
        (fed.DFedSAMStrategy, {"rho": 0.5, "clients_per_step": 2}),
        (fed.FedAMDStrategy, {}),
        (fed.EControlStrategy, {}),
        (fed.DSGTStrategy, {}),
        (fed.MoDeSTStrategy, {"sample_size": 2}),
    ],
)
def test_the_result_equals_that_of_one_dtype_up_to_rounding(kind, options):
    mixed, uniform = (
        fit(Mixed(torch.float64, head), kind(num_clients=4, seed=0, **options))
        for head in (torch.float32, torch.float64)
    )
    assert mixed["head.weight"].dtype == mixed["outputs"].dtype == torch.float32
    torch.testing.assert_close(mixed, uniform, rtol=0, atol=1e-5, check_dtype=False)


def test_one_client_equals_plain_lightning():
    torch.testing.assert_close(fit(Mixed(), fed.FedAvgStrategy(num_clients=1)), fit(Mixed(), "auto"), rtol=0, atol=0)


@pytest.mark.parametrize("kind", [fed.FedAvgStrategy, fed.DFedSAMStrategy])
@pytest.mark.filterwarnings("ignore:Be aware that when using")
@pytest.mark.filterwarnings("ignore:a checkpoint within a round")
def test_resuming_is_exact(kind, tmp_path):
    make = partial(kind, num_clients=4, seed=0)
    saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    whole = fit(Mixed(), make(), callbacks=[saves], enable_checkpointing=True)
    for step in (2, 3):
        torch.testing.assert_close(fit(Mixed(), make(), tmp_path / f"step={step}.ckpt"), whole, rtol=0, atol=0)


def test_a_write_between_rounds_reaches_the_clients():
    writes = LambdaCallback(on_train_epoch_start=lambda _, module: module.head.bias.data.fill_(100))
    strategy = fed.GossipStrategy(num_clients=4)
    assert fit(module := Mixed(), strategy, callbacks=[writes])["head.bias"].min() > 10
    assert is_exported_unchanged(strategy.bank, module)
