"""Warnings for a moving average that a server trains, and for a file that each client overwrites."""

from copy import deepcopy

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from site_runs import named
from torch.utils.data import DataLoader, TensorDataset

X = torch.randn(24, FEATURES, generator=torch.Generator().manual_seed(0))


def is_warned(words, name, module, recwarn):
    trainer = silent_trainer(named(name, num_clients=3), max_epochs=3)
    trainer.fit(module, DataLoader(TensorDataset(X, X[:, :1]), 4))
    return any(words in str(each.message) for each in recwarn)


class Averages(Net):
    def __init__(self, rate, is_frozen, is_held=False):
        super().__init__(None if is_held else lambda _: torch.optim.SGD(self.net.parameters(), 0.01))
        self.average, self.rate = deepcopy(self.net).requires_grad_(not is_frozen), rate

    @torch.no_grad()
    def on_train_batch_end(self, *args):
        for average, weight in zip(self.average.parameters(), self.net.parameters()):
            average.lerp_(weight, self.rate)


@pytest.mark.parametrize("name", ["fedadam", "fedavgm", "diloco", "feddyn", "fedswa", "co2"])
@pytest.mark.parametrize(("rate", "is_frozen", "warns"), [(0.1, False, True), (0.1, True, False), (0.0, False, False)])
def test_a_server_that_trains_a_moving_average_warns(name, rate, is_frozen, warns, recwarn):
    assert is_warned("No optimizer steps 'average.0.weight'", name, Averages(rate, is_frozen), recwarn) == warns


@pytest.mark.parametrize("name", ["fedadam", "diloco", "fedswa", "co2"])
@pytest.mark.parametrize("rate", [0.1, 0.0])
def test_also_if_the_optimizer_holds_the_average(name, rate, recwarn):
    assert is_warned("No optimizer steps", name, Averages(rate, False, is_held=True), recwarn) == bool(rate)


@pytest.mark.parametrize("name", ["fedavg", "fedprox", "scaffold", "gossip"])
def test_a_mean_of_moving_averages_gets_no_warning(name, recwarn):
    assert not is_warned("No optimizer steps", name, Averages(0.1, False), recwarn)


@pytest.mark.parametrize("name", ["fedavg", "dfedsam"])
@pytest.mark.parametrize(
    ("hook", "per_client", "warns"),
    [
        ("on_before_backward", False, True),
        ("on_train_batch_end", False, True),
        ("on_train_batch_end", True, False),
        ("on_train_epoch_end", False, False),
    ],
)
def test_clients_that_save_to_one_path_get_a_warning(name, hook, per_client, warns, tmp_path, recwarn):
    def save(self, *args):
        torch.save(self.state_dict(), tmp_path / f"{self.trainer.strategy.client_id if per_client else 'all'}.pt")

    open_archive = torch.serialization._open_zipfile_writer
    assert is_warned("calls torch.save for each client", name, type("Saves", (Net,), {hook: save})(), recwarn) == warns
    assert torch.serialization._open_zipfile_writer is open_archive
