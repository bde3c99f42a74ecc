"""Deprecated strategy keywords and subclass hooks train the same weights as their replacements."""

import pickle
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.compat.api import gossip_methods
from lightning_fed.compression import TopK
from lightning_fed.federation.steps.rules import LocalRule, Proximal, SharpnessAwareRule
from lightning_fed.proximal import L1Norm

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated")


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 2)

    def training_step(self, batch, batch_idx):
        return (self.layer(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


def train(strategy, epochs=3, resume=None, save=None):
    torch.manual_seed(0)
    data = DataLoader(TensorDataset(torch.randn(48, 3), torch.randn(48, 2)), batch_size=3)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = Trainer(strategy=strategy, max_epochs=epochs, accelerator="cpu", devices=1, **quiet)
    trainer.fit(module := Regression(), data, ckpt_path=resume)
    if save:
        trainer.save_checkpoint(save)
    return module.state_dict()


class CustomEControl(fed.EControlStrategy):
    pass


TOP, STEP = {"compressor": TopK(0.5)}, {"local_steps": 1}
SERVER = {"local_steps": 2, "optimizer_state": "keep", "server_optimizer": partial(torch.optim.SGD, lr=0.5)}
CHOCO_SAM = partial(fed.ChocoStrategy, local_rule=SharpnessAwareRule(0.2))
ROUNDS = partial(fed.FedEControlStrategy, rounds_per_epoch="pass")


def gossip(method, new):
    return partial(fed.GossipStrategy, "ring", 1, method=method), partial(new, rounds_per_epoch=1)


@pytest.mark.parametrize(
    ("old", "new", "settings"),
    [
        (*gossip("average", fed.GossipStrategy), {}),
        (*gossip("choco", fed.ChocoStrategy), {**TOP, "gamma": 0.6, "start": "model"}),
        (*gossip("beer", fed.BEERStrategy), TOP | STEP),
        (*gossip("tracking", fed.DSGTStrategy), {**STEP, "proximal": L1Norm(0.1)}),
        (*gossip("tracking", fed.CDProxSGTStrategy), TOP | STEP),
        (partial(fed.DFedSAMStrategy, rho=0.2, method="choco"), CHOCO_SAM, TOP),
        (partial(fed.EControlStrategy, local_steps=1, optimizer_state="keep"), partial(fed.EControlStrategy), TOP),
        (fed.EControlStrategy, ROUNDS, {**TOP, "local_steps": None}),
        (CustomEControl, ROUNDS, TOP | SERVER),
    ],
)
def test_old_keywords_select_the_new_strategy(old, new, settings):
    with pytest.warns(DeprecationWarning, match=f"use `?{new.func.__name__}") as caught:
        strategy = old(num_clients=4, **settings)
    assert caught[0].filename == __file__
    spawned = pickle.loads(pickle.dumps(strategy))
    assert_close(train(spawned), train(new(num_clients=4, **settings)), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        gossip("choco", fed.ChocoStrategy),
        (partial(fed.DFedSAMStrategy, method="average", gamma=0.3, compressor=None), fed.DFedSAMStrategy),
        (partial(fed.EControlStrategy, local_steps=2), partial(ROUNDS, local_steps=2)),
    ],
)
def test_a_run_resumes_under_the_other_spelling(old, new, tmp_path):
    expected = train(new(num_clients=4))
    train(old(num_clients=4), 1, save=tmp_path / "1.ckpt")
    train(new(num_clients=4), 2, resume=tmp_path / "1.ckpt", save=tmp_path / "2.ckpt")
    assert_close(train(old(num_clients=4), resume=tmp_path / "2.ckpt"), expected)


@pytest.mark.parametrize(
    ("strategy", "settings", "message"),
    [
        (fed.GossipStrategy, TOP, "ChocoStrategy"),
        (fed.GossipStrategy, {"method": "chocco"}, "not one of"),
        (fed.GossipStrategy, {"method": "beer", "proximal": L1Norm(0.1)}, "CDProxSGTStrategy"),
        (fed.DSGTStrategy, {"gamma": 0.5}, "unexpected keyword"),
        (fed.EControlStrategy, {"server_optimizer": torch.optim.SGD}, "FedEControlStrategy"),
    ],
)
def test_old_keywords_that_do_not_apply_are_rejected(strategy, settings, message):
    with pytest.raises((ValueError, TypeError), match=message):
        strategy(**settings)


@pytest.mark.parametrize(
    ("base", "settings"),
    [
        (fed.GossipStrategy, {"method": "choco", **TOP}),
        (fed.FedAvgStrategy, {"float_buffers": "local"}),  # `client_matrices` has always needed `keeps_rows`
        (fed.MoDeSTStrategy, {"sample_size": 3}),
    ],
)
def test_old_state_hooks_are_saved_and_restored(base, settings, tmp_path):
    class Parent(base):
        version = 1

        def setup_algorithm(self, bank, exchange):
            super().setup_algorithm(bank, exchange)
            self.drift, self.seen = bank.consensus[0].clone(), torch.zeros(4, 1)

        def mix(self, rows, exchange):
            self.drift = self.drift / 2
            self.seen += 0.1
            super().mix(rows.add_(self.drift * self.seen.mean()), exchange)

        def algorithm_state(self):
            return {**super().algorithm_state(), "drift": self.drift.clone()}

        def load_algorithm_state(self, state):
            super().load_algorithm_state(state)
            self.drift = state["drift"]

        def fixed_settings(self):
            return {"version": self.version}

    class Child(Parent):
        def client_matrices(self):
            return {**super().client_matrices(), "seen": self.seen}

        def fixed_settings(self):
            return {**super().fixed_settings(), "child": True}

    make, path = partial(Child, num_clients=4, **settings), tmp_path / "last.ckpt"
    train(make(), 2, save=path)
    assert_close(train(make(), resume=path), train(make()), rtol=0, atol=0)
    Child.version = 2
    with pytest.raises(ValueError, match="version=1"):
        train(make(), resume=path)


@pytest.mark.parametrize("clients_per_step", [1, 2])
@pytest.mark.parametrize("strategy", [fed.GossipStrategy, fed.DSGTStrategy])
def test_before_optimizer_step_changes_the_gradient(strategy, clients_per_step):
    with pytest.warns(DeprecationWarning, match=r"correct\(g, y, local\)"):

        class Twice(Proximal):
            def before_optimizer_step(self, clients, parameters):
                for _ in range(2):
                    super().before_optimizer_step(clients, parameters)

    make, anchor = partial(strategy, num_clients=4, clients_per_step=clients_per_step), partial(torch.arange, 8.0)
    assert_close(train(make(local_rule=Twice(0.1, anchor))), train(make(local_rule=Proximal(0.2, anchor))))


def test_an_old_rule_for_single_clients_is_not_vectorized():
    class Single(LocalRule):
        def before_optimizer_step(self, clients, parameters):
            assert len(clients) == 1

    with pytest.warns(UserWarning, match="one by one.*works_on_waves"):
        train(fed.GossipStrategy(num_clients=4, clients_per_step=2, local_rule=Single()))


def test_a_gossip_method_object_runs_its_algorithm():
    class Delegating(fed.CDProxSGTStrategy):
        def setup_algorithm(self, rows, exchange):
            super().setup_algorithm(rows, exchange)
            self.beer = gossip_methods.Beer(self.weights, rows, lambda rows: None, self.x_hat, self.y_hat, self.gamma)

        def directions(self, gradients, exchange):
            return self.beer.directions(gradients, exchange, self.round)

        def mix(self, rows, exchange):
            self.beer.mix(rows, exchange, self.round)

    assert_close(train(Delegating(num_clients=4)), train(fed.BEERStrategy(num_clients=4)))


def test_a_compressor_may_store_its_argument_under_another_name(tmp_path):
    class TopPercent(TopK):
        def __init__(self, percent, **settings):
            super().__init__(percent / 100, **settings)

    make, path = partial(fed.EControlStrategy, num_clients=4), tmp_path / "last.ckpt"
    compressor = TopPercent(50)
    train(make(compressor), 1, save=path)
    assert_close(train(make(compressor), resume=path), train(make(TopK(0.5))))
    with pytest.raises(ValueError, match="compressor="):
        train(make(TopPercent(25)), resume=path)
