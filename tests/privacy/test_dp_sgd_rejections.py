"""What would void sample-level privacy raises an error before any model is sent; ordinary modules train."""

import numpy as np
import pytest
import torch
from federations import CLASSES, FEATURES, FastClassifier, samples, silent_trainer
from lightning.pytorch import Callback
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

import lightning_fed as fed
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.federation.steps.rules import SharpnessAwareRule

SETTINGS = {"clip": 1.0, "noise_multiplier": 1.0, "delta": 1e-3}
PRIVACY, DATA = fed.SampleLevelPrivacy(**SETTINGS), samples(16)


def fit(module=None, data=None, privacy=PRIVACY, **settings):
    strategy = fed.FedAvgStrategy(num_clients=2, sample_privacy=privacy)
    module = module or FastClassifier(norm=False)
    try:
        silent_trainer(strategy, max_epochs=1, **settings).fit(module, DataLoader(DATA, 4) if data is None else data)
    except ValueError:
        assert not strategy.exchange.sent_bytes.any()
        raise
    assert strategy.round == 1 and all(parameter.isfinite().all() for parameter in module.parameters())


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (fed.DFedSAMStrategy, {}, "second pass"),
        (fed.FedAvgStrategy, {"local_rule": SharpnessAwareRule()}, "second pass"),
        (fed.FedProtoStrategy, {}, "FedProtoStrategy, which may read data"),
        (fed.FedAvgStrategy, {"participation": fed.PowerOfChoice(2, 3)}, "participation="),
        (fed.FedAvgStrategy, {"weighting": fed.FedDisco()}, "weighting="),
        (fed.FedAvgStrategy, {"weighting": "uniform", "privacy": fed.UserLevelPrivacy(1, 1, 0.01)}, "user-level"),
        (fed.GossipStrategy, {"clients_per_step": "auto"}, "clients_per_step"),
        (fed.GossipStrategy, {"ranks_per_client": 2}, "ranks_per_client"),
        (fed.GossipStrategy, {"on_peer_loss": "drop"}, "on_peer_loss"),
        (fed.GossipStrategy, {"on_nonfinite": "drop"}, "on_nonfinite"),
        (
            fed.GossipStrategy,
            {"data": "own", "sample_privacy": fed.SampleLevelPrivacy(**SETTINGS, secret_seed=0)},
            "secret_seed",
        ),
    ],
)
def test_strategy_options(kind, options, message):
    with pytest.raises(ValueError, match=f"sample_privacy does not support .*{message}"):
        kind(**{"sample_privacy": PRIVACY, **options})


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA)


WEIGHTED = DataLoader(DATA, 4, sampler=WeightedRandomSampler([1.0] * 16, 16))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"precision": "16-true"}, "precision"),
        ({"reload_dataloaders_every_n_epochs": 1}, "reload_dataloaders"),
        ({"callbacks": [SharpnessAware()]}, "second pass"),
        ({"min_epochs": 1, "privacy": fed.SampleLevelPrivacy(**SETTINGS, max_epsilon=9.0)}, "min_epochs"),
        ({"privacy": fed.SampleLevelPrivacy(**SETTINGS | {"delta": 0.2})}, "Lower delta"),
        ({"data": DataLoader(Stream(), 4)}, "Poisson"),
        ({"data": WEIGHTED}, "Poisson"),
        ({"data": ClientLoaders([DataLoader(DATA, 4), WEIGHTED])}, "Poisson"),
        ({"data": DataLoader(FederatedDataset(DATA, [np.arange(9), np.arange(8, 16)]), 4)}, "disjoint"),
        ({"data": DataLoader(DATA, 4, collate_fn=lambda _: None)}, "collate_fn"),
    ],
)
def test_trainers_and_loaders(settings, message):
    with pytest.raises(ValueError, match=message):
        fit(**settings)


class Custom(FastClassifier):
    def __init__(self, loss=None, layer=None, optimizer=None):
        super().__init__(norm=False)
        self.compute, self.make_optimizer = loss, optimizer
        self.net[1] = layer or nn.Identity()
        self.register_buffer("center", torch.zeros(FEATURES))
        self.frozen = nn.Linear(FEATURES, CLASSES).requires_grad_(False)
        self.unused = nn.Linear(2, 2)

    def training_step(self, batch, batch_idx):
        return self.compute(self, *batch) if self.compute else super().training_step(batch, batch_idx)

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters()) if self.make_optimizer else super().configure_optimizers()


def plain(module, x, y):
    return cross_entropy(module(x), y)


def writing(name):
    def loss(module, x, y):
        module.state_dict(keep_vars=True)[name].data.add_(x.mean())
        return plain(module, x, y)

    return loss


def with_plateau(parameters):
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer := torch.optim.SGD(parameters))
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val/loss"}}


class Twice(torch.optim.SGD):
    def step(self, closure):
        closure()
        return super().step(closure)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"layer": nn.BatchNorm1d(16)}, r"'net.1' \(BatchNorm1d\).*GroupNorm"),
        ({"layer": nn.BatchNorm1d(16, affine=False, track_running_stats=False).eval()}, "GroupNorm"),
        ({"layer": nn.InstanceNorm1d(16, track_running_stats=True)}, "track_running_stats=False"),
        ({"layer": nn.Embedding(4, 4, max_norm=1.0)}, "max_norm"),
        ({"optimizer": torch.optim.LBFGS}, "LBFGS"),
        ({"optimizer": Twice}, "twice"),
        ({"optimizer": with_plateau}, "monitors a metric"),
        ({"loss": lambda m, x, y: plain(m, x, y).backward()}, "backward pass itself"),
        ({"loss": lambda m, x, y: cross_entropy(m(x), y, torch.arange(1.0, 5))}, "other samples"),
        ({"loss": lambda m, x, y: plain(m, x - x.mean(0), y)}, "other samples"),
        ({"loss": lambda m, x, y: plain(m, x + torch.randn_like(x) + x.roll(1, 0), y)}, "other samples"),
        ({"loss": lambda m, x, y: cross_entropy(m(x), y, reduction="sum")}, "loss_reduction"),
        ({"loss": lambda m, x, y: plain(m, x, y).detach()}, "does not require grad"),
        ({"loss": writing("center")}, "change buffers"),
        ({"loss": writing("frozen.bias")}, "frozen parameters"),
        ({"loss": writing("unused.bias")}, "writes parameters"),
    ],
)
def test_modules(settings, message):
    with pytest.raises(ValueError, match=message):
        fit(Custom(**settings))


def test_manual_optimization():
    module = Custom()
    module.automatic_optimization = False
    with pytest.raises(ValueError, match="manual optimization"):
        fit(module)


def test_class_weights_are_rejected_even_if_the_tried_samples_have_one_class():
    module = Custom(lambda m, x, y: cross_entropy(m(x), torch.zeros_like(y), torch.arange(1.0, 5)))
    with pytest.raises(ValueError, match="class weights"):
        fit(module)


def test_mixing_samples_before_the_step():
    class Mixup(FastClassifier):
        def on_train_batch_start(self, batch, batch_idx):
            batch[0].copy_((batch[0] + batch[0].roll(1, 0)) / 2)

    with pytest.raises(ValueError, match="on_train_batch_start"):
        fit(Mixup(norm=False))


def test_a_statistic_that_a_batch_hook_keeps():
    class Centering(Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            module.mean = batch[0].mean().item()

    with pytest.raises(ValueError, match="other samples through state"):
        fit(Custom(lambda m, x, y: plain(m, x - m.mean, y)), callbacks=[Centering()])


def test_a_survival_loss_with_a_single_event():
    def cox(module, x, time):
        score = module(x)[:, 0]
        at_risk = score[None].masked_fill(time[None] < time[:, None], -1e9)
        return ((at_risk.logsumexp(1) - score) * (time == 5)).mean()

    with pytest.raises(ValueError, match="other samples"):
        fit(Custom(cox), DataLoader([*zip(samples(400).tensors[0], range(400))], 20))


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = nn.Parameter(torch.ones(16))

    def forward(self, x):
        return self.factor * x


@pytest.mark.parametrize(
    "settings",
    [
        {"layer": Scale(), "optimizer": torch.optim.AdamW},
        {"layer": nn.BatchNorm1d(16).requires_grad_(False).eval()},
        {"loss": lambda m, x, y: {"loss": plain(m, x + torch.randn_like(x), y) + plain(m, x - m.center, y), "y": y}},
        {"loss": lambda m, x, y: None},
        {"layer": nn.Linear(16, 16).eval()},
    ],
)
def test_ordinary_modules_train_and_unused_layers_get_noise(settings):
    module = Custom(**settings)
    before = module.unused.weight.detach().clone()
    fit(module)
    assert (module.unused.weight != before).all()


def test_a_summed_loss_trains_if_it_is_declared():
    module = Custom(lambda m, x, y: cross_entropy(m(x), y, reduction="sum"))
    fit(module, privacy=fed.SampleLevelPrivacy(**SETTINGS, loss_reduction="sum"))
