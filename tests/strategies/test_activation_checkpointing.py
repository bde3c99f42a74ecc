"""Checkpointing changes no result of a strategy that reads the head, or replaces logits or weights during a step."""

import random
from functools import cache, partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule, seed_everything
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.callbacks import GradientCoherence, SharpnessMonitor
from lightning_fed.data import ClientLoaders

STRATEGIES = "fedproto", "fedsa", "fedgen", "fedftg", "fedetf", "fedloge", "fedem", "hyperfl", "pfedgate"


class Segments(LightningModule):
    def __init__(self, reentrant, penalty):
        super().__init__()
        self.reentrant, self.penalty = reentrant, penalty
        self.body = nn.Sequential(nn.Linear(4, 8), nn.Tanh())
        self.top = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 3), nn.LogSoftmax(1))

    def forward(self, x):
        for part in (self.body, self.top):
            for reentrant in self.reentrant:  # from the innermost checkpoint outwards
                part = partial(checkpoint, part, use_reentrant=reentrant)
            x = part(x)
        return x

    def training_step(self, batch, batch_idx):
        x = batch[0].clone().requires_grad_()
        loss = nn.functional.nll_loss(self(x), batch[1])
        return loss + torch.autograd.grad(loss, x, create_graph=True)[0].square().sum() if self.penalty else loss

    def predict_step(self, batch):
        return self(batch[0])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3)


class ScaledInPlace(Segments):
    def forward(self, x):
        output = super().forward(x)
        return (output if self.reentrant else output.clone()).mul_(0.5)


class OnlyTop(Segments):
    def forward(self, x):
        features = self.body(x.detach())
        return checkpoint(self.top, features, use_reentrant=True) if self.reentrant else self.top(features)


class RandomDepth(Segments):
    def __init__(self, *args):
        super().__init__(*args)
        self.body.register_forward_hook(lambda layer, args, x: x.sin() if random.random() < 0.5 else x)


@cache
def models(strategy, reentrant, penalty=False, kind=Segments):
    seed_everything(0)
    data = [TensorDataset(torch.randn(6, 4).double(), torch.arange(6) % 3) for _ in range(3)]
    trainer, module = silent_trainer(strategy, max_epochs=2, precision="64-true"), kind(reentrant, penalty)
    trainer.fit(module, ClientLoaders(data, batch_size=3))
    return module.state_dict(), trainer.predict(module, ClientLoaders(data, batch_size=3))


@pytest.mark.parametrize("reentrant", [(False,), (True,)])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_models_are_the_same(strategy, reentrant, recwarn):
    torch.testing.assert_close(models(strategy, reentrant), models(strategy, ()), rtol=0, atol=1e-10)
    assert not any("recomputes" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("strategy", ["fedetf", "pfedgate"])
def test_a_backward_pass_within_the_step_applies_the_change_once(strategy):
    torch.testing.assert_close(models(strategy, (False,), True), models(strategy, (), True), rtol=0, atol=1e-10)


@pytest.mark.parametrize("kind", [GradientCoherence, SharpnessMonitor])
def test_a_monitor_differentiates_a_reentrant_checkpoint(kind):
    def curves(reentrant):
        seed_everything(0)
        monitor, data = kind(), TensorDataset(torch.randn(6, 4), torch.arange(6) % 3)
        silent_trainer("auto", max_steps=1, callbacks=monitor).fit(Segments(reentrant, False), DataLoader(data, 6))
        assert monitor.curves
        return monitor.curves

    torch.testing.assert_close(curves([True]), curves([]), rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("reentrant", [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("strategy", ["fedloge", "pfedgate"])
def test_nested_checkpoints(strategy, reentrant):
    torch.testing.assert_close(models(strategy, reentrant), models(strategy, ()), rtol=0, atol=1e-10)


@pytest.mark.parametrize(
    ("strategy", "kind"),
    [("fedproto", ScaledInPlace), ("pfedgate", ScaledInPlace), ("fedftg", ScaledInPlace), ("pfedgate", RandomDepth)],
)
def test_code_that_only_a_reentrant_checkpoint_allows(strategy, kind):
    found, expected = (models(strategy, reentrant, kind=kind) for reentrant in [(True,), ()])
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("strategy", ["fedrep", "hyperfl"])
def test_a_reentrant_head_is_trained_while_the_body_is_frozen(strategy):
    found, expected = (models(strategy, reentrant, kind=OnlyTop) for reentrant in [(True,), ()])
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)
