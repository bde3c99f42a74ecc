"""What cuDNN, CUDA graphs and vectorized kernels do to tensors or need of them, reproduced on any device."""

import lightning.pytorch as pl
import torch
from federations import CLASSES, FEATURES
from torch import nn
from torch.nn.functional import cross_entropy

HOOKS = """on_fit_start on_train_start on_train_epoch_start on_train_batch_start on_train_batch_end on_train_epoch_end
    on_validation_start on_validation_epoch_end on_validation_end on_train_end""".split()  # noqa: SIM905
STEP_HOOKS = ["on_before_backward", "on_after_backward", "on_before_optimizer_step"]


def assert_aligned(module):
    assert [name for name, parameter in module.named_parameters() if parameter.data_ptr() % 16] == []


def alignment_check(hooks=HOOKS):
    return pl.callbacks.LambdaCallback(**dict.fromkeys(hooks, lambda trainer, module, *_: assert_aligned(module)))


class StaticOutput(torch.autograd.Function):
    """Returns each result in the same memory, as a CUDA graph does."""

    memory = {}

    @staticmethod
    def forward(ctx, value):
        return StaticOutput.memory.setdefault((value.device, value.dtype), value.clone()).data.copy_(value)

    @staticmethod
    def backward(ctx, gradient):
        return gradient


class OddNet(pl.LightningModule):
    """Its layers have odd sizes, so most of them are misaligned in a row."""

    def __init__(self, optimizer=torch.optim.SGD):
        super().__init__()
        self.net, self.make_optimizer = (
            nn.Sequential(nn.Linear(FEATURES, 15), nn.Tanh(), nn.Linear(15, CLASSES)),
            optimizer,
        )

    def forward(self, features):
        return self.net(features)

    def loss(self, batch):
        return cross_entropy(self(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.log("train/loss", loss, on_step=True, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val/loss", cross_entropy(self(batch[0]), batch[1]))

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters(), lr=0.05)


class DemandingNet(OddNet):
    """Computes the same, but needs aligned weights, moves some as cuDNN's RNNs do, and reuses its loss's memory."""

    def forward(self, features):
        assert_aligned(self)
        with torch.inference_mode(False), torch.no_grad():
            for bias in (self.net[0].bias, self.net[2].bias):
                if type(bias) is nn.Parameter:
                    bias.set_(bias.clone())
        return super().forward(features)

    def loss(self, batch):
        return StaticOutput.apply(super().loss(batch))
