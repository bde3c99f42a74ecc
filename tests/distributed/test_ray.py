"""The example of docs/guides/ray.md: workers of Ray Train are ranks of one federation, and restart after a failure."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from documentation import ROOT, example, execute
from federations import silent_trainer

from lightning_fed import GossipStrategy, client_models
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

pytestmark = pytest.mark.integration

ray = pytest.importorskip("ray", reason="needs Ray Train: pip install '.[ray]'")
PAGE = ROOT / "docs/guides/ray.md"


def killed_once(train: Callable[[], None], mark: Path) -> Callable[[], None]:
    """The page's training function, but the second worker is killed after two rounds if there is no ``mark`` yet."""

    def train_or_die() -> None:
        # Ray runs it in another process, which cannot import this file.
        import signal

        import pytest
        from lightning.pytorch import Trainer
        from ray.train.lightning import RayTrainReportCallback

        from lightning_fed import GossipStrategy

        with pytest.raises(ValueError, match=r"on_peer_loss='drop'.*max_failures"):
            Trainer(strategy=GossipStrategy(on_peer_loss="drop"), accelerator="cpu")
        assert Trainer(strategy=GossipStrategy(), accelerator="cpu").world_size == 2  # without the plugin
        report = RayTrainReportCallback.on_train_epoch_end

        def report_and_die(self: Any, trainer: Trainer, module: Any) -> None:
            report(self, trainer, module)
            if trainer.current_epoch == 1 and trainer.global_rank == 1 and not mark.exists():
                mark.touch()
                os.kill(os.getpid(), signal.SIGKILL)

        RayTrainReportCallback.on_train_epoch_end = report_and_die
        train()

    return train_or_die


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    """Those of the example, in order; one of its workers is killed on the way."""
    folder = tmp_path_factory.mktemp("ray")
    training, run = example(PAGE, "ray")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        ray.init(address="local", num_cpus=2)
        try:
            names = execute(PAGE, [training])
            execute(PAGE, [run], train=killed_once(names["train"], folder / "killed"))
        finally:
            ray.shutdown()
    assert (folder / "killed").exists()
    yield sorted(folder.glob("runs/ring/checkpoint_*/checkpoint.ckpt"))


def finish(folder: Path, resumed: Path | None = None) -> Path:
    """The same federation on one rank, without Ray, from the start or from a checkpoint; returns its last one."""
    torch.manual_seed(0)
    trainer = silent_trainer(GossipStrategy(num_clients=8, seed=0), max_epochs=4)
    trainer.fit(ImageClassifier("mlp", lr=0.2), DigitsDataModule(num_clients=8), ckpt_path=resumed)
    trainer.save_checkpoint(folder / "last.ckpt")
    return folder / "last.ckpt"


def require_equal_clients(one: Path, other: Path) -> None:
    models, others = client_models(one), client_models(other)
    assert len(models) == len(others) == 8
    for client in range(8):
        torch.testing.assert_close(models[client], others[client], rtol=0, atol=0)


def test_two_workers_of_which_one_dies_train_what_one_rank_trains(checkpoints: list[Path], tmp_path: Path) -> None:
    require_equal_clients(checkpoints[-1], finish(tmp_path))


def test_a_checkpoint_of_ray_resumes_outside_of_it(checkpoints: list[Path], tmp_path: Path) -> None:
    require_equal_clients(checkpoints[-1], finish(tmp_path, resumed=checkpoints[0]))
