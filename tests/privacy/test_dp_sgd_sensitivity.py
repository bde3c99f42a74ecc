"""One record more or less moves the clipped sum by at most the clipping norm, whatever the module and the loss."""

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, default_collate
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.features.sample_privacy.independence import Trial

CLIP, WIDTH = 0.1, 4


def squared(module, x, y):
    return (module(x) - y).square().mean()


def cox(module, x, y):
    score = module(x)
    return (score[None].masked_fill(y[None] < y[:, None], -1e9).logsumexp(1) - score).mean() + squared(module, x, y)


def running_mean(module, x, y):
    module.mean = 0.5 * module.mean + 0.5 * y.mean().item()
    return squared(module, x, y - module.mean)


def memory_bank(module, x, y):
    module.bank.append(y.mean())
    return squared(module, x, y - 2 * torch.stack(module.bank).mean())


def cached(module, x, y):
    module.cache.data.add_(y.mean() / 2)
    return squared(module, x, y - module.cache)


def mixed(batch):
    return [batch[0], batch[1] - 2 * batch[1].mean()]


def padded(samples):
    x, y = default_collate(samples)
    length = y.abs().ceil() + 1
    return x * (length / length.max())[:, None], y  # a mean over unmasked padding


class Fetching(list):
    def __getitems__(self, indices):
        return [*zip(*mixed(default_collate([self[index] for index in indices])))]


INDEPENDENT = {
    "squared": {},
    "branch": {"loss": lambda m, x, y: squared(m, x, y) if y.max() < 1e9 else None},
    "non-finite": {"loss": lambda m, x, y: squared(m, x, y + (50 - y.abs()).sqrt())},
    "dropout": {"loss": lambda m, x, y: squared(m, nn.functional.dropout(nn.functional.dropout(x)), y), "last": True},
    "numpy noise": {"loss": lambda m, x, y: squared(m, x, y + torch.tensor(np.random.randn(len(y)))), "last": True},
    "fixed seed": {"loss": lambda m, x, y: squared(m, x, y + 9 * torch.randn(len(y), generator=torch.manual_seed(0)))},
    "batched fetch": {"dataset": Fetching},
}
COUPLED = {
    "cox": {"loss": cox},
    "pairs": {"loss": lambda m, x, y: (m(x)[None] - y[:, None]).square().mean()},
    "batch statistics": {"loss": lambda m, x, y: squared(m, *mixed([x, y]))},
    "metric": {"loss": lambda m, x, y: squared(m, x, y - 2 * m.metric(y))},
    "running mean": {"loss": running_mean},
    "memory bank": {"loss": memory_bank},
    "buffer": {"loss": cached},
    "collate": {"collate": lambda samples: mixed(default_collate(samples))},
    "padding": {"collate": padded},
    "transfer": {"transfer": mixed},
}
PROGRAMS = INDEPENDENT | COUPLED


class RandomModule(LightningModule):
    def __init__(self, seed, loss, transfer):
        super().__init__()
        torch.manual_seed(seed)
        layers = [nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.LayerNorm(WIDTH), nn.PReLU(), nn.GroupNorm(1, WIDTH)]
        self.net = nn.Sequential(*(layers[k] for k in torch.randint(len(layers), (3,))), nn.Linear(WIDTH, 1))
        self.loss, self.transfer, self.mean, self.bank, self.metric = loss, transfer, 0.0, [], MeanMetric()
        self.register_buffer("cache", torch.zeros(()), persistent=False)

    def forward(self, x):
        return self.net(x)[:, 0]

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return self.transfer(batch)

    def training_step(self, batch, batch_idx):
        return self.loss(self, *batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def sensitivity(seed, loss=squared, transfer=list, collate=None, dataset=list, last=False):
    """How far an outlier moves the sum, in units of the bound. Random numbers follow the index, hence ``last``."""

    def clipped_sum(records):
        module = RandomModule(seed, loss, transfer)
        start = parameters_to_vector(module.parameters()).detach()
        privacy = SampleLevelPrivacy(clip=CLIP, noise_multiplier=1e-9, delta=1e-3, secret_seed=seed)
        trainer = silent_trainer(FedAvgStrategy(num_clients=1, sample_privacy=privacy), max_epochs=1)
        trainer.fit(module, DataLoader(dataset(records), 99, collate_fn=collate))
        return len(records) * (start - parameters_to_vector(module.parameters()).detach())

    torch.manual_seed(seed)
    records = [*zip(torch.randn(12, WIDTH), torch.randn(12))]
    place, outlier = 12 if last else seed % 6, (torch.randn(WIDTH), torch.tensor(100.0))
    without = clipped_sum(records)
    assert without.norm() > 0.1 * CLIP
    return (clipped_sum([*records[:place], outlier, *records[place:]]) - without).norm() / CLIP


@pytest.mark.filterwarnings("ignore:Some samples had non-finite")
@pytest.mark.parametrize(("seed", "name"), [*enumerate(PROGRAMS)])
def test_the_bound_does_not_rest_on_the_trial(seed, name, monkeypatch):
    if name in COUPLED:
        with pytest.raises(ValueError, match="other samples"):
            sensitivity(seed, **COUPLED[name])
        monkeypatch.setattr(Trial, "run", lambda *_: None)
    assert sensitivity(seed, **PROGRAMS[name]) <= 1.001


def test_a_non_finite_gradient_counts_as_zero_with_a_warning():
    with pytest.warns(UserWarning, match="non-finite gradients"):
        assert sensitivity(0, **INDEPENDENT["non-finite"]) < 1e-3


@pytest.mark.integration
@pytest.mark.parametrize(("later", "expected"), [(cox, 1), (squared, 0)])
def test_a_loss_that_begins_to_couple_samples_after_a_warm_up_warns_once(later, expected, recwarn):
    module = RandomModule(0, lambda m, x, y: (later if m.current_epoch >= 2 else squared)(m, x, y), list)
    privacy = SampleLevelPrivacy(clip=CLIP, noise_multiplier=1e-9, delta=1e-3, secret_seed=0)
    trainer = silent_trainer(FedAvgStrategy(num_clients=1, sample_privacy=privacy), max_epochs=4)
    trainer.fit(module, DataLoader([*zip(torch.randn(12, WIDTH), torch.randn(12))], 6))
    assert sum("depends on the other samples" in str(each.message) for each in recwarn) == expected
