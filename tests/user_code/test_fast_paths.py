"""Steps, hooks and optimizers that change what a fast path could take for constant."""

import math
from types import SimpleNamespace

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset, default_collate

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.second_pass import training_loss

X = torch.randn(8, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Regression(LightningModule):
    """Each of its clients has all the data."""

    def __init__(self, clients):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.data = torch.nn.Linear(3, 1).double(), TensorDataset(X.repeat(clients, 1))
        self.loader = DataLoader(FederatedDataset(self.data, torch.arange(8 * clients).view(clients, 8).tolist()), 4)

    def loss(self, x):
        return (self.net(x) - 1).square().mean()

    def training_step(self, batch, batch_idx):
        return self.loss(batch[0])

    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch[0]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def results(kind, strategy):
    module, trainer = kind(1 if strategy == "auto" else 2), silent_trainer(strategy, max_epochs=3, precision="64-true")
    trainer.fit(module, module.loader, DataLoader(TensorDataset(X), 4))
    return {name: value.double() for name, value in (module.state_dict() | trainer.callback_metrics).items()}


class ConsumesMinibatch(Regression):
    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch.pop().mul_(2)), batch_size=4)


class ReplacesTensors(Regression):
    def on_train_epoch_end(self):
        self.data.tensors = (self.data.tensors[0] / 2,)


class ReplacesCollation(Regression):
    def on_train_epoch_end(self):
        self.loader.collate_fn = lambda samples: [default_collate(samples)[0] / 2]


class LogsEmptyMinibatch(Regression):
    """As a mean over masked tokens does, if there are none."""

    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch[0]), batch_size=batch_idx)


class LogsAfterStep(Regression):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.log("loss", outputs["loss"], on_step=False, on_epoch=True)


class ReplacesEntry(Regression):
    def training_step(self, batch, batch_idx):
        batch[0] = 2 * batch[0]
        return self.loss(batch[0])

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.log("input", batch[0].mean(), on_step=False, on_epoch=True)


class GetsMomentum(Regression):
    def training_step(self, batch, batch_idx):
        self.trainer.optimizers[0].param_groups[0]["momentum"] = 0.4 * batch_idx
        return self.loss(batch[0])


class ClipsBias(Regression):
    def setup(self, stage):
        self.trainer.gradient_clip_val = 0.1

    def clip_gradients(self, optimizer, gradient_clip_val=None, gradient_clip_algorithm=None):
        torch.nn.utils.clip_grad_norm_(self.net.bias, gradient_clip_val)


class LateNorm(torch.optim.Optimizer):
    """Elementwise during a warm-up, as Shampoo is."""

    def step(self, closure=None):
        loss = closure and closure()
        for weight in self.param_groups[0]["params"]:
            count = self.state[weight]["count"] = self.state[weight].get("count", 0) + 1
            weight.data -= 0.05 * weight.grad / (weight.grad.norm() if count > 4 else 1)
        return loss


class NormalizesLate(Regression):
    def configure_optimizers(self):
        return LateNorm(self.parameters(), {"lr": 0.05})


class CountsResets(torch.optim.SGD):
    def zero_grad(self, set_to_none=True):
        super().zero_grad(set_to_none)
        self.param_groups[0]["lr"] *= 0.9


class DecaysInZeroGrad(Regression):
    def configure_optimizers(self):
        return CountsResets(self.parameters(), 0.05)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (ConsumesMinibatch, {"evaluate": "clients"}),
        (ConsumesMinibatch, {"evaluate": "both"}),
        (ReplacesTensors, {}),
        (ReplacesCollation, {}),
        (LogsEmptyMinibatch, {}),
        (GetsMomentum, {}),
        (DecaysInZeroGrad, {}),
        *((kind, {"clients_per_step": 2}) for kind in (LogsAfterStep, ReplacesEntry, ClipsBias, NormalizesLate)),
    ],
)
def test_identical_clients_equal_plain_lightning(kind, options):
    plain, ours = results(kind, "auto"), results(kind, FedAvgStrategy(optimizer_state="keep", **options))
    assert_close({name: ours[name] for name in plain}, plain, rtol=1e-6, atol=0)
    assert_close(ours.get("score/clients_max", ours["score"]), ours["score"])


class GrowsMinibatches(Regression):
    def on_train_epoch_end(self):
        self.loader.batch_sampler.batch_size = 8


def test_a_batch_size_that_changes_within_the_loader_gets_a_warning():
    with pytest.warns(match="batch size has changed to 8, but clients keep 4"):
        results(GrowsMinibatches, FedAvgStrategy())


def test_a_client_whose_values_have_no_weight_is_left_out_of_the_mean():
    loaders = ClientLoaders([DataLoader(TensorDataset(part), 4) for part in X.split(4)])
    module, trainer = LogsEmptyMinibatch(2), silent_trainer(FedAvgStrategy(num_clients=2, evaluate="personal"))
    (scores,) = trainer.validate(module, loaders, verbose=False)
    assert scores["score"] == pytest.approx(module.loss(X[4:]).item())


def test_a_value_without_any_weight_is_nan_as_in_lightning():
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, evaluate="clients"))
    (scores,) = trainer.validate(LogsEmptyMinibatch(2), DataLoader(TensorDataset(X), 8), verbose=False)
    assert math.isnan(scores["score"])


@pytest.mark.parametrize("has_gradients", [False, True])
def test_an_extra_pass_leaves_a_batch_object_unchanged(has_gradients):
    class ChangesObject(Regression):
        def training_step(self, batch, batch_idx):
            batch.x = 2 * batch.entries.pop("x")
            return self.loss(batch.x if has_gradients else batch.y.mul_(2))

    batch = SimpleNamespace(entries={"x": X}, y=X.clone())
    with torch.set_grad_enabled(has_gradients):
        assert training_loss(module := ChangesObject(1), batch) == module.loss(2 * X)
    assert_close(vars(batch), {"entries": {"x": X}, "y": X})


def test_an_extra_pass_can_differentiate_by_its_input():
    class Slope(Regression):
        def training_step(self, x, batch_idx):
            with torch.enable_grad():
                return torch.autograd.grad(self.net(x).sum(), x)[0][0, 0]

    with torch.no_grad():
        assert training_loss(module := Slope(1), X.clone().requires_grad_()) == module.net.weight[0, 0]
