"""SAM's second pass evaluates the same function as the first, so a vanishing radius gives the run without SAM."""

import threading

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, MODULES, Adapted, Adversaries, Net, TeacherByData
from torch.nn.functional import softplus
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric, MeanSquaredError
from torchmetrics.classification import BinaryAccuracy

from lightning_fed import DFedSAMStrategy, GossipStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.module_state.snapshot import Snapshot, Usage

TINY = 1e-30


class MetricLoss(Net):
    def __init__(self):
        super().__init__()
        self.loss = MeanSquaredError()

    def training_step(self, batch, batch_idx):
        return self.loss(self(batch[0]), batch[1])


class MislabeledMetricLoss(MetricLoss):
    class Loss(MeanSquaredError):
        is_differentiable = False

    def __init__(self):
        super().__init__()
        self.loss = self.Loss()


class WeightedByMetrics(Net):
    def __init__(self):
        super().__init__()
        self.baseline, self.accuracy = MeanMetric(), BinaryAccuracy()

    def training_step(self, batch, batch_idx):
        self.baseline.update(batch[1].abs())
        weight = self.baseline.compute() + self.accuracy(batch[0][:, :1] > 0, batch[1] > 0)
        return weight * super().training_step(batch, batch_idx)


class EditsBatch(Net):
    def training_step(self, batch, batch_idx):
        return (self(batch[0].mul_(0.5)) - batch.pop()).square().mean()


class Counts(Net):
    def __init__(self):
        super().__init__()
        self.steps, self.losses, self.generator = 0, [], np.random.default_rng(0)

    def training_step(self, batch, batch_idx):
        self.steps += 1
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9
        self.losses.append(self.generator.random())
        return sum(self.losses) / self.steps * super().training_step(batch, batch_idx)


class ShrinksWeights(Net):
    def training_step(self, batch, batch_idx):
        self.net[0].weight.data.mul_(0.9)
        return super().training_step(batch, batch_idx)


class ReplacesWeights(Net):
    def training_step(self, batch, batch_idx):
        self.net[0].weight.data = 0.9 * self.net[0].weight.data
        return super().training_step(batch, batch_idx)


class EditsGradients(TeacherByData):
    def on_after_backward(self):
        self.net[2].weight.grad = None
        self.net[0].weight.grad += torch.randn(8, FEATURES)
        self.follow()


class GradientCallback(Net):
    class Shifts(pl.Callback):
        calls = 0

        def on_after_backward(self, trainer, module):
            self.calls += 1
            module.net[0].bias.grad += self.calls

    def configure_callbacks(self):
        return self.Shifts()


class ReusesFakes(Adversaries):
    """Builds both graphs first, and reads ``global_step``, which each optimizer advances."""

    def training_step(self, batch, batch_idx):
        fake = self(torch.randn_like(batch[0])) + self.global_step
        losses = softplus(-self.critic(fake)), softplus(self.critic(self.critic(fake.detach())))
        for optimizer, loss in zip(self.optimizers(), losses):
            optimizer.zero_grad(set_to_none=False)
            self.manual_backward(loss.mean())
            optimizer.step()


class Toggles(Adversaries):
    def training_step(self, batch, batch_idx):
        for optimizer in [*self.optimizers(), *self.optimizers(use_pl_optimizer=False)]:
            with self.toggled_optimizer(optimizer):
                self.manual_backward(self.critic(self(batch[0].mul_(0.9))).square().mean())
                optimizer.step()
                optimizer.zero_grad()
            self.critic.weight.data.mul_(0.9)


class KeepsViewOfWeight(Net):
    def training_step(self, batch, batch_idx):
        self.inputs_of_layer = [self.net[0].weight.detach()]
        return super().training_step(batch, batch_idx)


ALL = [
    *MODULES, MetricLoss, MislabeledMetricLoss, WeightedByMetrics, EditsBatch, Counts, ShrinksWeights, ReplacesWeights,
    EditsGradients, GradientCallback, ReusesFakes, Toggles,
]  # fmt: skip


def trained(make, strategy="auto", **settings):
    torch.manual_seed(0)
    x, module = torch.randn(24, FEATURES), make()
    loader = DataLoader(TensorDataset(x, x.sum(dim=1, keepdim=True)), 4)
    silent_trainer(strategy, max_epochs=2, **settings).fit(module, loader)
    return dict([*module.named_parameters(), *module.named_buffers()])


def assert_equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-20)


@pytest.mark.parametrize("make", ALL)
def test_dfedsam_with_a_vanishing_radius_is_gossip(make):
    sam, gossip = DFedSAMStrategy("ring", rho=TINY, num_clients=2), GossipStrategy("ring", num_clients=2)
    assert_equal(trained(make, sam), trained(make, gossip))


@pytest.mark.parametrize("make", [make for make in ALL if not issubclass(make, Adversaries)])
def test_the_callback_with_a_vanishing_radius_is_plain_training(make):
    sam = trained(make, callbacks=[SharpnessAware(TINY)], accumulate_grad_batches=2)
    assert_equal(sam, trained(make, accumulate_grad_batches=2))


@pytest.mark.filterwarnings("ignore:.*trains clients one by one", "ignore:.*weight_norm.* is deprecated")
def test_a_recurrent_layer_keeps_no_weight_of_a_failed_vectorized_step():
    class Normalized(Net):
        def __init__(self):
            super().__init__()
            self.gru = torch.nn.utils.weight_norm(torch.nn.GRU(FEATURES, FEATURES), "weight_hh_l0")

        def training_step(self, batch, batch_idx):
            return super().training_step([self.gru(batch[0])[0], batch[1]], batch_idx)

    fits = [trained(Normalized, DFedSAMStrategy(num_clients=2, clients_per_step=size)) for size in (1, 2)]
    torch.testing.assert_close(*fits)


def test_vectorized_clients_start_from_the_same_buffers():
    class Centered(Net):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(()))

        def training_step(self, batch, batch_idx):
            self.center = 0.5 * self.center + batch[1].mean()
            return super().training_step([batch[0], batch[1] - self.center], batch_idx)

    settings = {"num_clients": 2, "clients_per_step": 2}
    sam, gossip = DFedSAMStrategy("ring", rho=TINY, **settings), GossipStrategy("ring", **settings)
    assert_equal(trained(Centered, sam), trained(Centered, gossip))


@pytest.mark.filterwarnings("ignore:.*keeps a view of a weight")
@pytest.mark.parametrize(
    ("make", "reference"), [(MetricLoss, Net), (ReplacesWeights, ShrinksWeights), (KeepsViewOfWeight, Net)]
)
def test_the_perturbation_takes_effect(make, reference):
    def both(make, rho):
        return trained(make, DFedSAMStrategy(rho=rho, num_clients=2)), trained(make, callbacks=[SharpnessAware(rho)])

    torch.testing.assert_close(found := both(make, 0.5), both(reference, 0.5))
    for sam, plain in zip(found, both(make, 0)):
        assert not torch.allclose(sam["net.0.weight"], plain["net.0.weight"], atol=1e-3)


def test_a_write_to_a_large_frozen_model_is_reported():
    class Writes(Adapted):
        def on_after_backward(self):
            self.net[0].bias.add_(1)

    with pytest.warns(UserWarning, match=r"shape \[8\] that was assumed constant") as caught:
        trained(Writes, callbacks=[SharpnessAware()])
    assert sum("assumed constant" in str(warning.message) for warning in caught) == 1


def test_a_large_memory_bank_is_written_once_through_its_data():
    class Remembers(Net):
        def __init__(self):
            super().__init__()
            self.memory = torch.zeros(2**19)

        def training_step(self, batch, batch_idx):
            self.memory.data[0] += 1
            return super().training_step(batch, batch_idx)

    module = Remembers()
    trained(lambda: module, callbacks=[SharpnessAware()])
    assert module.memory[0] == 12


def test_large_values_are_restored_if_written_and_resources_are_left_alone():
    class Writer:
        def __init__(self):
            self.lock, self.lines = threading.Lock(), []

    module, usage = Net(), Usage()
    module.table, module.memory, module.array = torch.zeros(2**19), torch.zeros(2**19), np.zeros(2**18)
    module.writer = Writer()
    for step in range(2):
        snapshot = Snapshot(usage=usage)
        snapshot.add(module)
        module.memory[step] = module.array[step] = 1
        module.writer.lines.append(step)
        assert not snapshot.learn()
        snapshot.restore()
    assert not module.memory.any() and not module.array.any()
    assert module.writer.lines == [0, 1] and usage.constant == {(Net, "table")}
