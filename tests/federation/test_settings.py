"""What a checkpoint remembers of settings: words that differ if a setting does."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from federations import FastClassifier, samples, silent_trainer
from torch.optim.lr_scheduler import LambdaLR, MultiStepLR, SequentialLR, StepLR
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import FederatedDataset, TemperatureSampler
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.federation.plan.availability import AvailabilityTrace
from lightning_fed.federation.plan.loader import order_of
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.strategies.server.server_model import optimizer_settings
from lightning_fed.topology import GraphFile


class Table(Participation):
    """Keeps its argument in another form, and under another name."""

    def __init__(self, table: list[list[int]]) -> None:
        self.who, self._seen = np.asarray(table), set[int]()

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        self._seen.add(round)
        return self.who[round % len(self.who)]

    def validate(self, num_clients: int) -> None:
        """Any number will do."""


def test_what_a_constructor_makes_of_its_arguments_counts() -> None:
    used = Table([[0, 1]])
    used.cohort(0, 4, 0)
    assert plain(used) == plain(Table([[0, 1]])) != plain(Table([[2, 3]]))


@pytest.mark.parametrize(
    ("make", "before", "after"),
    [
        (partial(AvailabilityTrace, unit="rounds"), "client,from,to\n0,0,inf", "client,from,to\n0,0,2"),
        (lambda path: VirtualClock(latency_csv=path), "from,to,seconds\n0,1,2", "from,to,seconds\n0,1,3"),
        (GraphFile, "0 1\n1 2", "0 1\n0 2"),
    ],
)
def test_a_file_counts_by_what_it_holds(make: Any, before: str, after: str, tmp_path: Path) -> None:
    paths = [str(tmp_path / name) for name in ("one", "renamed", "edited")]
    for path, text in zip(paths, (before, before, after)):
        Path(path).write_text(text)
    one, renamed, edited = (plain(make(path)) for path in paths)
    assert one == renamed != edited


def test_what_a_schedule_is_made_of_counts() -> None:
    def schedules(rate: float, milestone: int) -> list[Any]:
        return [
            lambda optimizer: LambdaLR(optimizer, lambda epoch: rate**epoch),
            lambda optimizer: SequentialLR(optimizer, [MultiStepLR(optimizer, [milestone]), StepLR(optimizer, 2)], [9]),
        ]

    found = [
        [optimizer_settings(partial(torch.optim.SGD, lr=1.0), schedule) for schedule in schedules(*settings)]
        for settings in ((0.9, 3), (0.9, 3), (0.1, 4))
    ]
    assert found[0] == found[1]
    assert all(one != other for one, other in zip(found[0], found[2]))


def test_what_a_setting_refers_to_counts(tmp_path: Path) -> None:
    path = tmp_path / "graph.txt"
    path.write_text("0 1\n1 2")
    before = plain(GraphFile(path)), plain(lambda x: 2 * x)
    assert before == (plain(GraphFile(str(path))), plain(lambda x: 2 * x))
    path.write_text("0 1\n0 2")
    assert before[0] != plain(GraphFile(path)) and before[1] != plain(lambda x: 3 * x)
    data = samples(24)
    words = {order_of(DataLoader(data, 4, sampler=TemperatureSampler(data, t))) for t in (1.0, 1.0, 5.0)}
    assert len(words) == 2 and order_of(DataLoader(data, 4, shuffle=True)) == ""


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"shuffle": True}, "shuffle"),
        ({"accumulate_grad_batches": 2}, "accumulate_grad_batches"),
        ({"limit_train_batches": 1}, "limit_train_batches"),
        ({"boundary": 7}, "partition"),
    ],
)
def test_resuming_with_other_minibatches_is_rejected(changed: dict[str, Any], words: str, tmp_path: Path) -> None:
    def fit(resume=None, boundary=8, shuffle=False, **settings):
        data = FederatedDataset(samples(16), np.split(np.arange(16), [boundary]))
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2 if resume else 1, **settings)
        trainer.fit(FastClassifier(False), DataLoader(data, 4, shuffle), ckpt_path=resume)
        return trainer

    fit().save_checkpoint(tmp_path / "run.ckpt")
    with pytest.raises(ValueError, match=words):
        fit(tmp_path / "run.ckpt", **changed)


def test_slices_and_common_constants_of_a_function_count():
    functions = [lambda x: x[:, 1:3], lambda x: x[:, 1:4], lambda x: x[2:], lambda x: x[-1], lambda x: x.sum(0, True)]
    numbers = [plain(function).partition("<lambda>")[2] for function in functions]
    assert numbers == ["[1, 3]", "[1, 4]", "[2]", "[-1]", "[0, True]"]


def fit_with_schedule(epochs, factor, resume=None, lr=1.0):
    strategy = FedAvgStrategy(
        num_clients=2,
        server_optimizer=partial(torch.optim.SGD, lr=lr),
        server_scheduler=partial(LambdaLR, lr_lambda=lambda epoch: (0.5 if epoch else 1.0) * factor),
    )
    torch.manual_seed(0)
    trainer = silent_trainer(strategy, max_epochs=epochs)
    trainer.fit(FastClassifier(False), DataLoader(samples(16), 4), ckpt_path=resume)
    return trainer


def test_a_function_with_other_constants_is_rejected(tmp_path):
    fit_with_schedule(1, 0.9).save_checkpoint(tmp_path / "run.ckpt")
    with pytest.raises(ValueError, match="resume with the settings"):
        fit_with_schedule(2, 0.8, tmp_path / "run.ckpt")


def test_a_function_that_another_python_compiled_resumes(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("lightning_fed.federation.checkpoints.saving.PYTHON", "3.11")
        patch.setattr("lightning_fed.federation.checkpoints.settings.numbers_in", lambda _: [0.5, 0.5, 1.0, 0.9])
        fit_with_schedule(1, 0.9).save_checkpoint(tmp_path / "run.ckpt")
    with pytest.warns(UserWarning, match="another Python version may compile differently"):
        resumed = fit_with_schedule(3, 0.9, tmp_path / "run.ckpt")
    whole = fit_with_schedule(3, 0.9)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    with pytest.raises(ValueError, match=r"server_optimizer\.lr"):
        fit_with_schedule(3, 0.9, tmp_path / "run.ckpt", lr=0.5)
