"""Masked sums give the unmasked result, and no site's update is in the traffic."""

import os

import numpy as np
import pytest
import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from hub_runs import run_hub_sites
from hubs import running_hub
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from site_runs import (
    SAMPLES,
    Net,
    distance,
    error_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)
from torch.utils.data import DataLoader

from lightning_fed import IDA, FedAvgStrategy, FedCE, FedDisco, FedNova, GeometricMedian, SampleLevelPrivacy, SignFlip
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.data import ClientLoaders
from lightning_fed.features.hub_transport.masks import PairwiseMasks, from_limbs, highest_limb, rounded, to_limbs
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.strategies import SHORT_NAMES

NAMES = ["north", "south", "west"]


def declaration(name):
    return vars(type(named(name))).get("supports_secure_aggregation", False)


def masked(**options):
    return FedAvgStrategy(**{"data": "own", "secure_aggregation": True, **options})


@pytest.mark.parametrize("scale", [1e-3, 4095.0, 4096.0, 1e12, 3e38, 1e300])
def test_sums_of_limbs_are_sums_of_values(scale):
    values = scale * (2 * torch.rand(5000, 20, dtype=torch.float64) - 1)
    values[:, 0] = scale
    limbs = range(highest_limb(values) + 1)
    total = from_limbs(torch.stack(to_limbs(values, limbs)).sum(dim=1), limbs)
    torch.testing.assert_close(total, values.sum(dim=0), rtol=1e-11, atol=1e-9)


def test_a_weighted_sum_cannot_be_solved_for_small_updates():
    steps, weights = torch.randint(-500, 500, (2, 200)), torch.tensor([[2477.0], [3931.0]]).double() / 7421
    parts, guesses = weights * (1.5 + steps.double() * 2**-23), torch.arange(-500, 500)

    def recovered(total):
        other = (total[:, None] - weights[0] * (1.5 + guesses.double() * 2**-23)) / weights[1] * 2**23
        return (guesses[(other - other.round()).abs().argmin(dim=1)] == steps[0]).float().mean()

    assert recovered(parts.sum(dim=0)) == 1 and recovered(rounded(parts).sum(dim=0)) < 0.1


def test_strategies_that_need_more_than_a_sum_are_rejected():
    rejected = {name for name in SHORT_NAMES if declaration(name) is not True}
    assert {"dfedsam", "modest", "econtrol", "fedvarp", "scaffold"} < rejected
    for name in rejected:
        with pytest.raises(ValueError, match="same local_steps" if declaration(name) else "only one sum"):
            named(name, secure_aggregation=True)
    with pytest.raises(ValueError, match="Subclass does not declare"):
        type("Subclass", (FedAvgStrategy,), {})(secure_aggregation=True)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("on_peer_loss", "drop"),
        ("on_nonfinite", "drop"),
        ("robust", GeometricMedian()),
        ("attack", SignFlip(clients=[0])),
        ("weighting", IDA()),
        ("weighting", FedCE()),
    ],
)
def test_options_that_would_reveal_an_update_are_rejected(option, value):
    with pytest.raises(ValueError, match=f"secure_aggregation=True requires .* but got {option}="):
        masked(**{option: value})


def differences(site, cases):
    found = []
    for name, options in cases:
        weights = []
        for is_masked in (False, True):
            module = Net(norm=name == "fedavg" and not options)
            strategy = named(name, data="own", secure_aggregation=is_masked, **options)
            trainer_of(strategy).fit(module, training_loader(site), validation_loader(site))
            weights.append(weights_of(module))
        assert strategy.exchange.masks._sums >= 2
        found.append(distance(*weights))
    return found


@pytest.mark.integration
def test_every_supported_strategy_equals_its_unmasked_run(tmp_path):
    cases = [(name, {} if how is True else {"local_steps": 2}) for name in SHORT_NAMES if (how := declaration(name))]
    cases.append(("fedavg", {"weighting": FedNova()}))
    for found in run_sites((1, 1, 1), tmp_path, differences, cases):
        assert not [case for case, difference in zip(cases, found, strict=True) if not difference < 1e-6]


def train_privately(site):
    module, strategy = Net(), masked(sample_privacy=SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-5))
    trainer_of(strategy, 1).fit(module, training_loader(site))
    return strategy.federation.rows[0].tolist(), strategy.x.tolist()


@pytest.mark.integration
def test_the_average_of_privately_trained_models(tmp_path):
    local, averages = zip(*run_sites((1, 1, 1), tmp_path, train_privately))
    assert local[0] != local[1]
    np.testing.assert_allclose(averages, [np.average(local, axis=0, weights=SAMPLES)] * 3, atol=1e-6)


EXTREMES = [-np.inf, np.inf, torch.finfo().min, 1e12, 1e-14, 0.0]


def unusual_program(site):
    results = []
    for is_masked in (False, True):
        module, strategy = Net(), masked(secure_aggregation=is_masked)
        module.register_buffer("extremes", torch.tensor(EXTREMES))
        shrink = LambdaCallback(on_train_epoch_start=lambda _, module: module.head.weight.data.mul_(0.5))
        trainer = trainer_of(strategy, callbacks=[shrink, FederationMonitor()], val_check_interval=0.5)
        trainer.fit(module, training_loader(site), validation_loader(site))
        trainer.test(module, validation_loader(site), verbose=False)
        results.append(weights_of(module))
    rows, exchange = torch.ones(1, 100), strategy.exchange
    for call in (strategy.consensus_distance, lambda: exchange.sum(rows), lambda: exchange.pair_(rows, [(0, 1)])):
        with pytest.raises(ValueError, match="only the strategy's average"):
            call()
    with pytest.raises(ValueError, match="this round has 2"):
        exchange.average(rows, np.array([0.5, 0.5, 0]))
    with pytest.raises(ValueError, match="Set weighting='uniform'"):
        exchange.average(rows.bfloat16(), np.array([0.5, 0.3, 0.2]))
    with pytest.raises(ValueError, match="this run has 2"):
        trainer_of(masked(cohort_size=2)).fit(Net(), training_loader(site))
    return results


@pytest.mark.integration
def test_extreme_buffers_hooks_and_a_site_of_two_ranks(tmp_path):
    for plain, found in run_sites((1, 2, 1), tmp_path, unusual_program):
        np.testing.assert_allclose(found.pop("extremes"), plain.pop("extremes"), rtol=1e-6)
        assert distance(found, plain) < 1e-6


def record_updates(site, is_masked):
    """Train two rounds and repeat the second; returns the trained models, and their words before and after masking."""
    models, plain, sent = [], [], []
    add, step = PairwiseMasks.add_, FedAvgStrategy.server_step

    def add_and_record(masks, values):
        plain.append(values.numpy().tobytes())
        sent.append(add(masks, values).numpy().tobytes())
        return values

    def record_and_step(strategy, rows):
        models.append(rows.numpy().tobytes())
        step(strategy, rows)

    PairwiseMasks.add_, FedAvgStrategy.server_step = add_and_record, record_and_step
    for path in (None, "saved/epoch=0.ckpt"):
        saving = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
        trainer = trainer_of(masked(secure_aggregation=is_masked), callbacks=[saving])
        trainer.fit(Net(width=64), training_loader(site), ckpt_path=path)
    return models, plain, sent


@pytest.mark.integration
@pytest.mark.parametrize("is_masked", [False, True])
def test_the_hub_sees_no_update_and_a_resumed_round_has_new_masks(is_masked, tmp_path):
    with running_hub(tmp_path, NAMES) as hub, hub.recording() as record:
        results = run_hub_sites(hub, tmp_path / "sites", record_updates, is_masked)
    traffic = b"".join(data for *_, data in record)

    def is_seen(data):
        return any(data[start : start + 16] in traffic for start in range(0, len(data) - 16, 16))

    for models, plain, sent in results:
        assert [*map(is_seen, models)] == [not is_masked] * 3
        if is_masked:
            assert all(map(is_seen, sent)) and not any(map(is_seen, plain)) and plain[1] == plain[2]
            masks = np.frombuffer(b"".join(sent), np.int64) - np.frombuffer(b"".join(plain), np.int64)
            assert len(np.unique(masks)) == len(masks) and 0.48 < np.unpackbits(masks.view(np.uint8)).mean() < 0.52


def receive_another_key(site):
    gather, forged = Ranks.gather_sites, X25519PrivateKey.generate().public_key().public_bytes_raw().hex()

    def substitute(ranks, name, value):
        return gather(ranks, name, value) | ({1: forged} if (site, name) == (0, "mask key") else {})

    Ranks.gather_sites, os.environ["LIGHTNING_FED_SECRET"] = substitute, "0123456789abcdef" * 4
    trainer = trainer_of(masked())
    with pytest.raises(ValueError, match="do not match the signature"):
        trainer.fit(Net(), training_loader(site))
    return trainer.global_step


@pytest.mark.integration
def test_a_substituted_key_ends_the_run(tmp_path):
    assert run_sites((1, 1, 1), tmp_path, receive_another_key) == [0] * 3
    with running_hub(tmp_path, NAMES) as hub:
        assert run_hub_sites(hub, tmp_path / "sites", receive_another_key) == [0] * 3


def train_wards(site, clients, **options):
    trainer = trainer_of(masked(num_clients=clients, **options), 12)
    error = error_of(trainer.fit, Net(), ClientLoaders(lambda client: training_loader(0)))
    return error, trainer.global_step


def weigh_by_labels(site):
    results = []
    for rule in (FedDisco(a=50, b=16), FedDisco(a=0)):
        trainer = trainer_of(masked(weighting=rule))
        results.append((error_of(trainer.fit, Net(), training_loader(site)), trainer.global_step))
    return results


@pytest.mark.integration
def test_weights_that_leave_too_few_sites_are_refused_before_the_first_step(tmp_path):
    for (refused, steps), (accepted, _) in run_sites((1, 1, 1), tmp_path, weigh_by_labels):
        assert "a weight of 0 in round 0" in refused and steps == 0 and not accepted


class BalancedLater(Net):
    """Client 0 has a single class in the first epoch, which gives it a weight of 0."""

    def train_dataloader(self):
        def loader(client):
            is_skewed = client == 0 and self.trainer.global_rank == 0 and self.current_epoch == 0
            return DataLoader([(torch.ones(4), 0 if is_skewed else label) for label in range(3)], batch_size=3)

        return ClientLoaders(loader)


def weigh_changing_labels(site):
    errors = []
    for reloads in (0, 1):
        strategy = masked(weighting=FedDisco(), num_clients=6, cohort_size=5, seed=0)
        errors.append(
            error_of(trainer_of(strategy, 12, reload_dataloaders_every_n_epochs=reloads).fit, BalancedLater())
        )
    return errors


@pytest.mark.integration
def test_the_first_labels_do_not_decide_about_rounds_with_other_data(tmp_path):
    for refused, accepted in run_sites((1, 1, 1), tmp_path, weigh_changing_labels):
        assert "a weight of 0 in round" in refused and not accepted


def sum_at_two_sites(site):
    results = [train_wards(site, 9, cohort_size=size) for size in (3, 7)]
    trainer_of(strategy := masked(num_clients=9), 1).fit(Net(), ClientLoaders(lambda client: training_loader(0)))
    return *results, error_of(strategy.exchange.average, torch.ones(3, 4), np.array([0.25] * 4 + [0] * 5))


@pytest.mark.integration
def test_sums_count_sites_and_not_clients(tmp_path):
    for error, steps in run_sites((1, 1), tmp_path, train_wards, 4):
        assert "this run has 2" in error and steps == 0
    for (refused, steps), (accepted, _), of_sum in run_sites((1, 1, 1), tmp_path, sum_at_two_sites):
        assert "three sites in every sum" in refused and steps == 0 and not accepted and "this round has 2" in of_sum
