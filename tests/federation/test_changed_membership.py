"""The parts of resuming with other sites that need no second process; ``tests/sites`` has the whole runs."""

from operator import attrgetter
from types import SimpleNamespace

import pytest
import torch
from four_quadratics import Quadratic, fit
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from site_runs import named
from torch.optim.lr_scheduler import ReduceLROnPlateau

import lightning_fed as fed
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.sites.changes.matching import renumber
from lightning_fed.features.sites.changes.scores import forget_scores
from lightning_fed.features.sites.changes.shared_state import obstacle, recompute_means


@pytest.mark.parametrize(
    ("name", "mean"), [("scaffold", "c"), ("feddyn", "h"), ("fedvarp", "u"), ("econtrol", "estimate.mean")]
)
def test_the_servers_mean_is_recomputed_from_the_clients(name, mean):
    fit(strategy := named(name, num_clients=4))
    expected = attrgetter(mean)(strategy).clone()
    attrgetter(mean)(strategy).fill_(7)
    recompute_means(strategy.federation)
    torch.testing.assert_close(attrgetter(mean)(strategy), expected)
    assert not obstacle(strategy.federation)


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("fedinit", {}, "declares no client_means"),
        ("fedavg", {"weighting": fed.FedAU()}, "weighting rule"),
        ("fedavg", {"participation": fed.ClientCurriculum(1, rounds=4)}, "participation rule"),
        ("ditto", {"new_clients": 1}, "new_clients"),
    ],
)
def test_state_that_depends_on_the_members_is_named(name, options, words):
    assert words in obstacle(named(name, num_clients=4, **options).federation)


def test_counts_follow_their_sites_and_start_at_zero_for_a_new_one():
    header = {"turns": [1, 2], "sent_bytes": [3, 4], "settings": {}, "sources": {"sizes": [5, 6]}, "cohorts": [[0]]}
    renumber(SimpleNamespace(header=header), [1, None, 0], site=0)
    assert (header["turns"], header["sent_bytes"]) == ([2, 0, 1], [4, 0, 3])
    assert header["sources"]["sizes"] == [6, None, 5] and header["cohorts"] is None


@pytest.mark.parametrize(("mode", "worst"), [("min", torch.inf), ("max", -torch.inf)])
def test_scores_and_patience_start_again(mode, worst, tmp_path):
    class Stagnant(Quadratic):
        def on_train_epoch_end(self):
            self.log("score", 1.0)

        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return [optimizer], [{"scheduler": ReduceLROnPlateau(optimizer, mode), "monitor": "score"}]

    stop, save = EarlyStopping("score", mode=mode), ModelCheckpoint(tmp_path, monitor="score", mode=mode)
    settings = {"max_epochs": 2, "callbacks": [stop, save], "enable_checkpointing": True}
    fit(fed.FedAvgStrategy(num_clients=4), module := Stagnant(), **settings)
    plateau = module.trainer.lr_scheduler_configs[0].scheduler
    assert stop.wait_count == plateau.num_bad_epochs == 1
    with pytest.warns(UserWarning, match="sites"), Patches() as patches:
        forget_scores(module.trainer, patches)
    assert stop.wait_count == plateau.num_bad_epochs == 0
    scores = stop.best_score, plateau.best, save.best_model_score, save.kth_value, *save.best_k_models.values()
    assert scores == (worst,) * 5
