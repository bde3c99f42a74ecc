"""Sample-level privacy against its equations and against plain Opacus; its secret, its budget and its sites."""

import copy
import math
import sys
import warnings

import numpy as np
import pytest
import site_runs
import torch
from federations import Classifier, FastClassifier, clients, loaders, samples, silent_trainer
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from opacus import PrivacyEngine
from opacus.accountants import RDPAccountant
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, GossipStrategy, SampleLevelPrivacy, UserLevelPrivacy
from lightning_fed.data import ClientLoaders
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.plan.randomness import Stream
from lightning_fed.modules.networks import lenet
from lightning_fed.privacy import Secret
from lightning_fed.testing.ranks import on_ranks

CLIP, NOISE, DELTA, SEED = 0.8, 1.3, 1e-3, 6  # a seed with empty minibatches
SECRET = Secret.draw(SEED)


def private(**settings):
    return SampleLevelPrivacy(**{"clip": CLIP, "noise_multiplier": NOISE, "delta": DELTA, **settings})


def weights(module):
    return parameters_to_vector(module.parameters()).detach().clone()


def sampled(size, rate, round, client, step):
    return np.flatnonzero(SECRET.generator(Stream.SHUFFLE, round, client, step).random(size) < rate)


def opacus_epsilon(rate, steps):
    accountant = RDPAccountant()
    accountant.history = [(NOISE, rate, steps)]
    return accountant.get_epsilon(DELTA)


def dp_sgd(problem, y, client, round, sizes):
    inputs, labels = problem.samples(client)
    steps = math.ceil(len(labels) / 4)
    for step in range(steps):
        generator = SECRET.torch_generator(Stream.PRIVACY, round, client, step)
        noise = [torch.randn(size, generator=generator, dtype=torch.float64) for size in (12, 4, 12, 3)]
        total = NOISE * CLIP * torch.cat(noise).numpy()
        sizes.append(len(chosen := sampled(len(labels), 1 / steps, round, client, step)))
        for sample in chosen:
            g = problem.gradient(y, (inputs[[sample]], labels[[sample]]))
            total += g * min(1, CLIP / (np.linalg.norm(g) + 1e-6))
        y = y - problem.rates * total / (len(labels) // steps)
    return y


def test_fedavg_follows_the_equations(check_algorithm):
    sizes = []

    def equations(problem):
        x, models = problem.start, []
        for round in range(problem.rounds):
            cohort = problem.cohort(round)
            x = problem.weights(cohort) @ [dp_sgd(problem, x, client, round, sizes) for client in cohort]
            models.append(x)
        return np.stack(models)

    check_algorithm(
        lambda **federation: FedAvgStrategy(sample_privacy=private(secret_seed=SEED), **federation),
        equations,
        lambda problem, round: 2 * len(problem.cohort(round)) * 8 * len(problem.start),
        leave_out=["waves", "BatchNorm"],
    )
    assert 0 in sizes and max(sizes) > 4


def test_gossip_follows_the_equations(check_algorithm):
    def equations(problem):
        rows, models = np.tile(problem.start, (6, 1)), []
        for round in range(problem.rounds):
            cohort, ring, rows = problem.cohort(round), np.zeros((6, 6)), rows.copy()
            for i in cohort:
                rows[i] = dp_sgd(problem, rows[i], i, round, [])
                ring[i, np.intersect1d([(i - 1) % 6, (i + 1) % 6], cohort)] = 1 / 3
            rows = (ring + np.diag(1 - ring.sum(axis=1))) @ rows
            models.append(rows)
        return np.stack(models)

    check_algorithm(
        lambda **federation: GossipStrategy(sample_privacy=private(secret_seed=SEED), **federation),
        equations,
        leave_out=["waves", "BatchNorm"],
    )


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("data", ["shared", "loaders", "images"])
def test_one_client_equals_plain_opacus(data):
    module, dataset = FastClassifier(norm=False, dropout=0.0, momentum=0.5).double(), samples(12)
    if data == "images":
        module.net, dataset = lenet().double(), TensorDataset(torch.randn(12, 1, 28, 28), torch.randint(10, (12,)))
    network, (features, labels) = copy.deepcopy(module.net), dataset.tensors
    strategy = FedAvgStrategy(num_clients=1, optimizer_state="keep", sample_privacy=private(secret_seed=SEED))
    loader = DataLoader(dataset, 2)
    silent_trainer(strategy, precision="64-true").fit(module, loader if data == "shared" else ClientLoaders([loader]))

    engine, sizes = PrivacyEngine(accountant="rdp"), []
    network, optimizer, _ = engine.make_private(
        module=network,
        optimizer=torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.5),
        data_loader=loader,
        noise_multiplier=NOISE,
        max_grad_norm=CLIP,
    )
    for round, step in np.ndindex(3, 6):
        sizes.append(len(chosen := sampled(12, 1 / 6, round, 0, step)))
        optimizer.generator = SECRET.torch_generator(Stream.PRIVACY, round, 0, step)
        optimizer.zero_grad()
        cross_entropy(network(features[chosen].double()), labels[chosen]).backward()
        optimizer.step()
    assert 0 in sizes
    torch.testing.assert_close(weights(module), weights(network), rtol=0, atol=1e-12)
    assert strategy.client_epsilons().tolist() == [engine.get_epsilon(DELTA)]


def test_the_noise_generator_is_a_twister_with_a_wholly_secret_state():
    generator, twister = SECRET.torch_generator(Stream.PRIVACY, 0), np.random.MT19937()
    key = generator.get_state().numpy().view(np.uint64)[3:627]
    other = SECRET.torch_generator(Stream.PRIVACY, 1).get_state().numpy().view(np.uint64)[3:627]
    assert (key != other).all()
    twister.state = {"bit_generator": "MT19937", "state": {"key": key.astype(np.uint32), "pos": 624}}
    drawn = torch.empty(700, dtype=torch.int32).random_(generator=generator)
    assert drawn.tolist() == (twister.random_raw(700) % 2**31).tolist()


class Watch(Callback):
    """Records what could be derived from the shared seed, and the gradients that hooks see."""

    def __init__(self):
        self.batches, self.seeds, self.gradients, self.losses = [], [], [], []

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        self.batches.append(batch[0].sum().item())

    def on_after_backward(self, trainer, module):
        self.seeds.append(torch.initial_seed())
        self.gradients.append(torch.cat([parameter.grad.flatten() for parameter in module.parameters()]))

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.losses.append(outputs["loss"].item())


def test_equal_seeds_and_resumes_share_no_randomness(tmp_path):
    def run(epochs, resume=None):
        torch.manual_seed(0)
        strategy = FedAvgStrategy(num_clients=2, seed=0, sample_privacy=private(noise_multiplier=1e3))
        trainer = silent_trainer(strategy, max_epochs=epochs, callbacks=[watch := Watch()])
        trainer.fit(FastClassifier(norm=False, lr=1e-5), DataLoader(samples(64), 16), ckpt_path=resume)
        return trainer, watch

    trainer, first = run(1)
    trainer.save_checkpoint(path := tmp_path / "run.ckpt")
    watches = [first, run(1)[1], run(2, path)[1], run(2, path)[1]]
    for name in ("batches", "seeds"):
        values = [value for watch in watches for value in getattr(watch, name)]
        assert len(set(values)) == len(values) > 0
    noise = torch.stack([gradient for watch in watches for gradient in watch.gradients]) * 16 / (1e3 * CLIP)
    assert abs(noise.std() - 1) < 0.1 and (torch.corrcoef(noise) - torch.eye(len(noise))).abs().max() < 0.45
    assert np.isnan(first.losses).all()
    key = trainer.strategy.federation.local_privacy._secret.key
    for file in (file for file in tmp_path.rglob("*") if file.is_file()):
        assert key not in file.read_bytes() and key.hex().encode() not in file.read_bytes()


def test_each_client_has_an_accountant_that_survives_a_resume(tmp_path):
    def run(epochs, resume=None, **settings):
        strategy = FedAvgStrategy(**{"num_clients": 3, "cohort_size": 2, "sample_privacy": private(), **settings})
        trainer = silent_trainer(strategy, max_epochs=epochs)
        trainer.fit(Classifier(norm=False), *loaders(clients(3, 8, 4)), ckpt_path=resume)
        return trainer

    run(2).save_checkpoint(path := tmp_path / "run.ckpt")
    trainer = run(4, path)
    turns = np.bincount(np.concatenate([trainer.strategy.federation.cohort_of(round) for round in range(4)]))
    expected = [opacus_epsilon(1 / steps, steps * taken) for steps, taken in zip((2, 3, 4), turns)]
    assert trainer.strategy.client_epsilons().tolist() == expected
    assert trainer.callback_metrics.keys() == {"fed/sample_epsilon", "val/loss", "val/acc"}
    assert trainer.callback_metrics["fed/sample_epsilon"] == pytest.approx(max(expected))
    for other in (None, private(noise_multiplier=9.0)):
        with pytest.raises(ValueError, match="has sample_privacy="):
            run(4, path, sample_privacy=other)
    run(1, sample_privacy=None).save_checkpoint(path)
    with pytest.raises(ValueError, match="has sample_privacy=None"):
        run(2, path)


def test_an_exhausted_budget_stops_all_ranks_with_a_checkpoint(tmp_path):
    budget = (opacus_epsilon(1 / 2, 6) + opacus_epsilon(1 / 2, 8)) / 2  # three rounds of client 0
    assert opacus_epsilon(1 / 3, 9) < budget

    def run(max_epsilon, devices=1, resume=None):
        strategy = GossipStrategy(num_clients=2, rounds_per_epoch=2, sample_privacy=private(max_epsilon=max_epsilon))
        trainer = silent_trainer(strategy, devices, default_root_dir=tmp_path)
        trainer.fit(FastClassifier(norm=False), *loaders(clients(2, 8, 4)), ckpt_path=resume)
        return [strategy.round, strategy.client_epsilons()[0]]

    assert on_ranks(2, lambda: run(budget, devices=2)) == [[3, opacus_epsilon(1 / 2, 6)]] * 2
    with pytest.raises(ValueError, match=r"Round 3 would take client \d to epsilon"):
        run(budget, resume=tmp_path / "budget-exhausted.ckpt")
    rounds, epsilon = run(100.0, resume=tmp_path / "budget-exhausted.ckpt")
    assert rounds > 3 and epsilon == opacus_epsilon(1 / 2, 2 * rounds)
    with pytest.raises(ValueError, match="Round 0 would take client"):
        run(0.1)


@pytest.mark.parametrize("options", [{}, {"local_steps": 2}, {"rounds_per_epoch": 2}])
def test_accumulated_minibatches_equal_a_large_one(options):
    def run(batch_size, parts):
        torch.manual_seed(0)
        strategy = FedAvgStrategy(num_clients=2, sample_privacy=private(secret_seed=SEED), **options)
        module, sizes = FastClassifier(norm=False, momentum=0.5), []
        module.on_train_batch_start = lambda batch, batch_idx: sizes.append(len(batch[0]))
        trainer = silent_trainer(strategy, max_epochs=2, accumulate_grad_batches=parts)
        trainer.fit(module, DataLoader(clients(2, 20, 16), batch_size))  # five and nine small minibatches
        return weights(module), strategy.client_epsilons().tolist(), sizes

    (found, epsilons, small), (expected, expected_epsilons, large) = run(4, 3), run(12, 1)
    torch.testing.assert_close(found, expected)
    assert epsilons == expected_epsilons and sum(small) == sum(large) and max(small) < max(large)


def fit_to_target(resume=None, **settings):
    torch.manual_seed(0)
    privacy = private(noise_multiplier=None, target_epsilon=3.0, secret_seed=SEED)
    trainer = silent_trainer(FedAvgStrategy(num_clients=3, cohort_size=2, sample_privacy=privacy), **settings)
    trainer.fit(FastClassifier(norm=False), DataLoader(clients(3, 8, 4), 4), ckpt_path=resume)
    return trainer


def test_a_target_epsilon_is_met_at_max_steps():
    assert 2.98 < fit_to_target(max_epochs=-1, max_steps=9).strategy.client_epsilons().max() <= 3


def test_a_target_epsilon_is_met_also_after_a_resume_within_an_optimizer_step(tmp_path):
    class Save(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            if (trainer.current_epoch, batch_idx) == (1, 0):
                trainer.save_checkpoint(path)

    path, settings = tmp_path / "run.ckpt", {"accumulate_grad_batches": 2}
    whole, resumed = fit_to_target(callbacks=[Save()], **settings), fit_to_target(path, **settings)
    assert 2.98 < whole.strategy.client_epsilons().max() <= 3
    assert whole.strategy.client_epsilons().tolist() == resumed.strategy.client_epsilons().tolist()
    assert torch.equal(weights(whole.lightning_module), weights(resumed.lightning_module))
    with pytest.raises(ValueError, match="chosen for a shorter run"):
        fit_to_target(path, max_epochs=9, **settings)


def test_a_target_epsilon_that_cannot_be_met():
    with pytest.raises(ValueError, match=r"target_epsilon=0.01 cannot be reached.* at least 0.028"):
        private(noise_multiplier=None, target_epsilon=0.01)
    with pytest.raises(ValueError, match="exactly one"):
        private(target_epsilon=3.0)
    with pytest.raises(ValueError, match="max_epochs or max_steps"):
        fit_to_target(max_epochs=-1)


@pytest.mark.parametrize("fails", [False, True])
def test_the_module_is_as_it_was(fails):
    def traces(module):
        hooks = [(len(m._forward_hooks), len(m._backward_hooks), m._is_full_backward_hook) for m in module.modules()]
        return hooks, [vars(each).keys() - {"_trainer"} for each in (module, *module.net, *module.parameters())]

    class Failing(Callback):
        def on_train_batch_end(self, *_):
            raise KeyError

    module = FastClassifier(norm=False)
    module.net[2] = torch.nn.ReLU(inplace=True)
    before, start = traces(module), weights(module)
    trainer = silent_trainer(GossipStrategy(num_clients=2, sample_privacy=private()), callbacks=[Failing()] * fails)
    with pytest.raises(KeyError) if fails else warnings.catch_warnings():
        trainer.fit(module, DataLoader(samples(16), 4))
    assert traces(module) == before and module.net[2].inplace and not torch.equal(weights(module), start)


def test_workers_load_the_same_minibatches():
    def run(workers):
        torch.manual_seed(0)
        strategy = FedAvgStrategy(num_clients=2, sample_privacy=private(secret_seed=SEED))
        module, loader = FastClassifier(norm=False), DataLoader([*samples(16)], 2, num_workers=workers)
        silent_trainer(strategy, max_epochs=1).fit(module, loader)
        return weights(module)

    assert torch.equal(run(0), run(1))


def test_a_missing_opacus_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "opacus", None)
    with pytest.raises(ImportError, match="pip install opacus"):
        private()


class Logging(site_runs.Net):
    def on_train_epoch_end(self):
        self.log("train/collected", 1.0)


class LoggingCallback(Callback):
    def on_train_epoch_end(self, trainer, module):
        module.log("train/of_callback", 1.0)


def check_local_buffers_under_user_level_privacy(site):
    """Site 0 keeps its buffer constant, and site 1 writes its data into it."""

    class Tracking(site_runs.Net):
        def forward(self, features):
            self.mean.lerp_(features.mean(), site / 2)
            return super().forward(features)

    (module := Tracking()).register_buffer("mean", torch.tensor(0.1))
    privacy = UserLevelPrivacy(CLIP, NOISE, DELTA)
    strategy = FedAvgStrategy(data="own", weighting="uniform", float_buffers="local", privacy=privacy)
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        site_runs.trainer_of(strategy).fit(module, site_runs.training_loader(site))
    assert any("a site saves its own" in str(each.message) for each in found) == (module.mean != 0.1) == bool(site)


def train_site(site):
    check_local_buffers_under_user_level_privacy(site)
    sent, gather = [], Ranks._gather_bytes
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ranks, "_gather_bytes", lambda self, content: sent.append(content) or gather(self, content))
        patch.setattr(Secret, "draw", lambda seed: SECRET)  # sites may not use secret_seed
        strategy, module = FedAvgStrategy(data="own", sample_privacy=private(max_epsilon=6.0)), Logging(dropout=0.2)
        trainer = site_runs.trainer_of(strategy, 9, [LoggingCallback(), ModelCheckpoint("saved")])
        trainer.fit(module, site_runs.training_loader(site), site_runs.validation_loader(site))
        result = site_runs.weights_of(module), strategy.client_epsilons().tolist(), strategy.round
    assert sent and not any(word in text for text in sent for word in (b"train/", SECRET.key.hex().encode()))
    return result


@pytest.mark.integration
def test_sites_equal_their_simulation_and_send_no_training_metrics(tmp_path):
    strategy = FedAvgStrategy(num_clients=2, sample_privacy=private(max_epsilon=6.0, secret_seed=SEED))
    module = Logging(dropout=0.2)
    site_runs.trainer_of(strategy, 9, default_root_dir=tmp_path).fit(module, ClientLoaders(site_runs.training_loader))
    for site, (found, epsilons, rounds) in enumerate(site_runs.run_sites((1, 1), tmp_path, train_site)):
        assert site_runs.distance(found, site_runs.weights_of(module)) < 1e-6
        assert epsilons == strategy.client_epsilons().tolist() and 1 < rounds == strategy.round < 9
        assert (tmp_path / f"site{site}/saved/budget-exhausted.ckpt").exists()


@pytest.mark.parametrize("replaces", [False, True])
def test_parameters_that_a_hook_gives_to_the_optimizer_are_trained(replaces):
    class Growing(FastClassifier):
        def configure_optimizers(self):
            return torch.optim.SGD(self.net[0].parameters(), lr=0.1)

        def on_train_epoch_start(self):
            if replaces:
                self.trainer.optimizers = [super().configure_optimizers()]
            else:
                self.trainer.optimizers[0].add_param_group({"params": self.net[4].parameters()})

    growing, whole = Growing(norm=False), FastClassifier(norm=False)
    growing.load_state_dict(whole.state_dict())
    for module in (growing, whole):
        strategy = FedAvgStrategy(num_clients=2, sample_privacy=private(secret_seed=SEED))
        silent_trainer(strategy, max_epochs=1).fit(module, DataLoader(samples(16), 4))
    torch.testing.assert_close(weights(growing), weights(whole))


def test_a_later_fit_draws_new_noise_from_a_secret_seed_and_resumes(tmp_path):
    def new_strategy():
        return FedAvgStrategy(num_clients=2, sample_privacy=private(secret_seed=SEED))

    strategy, module, data, moves = new_strategy(), FastClassifier(norm=False), DataLoader(samples(16), 4), []
    for _ in range(2):
        before = weights(module)
        (trainer := silent_trainer(strategy, max_epochs=1)).fit(module, data)
        moves.append((weights(module) - before).numpy())
    assert abs(np.corrcoef(moves)[0, 1]) < 0.3
    trainer.save_checkpoint(path := tmp_path / "second.ckpt")
    trainer.fit_loop.max_epochs = 2
    trainer.fit(module, data)
    silent_trainer(new_strategy(), max_epochs=2).fit(resumed := FastClassifier(norm=False), data, ckpt_path=path)
    assert torch.equal(weights(resumed), weights(module))
