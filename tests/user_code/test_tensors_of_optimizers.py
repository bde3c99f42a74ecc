"""Optimizers that hold other tensors than the module's parameters: unregistered weights, or slow copies."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


class Product(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.factor = torch.nn.Parameter(torch.ones(1)), torch.ones(1, requires_grad=True)

    def training_step(self, x, batch_idx):
        return (self.weight * self.factor * x).sum()

    def validation_step(self, x, batch_idx):
        self.log("weight", self.weight.sum())

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight, self.factor], 0.1)


def fit(module, strategy):
    silent_trainer(strategy, max_epochs=2).fit(module, *(DataLoader(torch.linspace(0, 1, 6)) for _ in range(2)))
    return module


def with_buffer():
    module = Product()
    module.register_buffer("factor", vars(module).pop("factor"))
    return module


def test_one_client_clears_the_gradient_of_an_optimized_buffer():
    found, expected = (fit(with_buffer(), strategy) for strategy in (FedAvgStrategy(num_clients=1), "auto"))
    torch.testing.assert_close(found.state_dict(), expected.state_dict())


def test_one_client_trains_an_unregistered_tensor_with_a_warning():
    with pytest.warns(UserWarning, match="not a registered parameter"):
        module = fit(Product(), FedAvgStrategy(num_clients=1))
    torch.testing.assert_close(module.factor, fit(Product(), "auto").factor)


class Lookahead(torch.optim.SGD):
    def __init__(self, weight):
        super().__init__([weight], 0.1)
        self.state[weight]["slow"] = weight.detach().clone()

    def step(self, closure):
        super().step(closure)
        for weight in self.param_groups[0]["params"]:
            weight.data.copy_(self.state[weight]["slow"].lerp_(weight.data, 0.5))


class ValidatesSlowWeights(Product):
    def configure_optimizers(self):
        return Lookahead(self.weight)

    def on_validation_start(self):
        state = self.trainer.optimizers[0].state[self.weight]
        state["fast"] = self.weight.data.clone()
        self.weight.data.copy_(state["slow"])

    def on_validation_end(self):
        self.weight.data.copy_(self.trainer.optimizers[0].state[self.weight].pop("fast"))


def test_after_a_reset_the_slow_weights_are_the_global_model():
    module = fit(ValidatesSlowWeights(), FedAvgStrategy(num_clients=2))
    assert module.trainer.callback_metrics["weight"].item() == pytest.approx(module.weight.item())


def test_validating_one_clients_slow_weights_gets_a_warning():
    with pytest.warns(UserWarning, match="loaded weights from the optimizer's state"):
        fit(ValidatesSlowWeights(), FedAvgStrategy(num_clients=2, optimizer_state="keep"))


@pytest.mark.parametrize("state_of", [vars, lambda callback: {"state_dict": 1}])
def test_watching_a_callbacks_hooks_leaves_its_state_unchanged(state_of):
    class Watched(Callback):
        def on_validation_start(self, trainer, module):
            pass

        def state_dict(self):
            return {key: value for key, value in state_of(self).items() if not key.startswith("log")}

    watched, states = Watched(), []
    reader = LambdaCallback(on_train_epoch_end=lambda *_: states.append(watched.state_dict()))
    trainer = silent_trainer(
        FedAvgStrategy(num_clients=2, optimizer_state="keep"), max_epochs=1, callbacks=[watched, reader]
    )
    trainer.fit(ValidatesSlowWeights(), DataLoader(torch.ones(4)))
    assert states == [Watched().state_dict()]
