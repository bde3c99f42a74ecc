"""Inherited options do what they promise under strategies that aggregate in their own way, or warn."""

from functools import partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR
from torch.utils.data import DataLoader

import lightning_fed as fed
from lightning_fed.federation.steps.rules import Proximal

X = torch.randn(80, 8, generator=torch.Generator().manual_seed(0))
WITH_CONTROLS = fed.ScaffoldStrategy, fed.ScaffoldMStrategy, fed.FedMoSWAStrategy


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8, 8))

    def training_step(self, x, batch_idx):
        return (x @ self.weight - x).square().sum(dim=1).mean()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.02)
        return [optimizer], [CosineAnnealingLR(optimizer, T_max=3)]


def weight_after(strategy, epochs=1, **settings):
    silent_trainer(strategy, max_epochs=epochs, **settings).fit(module := Regression(), DataLoader(X, 8))
    return module.weight.detach().float()


@pytest.mark.parametrize("kind", WITH_CONTROLS)
def test_max_update_norm_bounds_the_update_and_not_the_control_variate(kind):
    free = weight_after(kind(num_clients=5), 2)
    assert torch.equal(weight_after(kind(num_clients=5, max_update_norm=1.0), 2), free)
    assert 0.005 < weight_after(kind(num_clients=5, max_update_norm=0.01)).norm() <= 0.015  # FedMoSWA steps 1.5 times


@pytest.mark.parametrize("kind", WITH_CONTROLS)
def test_the_rounding_of_the_global_model_is_no_update(kind):
    half, full = (weight_after(kind(num_clients=5, cohort_size=3), 6, precision=p) for p in ("bf16-true", "32-true"))
    torch.testing.assert_close(half, full, rtol=0, atol=0.02)


def test_an_asynchronous_server_steps_its_scheduler_once_per_round():
    made = []
    options = {"server_optimizer": partial(torch.optim.SGD, lr=1.0), "buffer_size": 1, "clock": fed.VirtualClock()}
    options["server_scheduler"] = lambda optimizer: made.append(ExponentialLR(optimizer, 0.5)) or made[-1]
    weight_after(fed.FedBuffStrategy(num_clients=5, **options), 3)
    assert made[-1].get_last_lr() == [0.125]


@pytest.mark.parametrize(
    ("kind", "options", "settings", "words"),
    [
        (fed.FALDStrategy, {}, {"gradient_clip_val": 1.0}, "clips FA-LD's noise"),
        (fed.FedHyperSLStrategy, {}, {"gradient_clip_val": 1.0}, "learned rate"),
        (fed.FedAMDStrategy, {"local_rule": Proximal(0.1, lambda: 0)}, {}, "accumulates the term"),
        (fed.FedDynStrategy, {}, {"precision": "bf16-true"}, "weights keep drifting"),
        (fed.DADAOStrategy, {}, {"precision": "bf16-true"}, "half precision rounds"),
        (fed.FedAvgStrategy, {"max_update_norm": 0.1}, {"precision": "bf16-true"}, "most of a clipped update"),
        *(
            (kind, {"robust": fed.CoordinateMedian(), "weighting": "uniform"}, {}, "outside the robust aggregator")
            for kind in (
                fed.FedLDStrategy,
                fed.FedExPStrategy,
                fed.FedVARPStrategy,
                fed.FedDynStrategy,
                *WITH_CONTROLS[:2],
            )
        ),
    ],
)
def test_an_option_that_cannot_work_warns(kind, options, settings, words):
    with pytest.warns(UserWarning, match=words):
        weight_after(kind(num_clients=5, **options), **settings)


def test_fedau_does_not_count_held_out_clients():
    weights = [
        weight_after(fed.DittoStrategy(num_clients=4, new_clients=2, weighting=w)) for w in (fed.FedAU(), "uniform")
    ]
    torch.testing.assert_close(*weights)


@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("set_to_none", [False, True])
def test_gradients_that_a_hook_carries_over_get_a_warning(every, set_to_none, recwarn):
    class Carrying(Regression):
        def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
            if batch_idx % every == 0:
                optimizer.zero_grad(set_to_none)

    silent_trainer(fed.FedAvgStrategy(num_clients=2), max_epochs=1).fit(Carrying(), DataLoader(X, 8))
    assert any("carries gradients over" in str(each.message) for each in recwarn) == (every == 2)
