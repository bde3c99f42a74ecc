"""While no rank fails, fault tolerance gives the results of one rank, or warns."""

import os
import time
from unittest import mock

import pytest
import torch
from elastic_ranks import ElasticRanks
from federations import silent_trainer
from lightning.pytorch.demos.boring_classes import BoringModel
from torch.testing import assert_close

from lightning_fed import FedAvgStrategy
from lightning_fed.features.fault_tolerance import catching_up, extension
from lightning_fed.features.fault_tolerance.network.contents import Contents
from tests.generated.fits import fit

pytestmark = pytest.mark.integration

MISSED_FREEZE = {"unequal": 73, "drop_last": True, "freezes_in_step": True}
MODEST = {"strategy": "modest"}
PROGRAMS = {
    "MoDeST's schedule and weight average": MODEST | {"scheduler": "one_cycle", "averaging": "ema"},
    "MoDeST's max_steps": MODEST | {"max_steps": 4, "accumulate_grad_batches": 2, "rewritten": "workers"},
    "MoDeST's manual steps": MODEST | {"scheduler": "warm_up", "two_optimizers": "together"},
    "MoDeST's idle rank, and state in the module": MODEST | {"clients": 2, "scheduler": "cosine", "baseline": True},
    "hooks after MoDeST's last step": MODEST | {"scheduler": "warm_up", "on_new_step": True, "uses_next_rate": True},
    "a reset of an integer buffer while a rank's first client is idle": MODEST | {"resets_counter": True},
    "gossip validates within a round": {"strategy": "gossip", "val_check_interval": 2, "batchnorm": True},
    "an epoch's mean covers all ranks": {"strategy": "fedavg", "unequal": 80, "log_train": True},
    "an infinite buffer on a server": {"strategy": "fedavg", "causal_mask": True, "batchnorm": True},
    "an infinite buffer in gossip": {"strategy": "gossip", "causal_mask": True, "observes_range": True},
    "an infinite buffer in MoDeST": MODEST | {"causal_mask": True},
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_it_equals_one_rank(worker, program):
    verdict = worker.check(program, ["tolerant"])["tolerant"]
    assert verdict.outcome == "right", verdict


def test_a_site_of_modest_waits_for_no_task_before_the_sanity_check(worker):
    verdicts = worker.check(MODEST | {"scheduler": "one_cycle", "num_sanity_val_steps": 2}, ["tolerant_sites"])
    assert verdicts["tolerant_sites"].outcome == "right", verdicts


@pytest.mark.parametrize(
    ("program", "words"),
    [
        ({"unequal": 80, "decays_in_step": True}, "ranks differ in the learning rate"),
        (MISSED_FREEZE, "ranks differ in when 'net.norm"),
        (MISSED_FREEZE | {"max_epochs": 1, "rounds_per_epoch": 2}, "ranks differ in when 'net.norm"),
        ({"strategy": "gossip", "writes_vector": True}, "ranks differ in a hook's change"),
        ({"unequal": 60, "decays_in_update": True, "skewed": True}, "ranks differ in 'weight_decay'"),
        ({"strategy": "gossip", "renorms": True, "restores_best": True, "gossip_steps": 8}, "differ in a hook's"),
        ({"clients": 3, "unequal": 60, "warm_up_by_hand": True}, "ranks differ in the learning rate"),
        ({"early_stopping": True, "draws": True, "snapshot": True}, "rank 1 has trained on"),
        ({"unequal": 64, "cohort_size": 2, "val_check_interval": 0.5}, "a fractional val_check_interval"),
        ({"teacher": True}, "the module shows the mean of 'tea"),
        ({"evaluate": "both", "client_validation": True}, "evaluate='both' scores only"),
        (MODEST | {"factor": "ramp"}, "MoDeST calls RampUp"),
    ],
)
def test_a_difference_gets_a_warning(worker, program, words):
    verdict = worker.check({"strategy": "fedavg", **program}, ["tolerant"])["tolerant"]
    assert verdict.outcome == "skipped" and words in verdict.kind, verdict


def test_an_idle_site_of_modest_stops_within_a_round_too(worker):
    verdict = worker.check(MODEST | {"max_steps": 5}, ["tolerant_sites"])["tolerant_sites"]
    assert verdict.outcome == "skipped" and "ended within round 1" in verdict.kind, verdict


@pytest.mark.parametrize("strategy", ["fedavg", "gossip", "modest"])
def test_a_rank_that_stops_alone_ends_the_fit(strategy, tmp_path):
    program = {"strategy": strategy, "stops_itself": "on_rank_1", "max_epochs": 50, "on_peer_loss": "drop"}
    with ElasticRanks(2, stopped_fit, program | {"devices": 2}, tmp_path) as ranks:
        (epochs, weights, said), (_, of_other, _) = map(ranks.results().__getitem__, range(2))
    assert epochs == 2 and weights == of_other and any("set only on rank 1" in text for text in said)


@pytest.mark.parametrize(
    ("program", "words"),
    [
        ({"stops_itself": "on_rank_1", "max_epochs": 50}, "set only on site 1"),
        (MODEST | {"stops_itself": True, "min_steps": 7}, "ended within round 2"),
        ({"per_client": "work", "decays_in_step": True}, "Steps set the learning rate"),
        ({"per_client": "work", "two_optimizers": "together", "critic": True}, "must guess"),
        (MODEST | {"scheduler": "warm_up", "two_optimizers": "together"}, "must guess"),
    ],
)
def test_sites_that_cannot_follow_each_other_end_with_a_warning(program, words, tmp_path):
    sites = {"strategy": "fedavg", "clients": 2, "devices": 2, "data": "loaders", "sites": True, "on_peer_loss": "drop"}
    with ElasticRanks(2, stopped_fit, sites | program, tmp_path) as ranks:
        (epochs, weights, said), (_, of_other, by_other) = map(ranks.results().__getitem__, range(2))
    assert epochs <= 3 and weights == of_other and any(words in text for text in said + by_other)


@pytest.mark.parametrize(
    "program",
    [
        {"two_optimizers": "together", "max_steps": 12},
        {"optimizer": "adamw", "scheduler": "sequential", "decays_at_last_batch": True, "uses_next_rate": True},
    ],
)
def test_the_last_minibatch_of_modest_ends_its_round_as_in_a_simulation(worker, program):
    verdicts = worker.check(MODEST | program, ["tolerant_sites"])
    assert verdicts["tolerant_sites"].outcome == "right", verdicts


def stopped_fit(program, folder):
    run = fit(program, records=False, folder=folder)
    return len(run.lengths), run.weights["net.head.weight"].tolist(), run.warnings


def test_a_mask_of_the_smallest_float64_is_accepted_but_no_such_weights():
    contents, mask = Contents(), torch.full([2], torch.finfo(torch.float64).min, dtype=torch.float64)
    contents.exempt(mask, [2])
    assert contents.are_finite(torch.cat([torch.ones(2), mask])) and not contents.are_finite(mask.repeat(2))


def test_secure_aggregation_changes_only_the_rounding(worker):
    verdict = worker.check({"strategy": "fedavg", "batchnorm": True, "unequal": 80}, ["masked"])["masked"]
    assert verdict.outcome == "right", verdict


def saved_within_a_round(folder, options):
    saved = fit({"strategy": "gossip", "save": "step", "save_at": 4, **options}, saves=True, folder=folder).saved
    return saved and saved.path


def test_gossip_saves_the_mean_of_all_ranks_within_a_round(tmp_path):
    with ElasticRanks(2, saved_within_a_round, tmp_path / "two", {"devices": 2, "on_peer_loss": "drop"}) as ranks:
        paths = ranks.results()[0], saved_within_a_round(tmp_path / "one", {})
    assert_close(*(torch.load(path)["state_dict"] for path in paths))


def count_manual_steps(alternates, folder):
    class TwoOptimizers(BoringModel):
        automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(self.step(batch))
            for optimizer in [self.optimizers()[batch_idx % 2]] if alternates else self.optimizers():
                optimizer.step()

        def configure_optimizers(self):
            return [torch.optim.SGD([each], 1e-3) for each in self.parameters()]

    strategy = FedAvgStrategy(num_clients=2, data="own", on_peer_loss="drop", cohort_size=1, seed=0)
    trainer = silent_trainer(strategy, devices=2, max_epochs=6, limit_val_batches=0, default_root_dir=folder)
    trainer.fit(TwoOptimizers(), torch.utils.data.DataLoader(torch.ones(4, 32)))
    return trainer.global_step


@pytest.mark.parametrize(("alternates", "steps"), [(True, 24), (False, 48)])
def test_a_site_that_begins_idle_ends_at_the_same_global_step(alternates, steps, tmp_path):
    with ElasticRanks(2, count_manual_steps, alternates, tmp_path) as ranks:
        assert ranks.results() == {0: steps, 1: steps}


@pytest.mark.parametrize(
    "options", [{"strategy": "fedavg", "limit_val_batches": 0}, {"strategy": "gossip", "rounds_per_epoch": 2}]
)
def test_a_site_that_stops_alone_ends_the_fit_without_fault_tolerance_too(options, tmp_path):
    sites = {"clients": 2, "devices": 2, "data": "loaders", "sites": True, "stops_itself": "on_rank_1"}
    with ElasticRanks(2, stopped_fit, sites | options | {"max_epochs": 50}, tmp_path) as ranks:
        (epochs, weights, said), (_, of_other, _) = map(ranks.results().__getitem__, range(2))
    assert epochs == 2 and weights == of_other and any("Another site has set should_stop" in text for text in said)


@pytest.mark.parametrize("strategy", ["fedavg", "gossip"])
def test_a_site_that_reaches_max_steps_alone_ends_the_fit(strategy, tmp_path):
    sites = {"clients": 2, "devices": 2, "data": "loaders", "sites": True, "strategy": strategy, "unequal": 35}
    program = {"two_optimizers": "together", "max_steps": 4, "accumulates": True}
    with ElasticRanks(2, stopped_fit, sites | program, tmp_path) as ranks:
        (epochs, weights, said), (other_epochs, of_other, by_other) = map(ranks.results().__getitem__, range(2))
    assert (epochs, weights) == (other_epochs, of_other) and any("must guess" in text for text in said + by_other)


def start_slowly(slow_site, folder):
    def state_at_start(*args):
        time.sleep(os.environ["LOCAL_RANK"] == slow_site)
        return catching_up.state_at_start(*args)

    sites = {"clients": 2, "devices": 2, "data": "loaders", "sites": True, "on_peer_loss": "drop"}
    with mock.patch.object(extension, "state_at_start", state_at_start):
        run = fit(sites | {"strategy": "gossip", "participation": True, "seed": 4}, records=False, folder=folder)
    return run.weights["net.head.weight"].tolist()


def test_a_site_that_starts_a_moment_later_than_an_idle_one_trains_the_first_round(tmp_path):
    results = []
    for slow_site in ("0", "1"):
        with ElasticRanks(2, start_slowly, slow_site, tmp_path / slow_site) as ranks:
            results.append(ranks.results())
    assert results[0] == results[1]


def reload_slowly(folder):
    """The clients' sizes in each round, if site 1 gets more data in every epoch and takes its time."""
    site, sizes = int(os.environ["RANK"]), []

    class Growing(BoringModel):
        def train_dataloader(self):
            time.sleep(0.5 * site * self.current_epoch)
            return torch.utils.data.DataLoader(torch.ones(2 + site * self.current_epoch, 32))

        def on_train_epoch_end(self):
            sizes.append([len(shard) for shard in self.trainer.strategy.shards])

    strategy = FedAvgStrategy(num_clients=2, data="own", on_peer_loss="drop")
    settings = {"limit_val_batches": 0, "reload_dataloaders_every_n_epochs": 1, "default_root_dir": folder}
    silent_trainer(strategy, devices=2, max_epochs=3, **settings).fit(Growing())
    return sizes


def test_sites_wait_for_the_sizes_of_each_others_reloaded_data(tmp_path):
    with ElasticRanks(2, reload_slowly, tmp_path) as ranks:
        assert [*ranks.results().values()] == [[[2, 2], [2, 3], [2, 4]]] * 2
