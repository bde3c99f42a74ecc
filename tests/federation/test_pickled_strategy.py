"""Libraries pickle their Trainer arguments after a fit."""

import pickle

import pytest
from site_runs import Net, named, trainer_of, training_loader, weights_of


@pytest.mark.parametrize("name", ["fedavg", "diloco", "dfedsam", "dpsgd", "modest", "econtrol", "fedbuff"])
def test_a_used_strategy_is_pickled_as_a_new_one(name):
    strategy, first, second = named(name, num_clients=3, seed=5), Net(), Net()
    trainer_of(strategy).fit(first, training_loader(2))
    loaded = pickle.loads(pickle.dumps(strategy))
    assert type(loaded) is type(strategy) and loaded.round == 0
    trainer_of(loaded).fit(second, training_loader(2))
    assert weights_of(second) == weights_of(first)
