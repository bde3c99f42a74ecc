"""Options and events that the algorithms' equation tests do not reach."""

from functools import partial

import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, samples, silent_trainer
from four_quadratics import A, B, Quadratic, fit
from lightning.pytorch.callbacks import LambdaCallback
from site_runs import named
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.compression import RandK, TopK
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.steps.rules import Proximal


def train(name, epochs=1, module=None, data=None, settings=None, **options):
    """By default two clients, with one minibatch each."""
    strategy = named(name, num_clients=2, seed=0, **options)
    trainer = silent_trainer(strategy, max_epochs=epochs, **settings or {})
    trainer.fit(
        module or FastClassifier(norm=False), DataLoader(data or clients(2, 4, 0), 4), DataLoader(clients(2, 4, 0), 4)
    )
    return strategy


@pytest.mark.parametrize(
    ("name", "options", "steps"),
    [
        ("fedrep", {"head_epochs": 3, "local_epochs": 2}, 3 + 2),
        ("hyperfl", {"head_epochs": 3, "local_epochs": 2}, 3 + 2),
        ("fedavg-ft", {"finetune_epochs": 3, "local_epochs": 2}, 2 + 3),
        ("fedetf", {"finetune_epochs": 3, "local_epochs": 2, "alternations": 1}, 2 + 2 + 2 * 3),
        ("fedlama", {"interval": 3}, 3),
        ("diloco", {"local_steps": 3}, 3),
        ("dadao", {"rounds_per_epoch": 1}, 1),
    ],
)
def test_options_set_the_length_of_a_round(name, options, steps):
    """``check_algorithm`` takes the cohorts and their amounts of work from the strategy."""
    assert train(name, **options).lightning_module.trainer.global_step == steps


def test_fedamd_samples_only_after_a_round_of_all_clients():
    assert sorted(train("fedamd", 2, cohort_size=1).federation.turns) == [1, 2]


@pytest.mark.parametrize(
    ("every", "settings", "rounds"),
    [
        ("validation", {"check_val_every_n_epoch": 2}, [4, 6]),
        ("validation", {"limit_val_batches": 0}, [6]),
        ("end", {}, [6]),
        (5, {}, [5, 6]),
    ],
)
def test_calibration_is_due_by_its_period_and_after_the_last_round(every, settings, rounds):
    seen = set()
    record = LambdaCallback(on_train_batch_end=lambda trainer, *_: seen.add(trainer.strategy.calibrated_after))
    options = {"calibrate_every": every, "calibration_epochs": 1, "rounds_per_epoch": 2}
    train("ccvr", 3, settings={"callbacks": [record], **settings}, **options)
    assert sorted(seen) == [-1, *rounds]


@pytest.mark.parametrize(("name", "options"), [("fedexp", {}), ("ccvr", {"calibration_epochs": 1})])
def test_written_weights_reach_a_consensus_that_is_not_the_servers_model(name, options):
    strategy = train(name, **options)
    consensus = partial(strategy.consensus, strategy.federation.rows, strategy.exchange)
    before, changed = consensus().clone(), torch.arange(len(strategy.x)) % 2 == 0
    strategy.overwrite(changed, torch.ones_like(before))
    assert torch.equal(consensus(), before.masked_fill(changed, 1))


def test_ccvr_evaluates_clients_with_the_calibrated_head():
    strategy = train("ccvr", calibration_epochs=1, evaluate="personal")
    assert strategy.personal_model(0).parameters.tolist() == strategy.calibrated.tolist() != strategy.x.tolist()


def test_fedinit_does_not_extrapolate_written_weights():
    write = LambdaCallback(on_train_epoch_end=lambda t, module: t.current_epoch or module.x.data[0].fill_(3))
    fit(strategy := fed.FedInitStrategy(num_clients=4), Quadratic(lr=0.0), max_epochs=2, callbacks=[write])
    assert strategy.x.tolist() == [3, 0]


def test_fedexp_remembers_the_model_before_the_server_optimizers_step():
    strategy = fed.FedExPStrategy(eps=1e3, num_clients=4, server_optimizer=partial(torch.optim.SGD, lr=0.5))
    fit(strategy, module := Quadratic())
    assert module.x.tolist() == pytest.approx(0.5 * 0.1 * A @ B / 4 / 2)


def test_co2_does_not_clip_by_default():
    fit(strategy := fed.CO2Strategy(num_clients=4), max_epochs=3)
    assert strategy.x.tolist() == pytest.approx((1 + 1.5) * 0.1 * A @ B / 4)


def test_diloco_keeps_the_inner_momentum():
    strategy = fed.DiLoCoStrategy(2, outer_lr=1.0, outer_momentum=0.0, num_clients=4)
    fit(strategy, Quadratic(momentum=0.5), max_epochs=2)
    y = m = np.zeros_like(B)
    for step in range(4):
        m = 0.5 * m + A[:, None] * (y - B)
        y = (y - 0.1 * m).mean(axis=0) if step % 2 else y - 0.1 * m
    assert strategy.x.tolist() == pytest.approx(y)


def test_fednova_counts_a_proximal_rule_like_mu():
    make = partial(fed.FedAvgStrategy, num_clients=4, local_steps=3, weighting=fed.FedNova())
    fit(by_rule := make(local_rule=Proximal(0.7, lambda: torch.zeros(2))))
    fit(by_option := make(mu=0.7))
    torch.testing.assert_close(by_rule.x, by_option.x)


def test_fednova_accepts_a_learning_rate_of_zero():
    fit(strategy := named("fednova", num_clients=4), Quadratic(lr=0.0))
    assert strategy.x.tolist() == [0, 0]


def test_ifca_never_chooses_a_cluster_whose_loss_is_nan():
    spoil = LambdaCallback(on_train_start=lambda trainer, _: trainer.strategy.cluster_rows[1].fill_(torch.nan))
    assert train("ifca", settings={"callbacks": [spoil]}, num_clusters=2).omega.tolist() == [[1, 0]] * 2


def test_dimat_measures_on_evenly_spaced_minibatches():
    data, module = clients(2, 12, 0), FastClassifier()
    train("dimat", module=module, data=data, samples=8)
    inputs = samples(24).tensors[0][[0, 1, 2, 3, 8, 9, 10, 11]]
    torch.testing.assert_close(module.net[1].running_mean, module.net[0](inputs).mean(dim=0))


class InTurn(Participation):
    def cohort(self, round, num_clients, seed):
        return np.array([round % num_clients])

    def validate(self, num_clients):
        pass


def test_fedgen_distills_only_classes_of_earlier_rounds():
    def run(beta):
        torch.manual_seed(0)
        data = FederatedDataset(TensorDataset(samples(8).tensors[0], torch.arange(8) // 4), [range(4), range(4, 8)])
        return train("fedgen", 2, data=data, participation=InTurn(), generator_steps=1, beta=beta)

    strategy = run(1.0)
    assert strategy.known == [0, 1] and torch.equal(strategy.x, run(0.0).x)


@pytest.mark.filterwarnings("ignore:.*not finite")
@pytest.mark.parametrize("name", ["fedvarp", "mifa", "scaffold", "scaffold-m", "feddyn", "fedsmoo", "fedamd"])
def test_a_client_that_is_always_dropped_has_no_share_in_the_servers_state(name):
    class Failing(Quadratic):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) * (torch.nan if batch[0] == A[1] else 1)

    fit(strategy := named(name, num_clients=4, seed=0, on_nonfinite="drop"), Failing(), max_epochs=2)
    ((mean, own),) = {"scaffold-m": {"c": "c_i"}, "fedamd": {"G": "V_i"}}.get(name, strategy.client_means).items()
    assert getattr(strategy, own).any(dim=1).tolist() == [True, False, True, True]
    torch.testing.assert_close(getattr(strategy, mean), getattr(strategy, own).mean(dim=0))


def test_trackers_have_their_own_compression_error():
    """Top-1 drops a part of the first gradients, and nothing of models that stay at zero."""
    fit(strategy := fed.CDProxSGTStrategy(num_clients=4, compressor=TopK(0.5)), Quadratic(lr=0.0))
    measured = strategy.measure(strategy.exchange)
    assert measured["tracker_compression_error"] > measured["compression_error"] == 0


def test_trackers_have_their_own_random_indices():
    strategy = train("cdproxsgt", compressor=RandK(0.5))
    assert not torch.equal(strategy.x_hat.copies != 0, strategy.y_hat.copies != 0)


@pytest.mark.filterwarnings("ignore:.*not finite")
def test_a_skipped_step_does_not_advance_a_changing_topology():
    class Failing(Quadratic):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) * (torch.nan if self.current_epoch == 1 else 1)

    make = partial(fed.DSGTStrategy, "one-peer-exponential", num_clients=4)
    np.testing.assert_array_equal(fit(make(), Failing(), max_epochs=3), fit(make(), max_epochs=2))
