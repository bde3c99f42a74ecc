"""Options that many strategies share, each in a single fit: server optimizers, clipping, buffers, accumulation."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from econtrol_equations import Papers, top_k
from four_quadratics import A, B, fit
from lightning.pytorch.plugins import MixedPrecision
from lora_networks import with_lora
from server_equations import at_worst_point, clipped, rows
from single_fit import check_fit
from strategies import test_drift, test_servers
from torch.amp import GradScaler
from torch.optim import SGD

import lightning_fed as fed
from lightning_fed.compression import TopK
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.testing.check import RATES
from lightning_fed.testing.training import train

MAX_NORM = 0.4  # clips some updates, but not all


@pytest.mark.filterwarnings("error:.*bypasses server_optimizer")
@pytest.mark.parametrize(
    ("make", "equations", "sent"),
    [case for case in test_servers.CASES + test_drift.CASES if case.id not in ("diloco", "scheduled")],
)
def test_a_server_optimizer_of_rate_one_changes_nothing(make, equations, sent):
    """An optimizer updates the global model in place. The cohort is not half of the clients, unlike in a full check."""
    check_fit(make, equations, sent, server_optimizer=partial(SGD, lr=1.0), cohort_size=4)


def with_clipped_update(model, start):
    return replace(model, weights=start.weights + clipped(model.weights - start.weights, MAX_NORM))


def test_dfedsam_with_clipping_statistics_and_a_changing_topology():
    def equations(problem):
        def sam(y, minibatch):
            return at_worst_point(problem, y, (problem.normalized(minibatch[0]), minibatch[1]), 0.15)

        x, found = [problem.initial] * problem.num_clients, []
        for round in range(problem.rounds):
            x = [with_clipped_update(problem.train(x_i, i, round, gradient=sam), x_i) for i, x_i in enumerate(x)]
            for step in (2 * round, 2 * round + 1):
                x = [problem.average([x[i], x[i - 2 ** (step % 3)]], np.full(2, 0.5)) for i in range(len(x))]
            found.append(x)
        return {"main": found}

    def sent(problem, round):
        return 2 * problem.num_clients * (problem.start.nbytes + problem.statistics_bytes)

    options = {"topology": "one-peer-exponential", "rho": 0.15, "gossip_steps": 2, "max_update_norm": MAX_NORM}
    check_fit(fed.DFedSAMStrategy, equations, sent, norm=True, **options)


def test_fed_econtrol_with_clipping_statistics_and_nesterov_momentum():
    """With ``foreach``, the default on GPUs, SGD adds the momentum to its gradient in place."""

    def equations(problem):
        papers, N = Papers("econtrol", partial(top_k, ratio=0.3), eta=0.2), problem.num_clients
        x, m, found = problem.initial, 0, []
        for round in range(problem.rounds):
            y = [with_clipped_update(problem.train(x, i, round), x) for i in range(N)]
            h = papers.estimate(x.weights - [y_i.weights for y_i in y])
            m = 0.6 * m + h
            found.append(x := replace(problem.average(y, np.full(N, 1 / N)), weights=x.weights - 0.7 * (h + 0.6 * m)))
        return {"global": found}

    make = partial(fed.FedEControlStrategy, TopK(0.3), eta=0.2, max_update_norm=MAX_NORM)
    nesterov = partial(SGD, lr=0.7, momentum=0.6, nesterov=True, foreach=True)
    check_fit(make, equations, norm=True, server_optimizer=nesterov)


def test_feddyn_accumulates_the_clipped_updates():
    """Otherwise the server's h is not the mean of the h_i, and the fixed point is not the optimum."""

    def equations(problem):
        x, h, found = problem.start, np.zeros((problem.num_clients, len(problem.start))), []
        for round in range(problem.rounds):
            S = problem.cohort(round)
            ys = [problem.local_sgd(x, i, round, lambda g, y, z=x - h[i]: g + 0.2 * (y - z)) for i in S]
            updates = [clipped(y - x, MAX_NORM) for y in ys]
            h[S] += updates
            found.append(x := x + np.mean(updates, axis=0) + h.mean(axis=0))
        return np.stack(found)

    check_fit(fed.FedDynStrategy, equations, rows(2), alpha=0.2, max_update_norm=MAX_NORM, cohort_size=4)


def test_scaffold_accumulates_the_clipped_changes():
    def equations(problem):
        x, c, found = problem.start, np.zeros((problem.num_clients, len(problem.start))), []
        for round in range(problem.rounds):
            mean, updates = c.mean(axis=0), []
            for i in problem.cohort(round):
                y = problem.local_sgd(x, i, round, lambda g, _, shift=mean - c[i]: g + shift)
                change = (x - y) / (len(problem.minibatches(i, round)) * problem.rates) - mean
                factor = min(1, MAX_NORM / np.linalg.norm(y - x))
                c[i] += factor * change
                updates.append(factor * (y - x))
            found.append(x := x + np.mean(updates, axis=0))
        return np.stack(found)

    check_fit(fed.ScaffoldStrategy, equations, rows(4), max_update_norm=MAX_NORM, cohort_size=4)


@pytest.mark.parametrize("make", [fed.ScaffoldMStrategy, fed.FedGammaStrategy, fed.FedSMOOStrategy])
def test_server_state_stays_the_mean_of_the_clients_under_clipping(make):
    strategy = make(num_clients=4, max_update_norm=0.01)
    fit(strategy)
    mean, own = (strategy.h, strategy.h_i) if make is fed.FedSMOOStrategy else (strategy.c, strategy.c_i)
    np.testing.assert_allclose(mean, own.mean(dim=0), atol=1e-12)


@pytest.mark.parametrize("options", [{}, {"max_update_norm": 1e3}], ids=["with the model", "separately"])
def test_statistics_are_averaged_by_samples(options):
    def equations(problem):
        x, found = problem.initial, []
        for round in range(problem.rounds):
            S = problem.cohort(round)
            found.append(x := problem.average([problem.train(x, i, round) for i in S], problem.weights(S)))
        return {"global": found}

    check_fit(fed.FedAvgStrategy, equations, norm=True, cohort_size=4, **options)


OWN_BYTE_COUNTS = {
    "ferret": partial(fed.FerretStrategy, num_bases=12),
    "flexlora": lambda **federation: with_lora(fed.FlexLoRAStrategy(**federation)),
    "ccvr": partial(fed.CCVRStrategy, calibration_epochs=1),
    "ggeur": partial(fed.GGEURStrategy, cross_domain=0.4, cohort_size=2),
    "fedbuff": lambda **federation: fed.FedBuffStrategy(2, clock=fed.VirtualClock(), **federation),
    "final merge": partial(fed.PairwiseGossipStrategy, final_merge=True),
}


@pytest.mark.parametrize("name", OWN_BYTE_COUNTS)
def test_local_statistics_cost_no_bytes(name):
    make = partial(OWN_BYTE_COUNTS[name], num_clients=6, seed=0, local_steps=1, rounds_per_epoch=1)
    local, without = make(float_buffers="local"), make()
    train(local, RATES, norm=True)
    train(without, RATES)
    assert local.exchange.total_bytes == without.exchange.total_bytes > 0


WITH_OWN_RULES = ["DFedSAM", "FedGamma", "FedSpeed", "FedSMOO", "MoFedSAM", "FedAMD", "PFedMe"]


@pytest.mark.parametrize("name", WITH_OWN_RULES)
def test_a_local_rule_runs_beside_that_of_the_algorithm(name):
    seen = []

    class Record(LocalRule):
        def correct(self, g, y, local):
            seen.extend((client, local.step) for client in local.clients)

    fit(getattr(fed, f"{name}Strategy")(num_clients=4, local_steps=2, rounds_per_epoch=1, local_rule=Record()))
    assert sorted(seen) == [(client, step) for client in range(4) for step in range(2)]


ONE_STEP = {"num_clients": 4, "local_steps": 1, "rounds_per_epoch": 1}


def test_fedsmoo_compares_its_duals_with_whole_gradients_under_accumulation():
    """Every minibatch has the same gradient here, and the duals are not zero from the second step on."""
    options = {"rho": 0.9, **ONE_STEP, "local_steps": 3}
    found = fit(fed.FedSMOOStrategy(**options), accumulate_grad_batches=3)
    np.testing.assert_allclose(found, fit(fed.FedSMOOStrategy(**options)), rtol=0, atol=1e-10)


@pytest.mark.parametrize("name", [*WITH_OWN_RULES, "Scaffold", "FedDyn", "FedCM"])
def test_loss_scaling_does_not_change_corrected_gradients(name):
    """Autocast leaves float64 alone, so only the scale differs. It doubles at each step of a client."""
    make = partial(getattr(fed, f"{name}Strategy"), num_clients=4, local_steps=2, rounds_per_epoch=2, seed=0)
    scaled = MixedPrecision("16-mixed", "cpu", GradScaler("cpu", init_scale=64.0, growth_interval=1))
    np.testing.assert_allclose(fit(make(), precision=None, plugins=[scaled]), fit(make()), rtol=0, atol=1e-10)


def test_pfedme_takes_inner_steps_along_whole_gradients_under_accumulation():
    theta, gradients = np.zeros_like(B), []
    for _ in range(3):
        theta = theta - 0.2 * (A[:, None] * (theta - B) + 1.5 * theta)
        gradients.append(-1.5 * theta)
    found = fit(fed.PFedMeStrategy(lam=1.5, inner_steps=1, personal_lr=0.2, **ONE_STEP), accumulate_grad_batches=3)
    np.testing.assert_allclose(found, -0.1 * np.mean(gradients, axis=0), rtol=0, atol=1e-10)
