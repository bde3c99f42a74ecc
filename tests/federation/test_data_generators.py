"""Generators that datasets keep are seeded per client and minibatch, so they need no saved state."""

import pickle
import random

import numpy as np
import pytest
import torch
from federations import FEATURES, FastClassifier, samples, silent_trainer
from lightning.pytorch import Callback
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders
from lightning_fed.federation.plan.data_generators import DataGenerators, seeded


class Jitter:
    """A transform with unseeded generators of all kinds."""

    def __init__(self):
        self.torch, self.python = torch.Generator(), random.Random()
        self.numpy, self.legacy = np.random.default_rng(), np.random.RandomState()

    def draw(self):
        return (
            float(torch.rand((), generator=self.torch)),
            self.python.random(),
            self.numpy.random(),
            self.legacy.rand(),
        )


class Noise(Dataset):
    """Each input is a list of random numbers."""

    def __init__(self, size):
        self.labels, self.transforms = samples(size).tensors[1], [Jitter()]

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return torch.tensor(self.transforms[0].draw() * (FEATURES // 4)), self.labels[index]


class Inputs(Callback):
    def __init__(self):
        self.seen = {}

    def on_train_batch_end(self, trainer, *_):
        joint = trainer.strategy.joint_batch
        self.seen |= {(joint.round, part.client, part.index): part.batch[0][0, :4].tolist() for part in joint.parts}


def subsets():
    whole = Noise(24)
    return ClientLoaders([DataLoader(Subset(whole, range(start, start + 8)), 4) for start in (0, 8, 16)])


DATA = {
    "one dataset": lambda: DataLoader(Noise(24), 4),
    "concatenated": lambda: DataLoader(ConcatDataset([Noise(8) for _ in range(3)]), 4),
    "client loaders": subsets,
}


def run(data, epochs, path=None, **settings):
    strategy = FedAvgStrategy(num_clients=3, seed=0, **settings)
    trainer = silent_trainer(strategy, max_epochs=epochs, callbacks=[inputs := Inputs()])
    trainer.fit(FastClassifier(norm=False), data, ckpt_path=path)
    return trainer, inputs.seen


@pytest.mark.parametrize("name", DATA)
def test_draws_depend_neither_on_other_clients_nor_on_resuming(name, tmp_path):
    whole = run(DATA[name](), 2)[1]
    assert len({value for values in whole.values() for value in values}) == 4 * len(whole) == 4 * 12
    assert run(DATA[name](), 1, cohort_size=2)[1].items() < whole.items()
    trainer, first = run(DATA[name](), 1)
    trainer.save_checkpoint(tmp_path / "first.ckpt")
    assert first | run(DATA[name](), 2, tmp_path / "first.ckpt")[1] == whole


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*(fork|worker)")
def test_workers_draw_the_same():
    loader = DataLoader(Noise(24), 4, num_workers=2, multiprocessing_context="fork")  # torch cannot send a Generator
    assert run(loader, 2)[1] == run(DataLoader(Noise(24), 4), 2)[1]


def test_generators_get_their_state_back():
    jitter = Jitter()
    generators = DataGenerators(jitter).current(0)
    with seeded(generators, 1):
        first = jitter.draw()
        with seeded(generators, 2):
            assert jitter.draw() != first
        second = jitter.draw()
    with seeded(generators, 1):
        assert (jitter.draw(), jitter.draw()) == (first, second)


def test_a_replaced_generator_is_found_in_the_next_round():
    jitter = Jitter()
    generators = DataGenerators(jitter)
    assert generators.current(0) == generators.current(0) == [*vars(jitter).values()]
    jitter.numpy = np.random.default_rng()
    assert jitter.numpy in generators.current(1)


def test_global_generators_and_those_of_the_module_are_left_alone():
    module = FastClassifier()
    module.generator = torch.Generator()
    assert not DataGenerators([module, torch.default_generator, np.random.rand, random.random]).current(0)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_a_fitted_trainer_and_its_dataset_can_be_pickled(strategy):
    """Spawned loader workers get the dataset that way, and estimator classes save their Trainer."""
    trainer = silent_trainer(strategy(num_clients=3), max_epochs=1)
    trainer.fit(module := FastClassifier(), DataLoader(Noise(24), 4))
    restored, copy = pickle.loads(pickle.dumps((trainer, module)))
    batches = [each.train_dataloader.dataset.collated_with_seed(torch.arange(4), 1, 0) for each in (trainer, restored)]
    torch.testing.assert_close(*batches, rtol=0, atol=0)
    torch.testing.assert_close(copy.state_dict(), module.state_dict(), rtol=0, atol=0)
