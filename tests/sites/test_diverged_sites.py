"""A fault-tolerant site whose model is not finite restarts like one without fault tolerance."""

import pytest
import torch
from site_runs import (
    Net,
    distance,
    metrics_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)

pytestmark = pytest.mark.integration


class Diverging(Net):
    def __init__(self, site):
        super().__init__(norm=True)
        self.site = site

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) * (torch.nan if self.site == self.current_epoch == 1 else 1)

    def validation_step(self, batch, batch_idx):
        self.log("zeros", (self.head.weight == 0).float().sum())


def diverge(site, name, on_peer_loss, options):
    strategy = named(name, data="own", on_nonfinite="drop", on_peer_loss=on_peer_loss, ping_timeout=60, **options)
    trainer, module = trainer_of(strategy, 3), Diverging(site)
    trainer.fit(module, training_loader(site), validation_loader(site))
    return weights_of(module), metrics_of(trainer)


@pytest.mark.parametrize("name", ["fedavg", "modest"])
def test_the_site_is_left_out_and_keeps_its_personalized_layers(name, tmp_path):
    options = {"own_parameters": ["head.*"], "float_buffers": "local"}
    runs = [run_sites((1, 1), tmp_path, diverge, name, mode, options) for mode in ("raise", "drop")]
    for (expected, _), (weights, _) in zip(*runs):
        assert distance(weights, expected) < 1e-6


@pytest.mark.parametrize("name", ["ditto", "local"])
def test_a_personal_model_learns_again(name, tmp_path):
    _, metrics = run_sites((1, 1), tmp_path, diverge, name, "drop", {})[1]
    assert metrics["zeros/site_1"] == 0  # with all weights zero, only the last bias learns
