"""Poisson cohorts, adaptive clipping and DIFF2 against their equations."""

import copy
import gc
import math
import pickle
import warnings
import weakref
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from opacus.accountants.analysis.rdp import compute_rdp, get_privacy_spent
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lightning_fed import (
    AdaptiveClipping,
    DIFF2Strategy,
    FedAvgStrategy,
    FedHyperStrategy,
    ServerStrategy,
    UserLevelPrivacy,
    VirtualClock,
)
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.privacy import PoissonSample, Secret
from lightning_fed.strategies.server.aggregation import EarlierFits
from lightning_fed.strategies.server.diff2_noise import smoothness_for

CLIP, NOISE, SEED = 0.4, 0.7, 742  # a seed whose cohorts include empty ones
SECRET = Secret.draw(SEED)


def private(**settings):
    defaults = {"clip": CLIP, "noise_multiplier": NOISE, "delta": 1e-3, "secret_seed": SEED}
    return UserLevelPrivacy(**defaults | settings)


def clipped(vector, bound):
    return vector * min(1, bound / np.linalg.norm(vector))


@pytest.mark.parametrize(("sampling", "adapts"), [("poisson", False), ("fixed", True), ("poisson", True)])
def test_dp_fedavg_follows_the_equations(sampling, adapts, check_algorithm):
    sizes, bits, expected_size = [], set(), 2 if sampling == "poisson" else None

    def equations(problem):
        x, bound, models = problem.start, CLIP, []
        for round in range(problem.rounds):
            updates = [problem.local_sgd(x, client, round) - x for client in problem.cohort(round)]
            size, noise = expected_size or len(updates), SECRET.noise(round, len(x) + 1)
            multiplier = (NOISE**-2 - (2 * 0.9) ** -2) ** -0.5 if adapts else NOISE
            x = x + (sum(clipped(update, bound) for update in updates) + multiplier * bound * noise[:-1]) / size
            within = [np.linalg.norm(update) <= bound for update in updates]
            if adapts:
                bound *= math.exp(-0.3 * ((sum(within) - len(within) / 2 + 0.9 * noise[-1]) / size + 0.5 - 0.6))
            sizes.append(len(updates))
            bits.update(within)
            models.append(x)
        return np.stack(models)

    def make(**federation):
        adaptive = AdaptiveClipping(quantile=0.6, lr=0.3, count_noise=0.9) if adapts else None
        federation |= {"cohort_size": expected_size} if expected_size else {}
        return FedAvgStrategy(
            weighting="uniform", privacy=private(sampling=sampling, adaptive_clipping=adaptive), **federation
        )

    def sent(problem, round):
        return len(problem.cohort(round)) * (2 * 8 * len(problem.start) + adapts)

    check_algorithm(make, equations, sent, leave_out=["BatchNorm"])
    assert bits == {True, False} and (sampling == "fixed" or (0 in sizes and max(sizes) > 2))


def test_poisson_cohorts_are_independent_draws():
    rule = PoissonSample(5)
    rule.secret = SECRET
    present = np.array([np.isin(range(20), rule.cohort(round, 20, 0)) for round in range(2000)])
    assert np.abs(present.mean(axis=0) - 0.25).max() < 0.04
    assert present.sum(axis=1).var() == pytest.approx(20 * 0.25 * 0.75, rel=0.1)


def test_poisson_epsilon_is_that_of_an_independent_accountant():
    orders = [*range(2, 64)]  # the best order is an integer here
    rdp = compute_rdp(q=0.01, noise_multiplier=2.0, steps=100, orders=orders)
    expected, _ = get_privacy_spent(orders=orders, rdp=rdp, delta=1e-5)
    for adaptive in (None, AdaptiveClipping()):
        privacy = private(noise_multiplier=2.0, delta=1e-5, sampling="poisson", adaptive_clipping=adaptive)
        assert privacy.epsilon(100, 10, 1000) == pytest.approx(expected, abs=1e-10)


@pytest.mark.parametrize(("cohort_size", "count_noise"), [(10, 2.0), (1000, 50.0)])
def test_the_count_and_the_sum_together_have_the_stated_noise(cohort_size, count_noise):
    """One client moves the sum by C and the centered count by 1/2."""
    multiplier, sigma = AdaptiveClipping().split(2.0, cohort_size)
    assert sigma == count_noise and math.hypot(1 / multiplier, 0.5 / sigma) == pytest.approx(1 / 2.0, abs=1e-15)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(samples(6 * 5 * 4))


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("data", ["indexed", "loaders", "stream"])
def test_empty_cohorts_in_a_monitored_run_leave_the_step_count_unchanged(data, tmp_path):
    privacy = private(sampling="poisson", adaptive_clipping=AdaptiveClipping())
    strategy = FedAvgStrategy(2, num_clients=6, weighting="uniform", privacy=privacy, clock=VirtualClock())
    training, validation = loaders(clients(6))
    if data == "loaders":
        training = ClientLoaders([DataLoader(samples(10 + 2 * client), 4) for client in range(6)])
    elif data == "stream":
        training = DataLoader(Stream(), 4)
    strategy.epsilon = lambda: 0.0  # slow, and tested above
    trainer = silent_trainer(strategy, max_epochs=5, callbacks=[FederationMonitor(tmp_path, plots=False)])
    trainer.fit(Classifier(norm=False), training, validation)
    assert not len(strategy.federation.cohort_of(0)) and strategy.round == 5 and trainer.global_step == 5 * 5
    assert trainer.callback_metrics["fed/clip"] == pytest.approx(strategy.aggregation.clip)


def test_a_resume_keeps_the_mechanism(tmp_path):
    def run(resume=None, **settings):
        strategy = FedAvgStrategy(2, num_clients=6, weighting="uniform", privacy=private(**settings))
        trainer = silent_trainer(strategy, max_epochs=1)
        trainer.fit(Classifier(norm=False), *loaders(clients(6)), ckpt_path=resume)
        return trainer

    kinds = [{}, {"sampling": "poisson"}, {"adaptive_clipping": AdaptiveClipping()}]
    for saved in kinds:
        run(**saved).save_checkpoint(tmp_path / "run.ckpt")
        for other in (kind for kind in kinds if kind != saved):
            with pytest.raises(ValueError, match="checkpoint"):
                run(tmp_path / "run.ckpt", **other)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: private(adaptive_clipping=AdaptiveClipping(count_noise=NOISE / 2)), "Raise it above 0.35"),
        (lambda: FedAvgStrategy(weighting="uniform", privacy=private(sampling="poisson")), "Set cohort_size"),
        (lambda: DIFF2Strategy(privacy=private(adaptive_clipping=AdaptiveClipping())), "plain average"),
        (lambda: DIFF2Strategy(cohort_size=2), "full participation"),
        (lambda: DIFF2Strategy(max_update_norm=1.0), "max_update_norm"),
    ],
)
def test_unsupported_settings(make, message):
    with pytest.raises(ValueError, match=message):
        make()


@pytest.mark.parametrize(("is_private", "smoothness"), [(True, 0.3), (True, None), (False, None)])
def test_diff2_follows_the_equations(is_private, smoothness, check_algorithm):
    def equations(problem):
        x, before, v, models = problem.start, None, None, []
        c2 = smoothness or 0.5 / math.sqrt(3 - 1) * 6 / (0.5 * NOISE * math.sqrt(len(x)))

        def gradients(x, round):
            steps = [len(problem.minibatches(i, round)) for i in range(6)]
            return np.array([(x - problem.local_sgd(x, i, round)) / (steps[i] * problem.rates) for i in range(6)])

        for round in range(problem.rounds):
            if not is_private:
                v = gradients(x, round).mean(axis=0)
            else:
                g, bound = gradients(x, round), CLIP
                if round % 3:
                    g, bound = g - gradients(before, round - 1), c2 * np.linalg.norm(x - before)
                total = sum(clipped(each, bound) for each in g) + NOISE * bound * SECRET.noise(round, len(x))
                v = (v if round % 3 else 0) + total / 6
            before, x = x, x - 0.5 * v
            models.append(x)
        return np.stack(models)

    def make(**federation):
        privacy = private() if is_private else None
        return DIFF2Strategy(restart_every=3, smoothness=smoothness, server_lr=0.5, privacy=privacy, **federation)

    leave_out = ["sampled cohort", *["BatchNorm"] * is_private]
    check_algorithm(make, equations, lambda problem, round: 6 * 2 * 8 * len(problem.start), leave_out)


class Quadratic(LightningModule):
    def __init__(self):
        super().__init__()
        self.x, self.path = nn.Parameter(torch.zeros(2)), []

    def training_step(self, batch, batch_idx):
        return (batch[0] / 2 * (self.x - batch[1]).square().sum(dim=1)).mean()

    def on_train_epoch_end(self):
        self.path.append(self.x.tolist())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.parametrize(
    ("clip", "smoothness", "noise", "expected"),
    [
        (10, 2, 0, {6: (0.557178, 0.417884)}),  # gradient descent
        (1, 2, 0, {1: (0.082790, 0.051167), 4: (0.201855, 0.124753), 5: (0.254287, 0.163877), 6: (0.289678, 0.190285)}),
        (10, 1, 0, {1: (0.2, 0.15), 4: (0.526341, 0.394755), 6: (0.576261, 0.432196)}),
        (10, 2, 0.1, {1: (-0.1, 0.45), 4: (-0.243021, 1.055764), 6: (-0.263419, 0.214975)}),
    ],
)
def test_diff2_on_six_quadratics(clip, smoothness, noise, expected, monkeypatch):
    """Each client has one sample, so that clipping per client is clipping per sample."""
    draws = 6 * noise * np.array([(1, -1), (0.5, 0.5), (-1, 0), (0, 1), (1, 1), (-0.5, 0.5)])
    monkeypatch.setattr(Secret, "noise", lambda self, round, size: np.append(draws[round], 0))
    centers = torch.tensor([(1.0, 0), (0, 1), (2, 2), (-1, 0), (0, -1), (3, 1)])
    data = FederatedDataset(TensorDataset(torch.tensor([1, 2, 0.5, 1, 1, 1]), centers), [*np.arange(6)[:, None]])
    privacy = private(clip=clip, noise_multiplier=1.0)
    strategy = DIFF2Strategy(num_clients=6, restart_every=4, smoothness=smoothness, server_lr=0.3, privacy=privacy)
    silent_trainer(strategy, max_epochs=6, precision="64-true").fit(module := Quadratic(), DataLoader(data))
    for round, x in expected.items():
        assert module.path[round - 1] == pytest.approx(x, abs=5e-7)


@pytest.mark.parametrize("restart_every", [1, 2, 4, 1000])
@pytest.mark.parametrize("noise", [1e-6, 1.4, 1e3])
def test_the_default_smoothness_keeps_noise_from_lengthening_the_steps(noise, restart_every):
    smoothness = smoothness_for(None, noise, 0.25, restart_every)
    assert 0 < smoothness <= 4
    assert math.hypot(1, 0.25 * noise * smoothness) ** (restart_every - 1) < 1.14


@pytest.mark.parametrize(
    ("smoothness", "restart_every", "warns"), [(1.0, 4, True), (0.5, 4, False), (0.5, 8, True), (100.0, 1, False)]
)
def test_diff2_warns_before_training_if_noise_would_double_the_steps(smoothness, restart_every, warns):
    data = FederatedDataset(TensorDataset(torch.ones(2), torch.ones(2, 2)), [*np.arange(2)[:, None]])
    options = {"smoothness": smoothness, "restart_every": restart_every, "server_lr": 1.0}
    strategy = DIFF2Strategy(num_clients=2, privacy=private(noise_multiplier=2.0), **options)
    trainer = silent_trainer(strategy, max_epochs=1)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "With smoothness")
        with pytest.raises(UserWarning, match="Use smoothness=None") if warns else nullcontext():
            trainer.fit(Quadratic(), DataLoader(data))
    assert trainer.global_step == (not warns)


def test_diff2_sends_nothing_of_the_data_after_a_step_of_length_zero():
    strategy = DIFF2Strategy(num_clients=2, server_lr=1e-30, privacy=private())
    trainer = silent_trainer(strategy, max_epochs=1)
    trainer.fit(module := Classifier(norm=False), *loaders(clients(2)))
    first, trainer.fit_loop.max_epochs = strategy.v.clone(), 2
    trainer.fit(module, *loaders(clients(2)))
    assert strategy.round == 2 and strategy.aggregation.clip == 0 and torch.equal(strategy.v, first)


class Scheduled(Classifier):
    def __init__(self, interval):
        super().__init__(norm=False)
        self.interval = interval

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": self.interval}]


POISSON = {"local_steps": 2, "sampling": "poisson", "cohort_size": 3}


@pytest.mark.parametrize(
    ("interval", "options", "advances", "cause"),
    [
        ("step", {"num_clients": 1}, 6, None),
        ("step", {}, 8, "number of minibatches"),
        ("epoch", {}, 2, None),
        ("step", {"local_steps": 2}, 4, None),
        ("step", {"local_steps": 2, "schedule_by": "client_steps", "cohort_size": 2}, 8, None),
        ("step", POISSON, 4, None),
        ("step", POISSON | {"schedule_by": "client_steps"}, 12, "presence"),
    ],
)
def test_schedulers_run_and_warn_if_a_client_changes_the_rates_of_others(interval, options, advances, cause, recwarn):
    options = {"num_clients": 3, **options}
    privacy = private(sampling=options.pop("sampling", "fixed"))
    trainer = silent_trainer(FedAvgStrategy(weighting="uniform", privacy=privacy, **options), max_epochs=2)
    trainer.fit(Scheduled(interval), loaders(clients(options["num_clients"]))[0])  # 3, 3 and 4 minibatches
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(0.1 * 0.9**advances)
    found = [str(warning.message) for warning in recwarn if "epsilon does not hold" in str(warning.message)]
    assert [f"one client's {cause}" in text for text in found] == ([True] if cause else [])


def private_strategy():
    return FedAvgStrategy(num_clients=3, cohort_size=2, weighting="uniform", privacy=private())


def fit_privately(strategy, module, epochs, ckpt_path=None):
    trainer = silent_trainer(strategy, max_epochs=epochs)
    trainer.fit(module, loaders(clients(3))[0], ckpt_path=ckpt_path)
    return trainer


def test_epsilon_continues_in_later_fits_of_the_same_module(tmp_path, monkeypatch):
    strategy, module, notes = private_strategy(), Classifier(norm=False), []
    monkeypatch.setattr("lightning_fed.privacy.rank_zero_info", notes.append)
    after = [private().epsilon(rounds, 2, 3) for rounds in range(7)]
    fit_privately(strategy, module, 2)
    trainer = fit_privately(strategy, module, 1)
    assert strategy.epsilon() == strategy.measure(strategy.exchange)["epsilon"] == after[3]
    assert any(f"epsilon={after[3]} at delta=0.001 after 3 rounds" in note for note in notes)
    assert strategy.epsilon(1) == after[1] and strategy.epsilon(-1) == 0
    trainer.save_checkpoint(tmp_path / "second.ckpt")
    trainer.fit_loop.max_epochs = 2
    trainer.fit(module, loaders(clients(3))[0])
    assert strategy.epsilon() == after[4]
    for resuming, trained in ((private_strategy(), Classifier(norm=False)), (strategy, module)):
        fit_privately(resuming, trained, 2, tmp_path / "second.ckpt")
        assert resuming.epsilon() == after[4]
    fit_privately(strategy, module, 1)
    assert strategy.epsilon() == after[5]
    fit_privately(strategy, Classifier(norm=False), 1)
    assert strategy.epsilon() == after[1]
    fit_privately(strategy, module, 1)  # another module in between does not reset it
    assert strategy.epsilon() == after[6]


def test_a_later_fit_draws_new_noise_from_a_secret_seed():
    def noise_of_two_fits():
        strategy, module, noise = private_strategy(), Classifier(norm=False, lr=0.0), []
        for _ in range(2):
            before = nn.utils.parameters_to_vector(module.parameters()).detach()
            fit_privately(strategy, module, 1)
            noise.append((strategy.x - before).numpy() * 2 / (CLIP * NOISE))
        return noise

    first, second = noise = noise_of_two_fits()
    np.testing.assert_allclose(first, SECRET.noise(0, len(first)), atol=1e-5)
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.2 and second.std() == pytest.approx(1, abs=0.2)
    np.testing.assert_allclose(noise_of_two_fits(), noise, atol=1e-5)


def test_a_strategy_does_not_keep_the_modules_of_earlier_fits_alive():
    strategy, modules = private_strategy(), [Classifier(norm=False), Classifier(norm=False)]
    first = weakref.ref(modules[0])
    while modules:
        fit_privately(strategy, modules.pop(0), 1)
    gc.collect()
    assert first() is None


def test_the_rounds_of_earlier_modules_survive_pickling():
    fits, first = EarlierFits(), nn.Linear(1, 1)
    fits.switch_to(first, 0)
    fits.switch_to(nn.Linear(1, 1), 3)
    fits, first = copy.deepcopy(pickle.loads(pickle.dumps((fits, first))))
    fits.switch_to(first, 1)
    assert fits.rounds == 3


def test_the_private_mean_has_the_dtype_of_an_algorithms_state():
    strategy = FedHyperStrategy(num_clients=3, weighting="uniform", privacy=private())
    fit_privately(strategy, Classifier(norm=False, lr=0.0), 2)
    first, second = (SECRET.noise(round, len(strategy.x)) * CLIP * NOISE / 3 for round in range(2))
    assert strategy.a == pytest.approx(first @ second, abs=1e-5)


@pytest.mark.parametrize(("num_clients", "noise"), [(8, 2.0), (3, 4.0)])
def test_earlier_rounds_keep_their_cost_if_a_later_fit_has_more_clients_or_noise(num_clients, noise, tmp_path):
    def new_strategy():
        return FedAvgStrategy(2, weighting="uniform", privacy=private(sampling="poisson", noise_multiplier=2.0))

    def expected(later):
        orders = [*range(2, 64)]
        rdp = compute_rdp(q=2 / 3, noise_multiplier=2.0, steps=2, orders=orders)
        rdp += compute_rdp(q=2 / num_clients, noise_multiplier=noise, steps=later, orders=orders)
        return pytest.approx(get_privacy_spent(orders=orders, rdp=rdp, delta=1e-3)[0], rel=0.01)

    strategy, module, data = new_strategy(), Classifier(norm=False), loaders(clients(num_clients))[0]
    fit_privately(strategy, module, 2)
    strategy.privacy.noise_multiplier = noise
    (trainer := silent_trainer(strategy, max_epochs=1)).fit(module, data)
    assert strategy.epsilon() == expected(1)
    trainer.save_checkpoint(path := tmp_path / "second.ckpt")
    (resumed := new_strategy()).privacy.noise_multiplier = noise
    silent_trainer(resumed, max_epochs=2).fit(module, data, ckpt_path=path)
    assert resumed.epsilon() == expected(2)


@pytest.mark.parametrize("clipping", ["whole", "layers", "layers_by_size"])
def test_all_messages_of_an_upload_are_clipped_together(clipping):
    class TwoMessages(ServerStrategy):
        def server_step(self, rows):
            y, other = self.upload(rows, torch.ones_like(rows))
            found.append(torch.cat([y - self.x, other]).numpy())
            self.move_to(y)

    found, strategy = [], TwoMessages(cohort_size=1, weighting="uniform", privacy=private(clipping=clipping))
    fit_privately(strategy, Classifier(norm=False), 1)
    assert np.linalg.norm(found[0] - CLIP * NOISE * SECRET.noise(0, len(found[0]))) == pytest.approx(CLIP, abs=1e-4)


@pytest.mark.filterwarnings("ignore:a checkpoint within a round", "ignore:You're resuming")
def test_each_upload_of_a_round_has_its_own_noise_and_cost(tmp_path):
    class TwoUploads(ServerStrategy):
        phases = ("first", "second")

        def start_phase(self, phase, rows, exchange):
            if phase == "second":
                noise.append(self.upload(rows) - self.x)

        def server_step(self, rows):
            noise.append((y := self.upload(rows)) - self.x)
            self.move_to(y)

    noise, path = [], tmp_path / "between.ckpt"
    save = LambdaCallback(on_train_batch_end=lambda t, *_: t.global_step == 3 and t.save_checkpoint(path))
    for resumed in None, path:
        strategy = TwoUploads(local_steps=2, weighting="uniform", privacy=private())
        trainer = silent_trainer(strategy, max_epochs=2, callbacks=[save])
        with pytest.warns(UserWarning, match="several times per round"):
            trainer.fit(Classifier(norm=False, lr=0.0), loaders(clients(3))[0], ckpt_path=resumed)
        assert strategy.epsilon() == pytest.approx(private().epsilon(4, 3, 3))
    assert abs(np.corrcoef(noise[0], noise[1])[0, 1]) < 0.2
    torch.testing.assert_close(noise[4:], noise[1:4])
