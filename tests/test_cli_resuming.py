"""``--ckpt_path last``, and the command that is printed after Ctrl-C."""

import json
import shlex
import signal
import sys
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback

from lightning_fed.cli import FederatedCLI
from lightning_fed.configuration.last_run import EXPERIMENT
from lightning_fed.report.run_folder import RunFolder, latest_version
from lightning_fed.report.run_page import rounds_of

pytestmark = pytest.mark.integration

CSV = {"class_path": "CSVLogger", "init_args": {"save_dir": "runs", "name": "a"}}


class Rounds(Callback):
    def __init__(self):
        self.seen = []

    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 2 and Path("interrupt").exists():
            Path("interrupt").unlink()
            raise KeyboardInterrupt
        self.seen.append(trainer.current_epoch + 1)


@pytest.fixture(autouse=True)
def isolated(in_tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["lightning-fed"])
    handler = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, handler)


def command(logger=CSV, **checkpoint):
    """Its learning rate is too small for the accuracy to improve."""
    callbacks = [{"class_path": f"{__name__}.Rounds"}, {"class_path": "ModelCheckpoint", "init_args": checkpoint}]
    trainer = {"accelerator": "cpu", "logger": logger, "callbacks": callbacks, "strategy": "fedprox", "max_epochs": 3}
    trainer |= {"limit_train_batches": 1, "limit_val_batches": 1, "enable_progress_bar": False}
    parts = "--model ImageClassifier --model.model mlp --model.lr 1e-9 --data DigitsDataModule --data.num_clients 2"
    return ["fit", "--config", json.dumps({"trainer": trainer}), *parts.split()]


def trained(*arguments):
    return next(each.seen for each in FederatedCLI([*arguments]).trainer.callbacks if isinstance(each, Rounds))


def test_the_printed_command_continues_the_latest_round(capsys):
    Path("interrupt").touch()
    with pytest.raises(SystemExit):
        trained(*command(monitor="val/acc", mode="max", save_last=True))
    program, *arguments = shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert program == "lightning-fed" and arguments[-2:] == ["--ckpt_path", "last"]
    assert trained(*arguments) == [3]
    run = RunFolder.read(latest_version(Path("runs/a")))
    assert run.folder.name == "version_1" and rounds_of(run).tolist() == [1, 2, 3]


@pytest.mark.parametrize("logger", [CSV, False], ids=["versions", "one folder"])
def test_another_experiment_is_not_resumed(logger):
    fit = [*command(logger), "--ckpt_path=last"]
    assert trained(*fit, "--trainer.max_epochs=1") == [1]
    with pytest.warns(UserWarning, match=r"model\.lr was 1e-09, and is now 0\.5"):
        assert trained(*fit, "--trainer.max_epochs=2", "--model.lr=0.5") == [1, 2]
    assert trained(*fit, "--trainer.strategy.log_clients=true") == [2, 3]


def test_a_run_of_an_earlier_release_is_identified_by_its_config():
    trained(*command(), "--trainer.max_epochs=2")
    (path,) = Path("runs").rglob("*.ckpt")
    torch.save({key: value for key, value in torch.load(path).items() if key != EXPERIMENT}, path)
    assert trained(*command(), "--ckpt_path=last") == [3]


def test_last_of_a_fixed_folder_warns_of_other_settings():
    fit = command(dirpath="saved", save_last=True)
    trained(*fit, "--trainer.max_epochs=2")
    with pytest.warns(UserWarning, match=r"other settings: model\.lr"):
        assert trained(*fit, "--ckpt_path=last", "--model.lr=0.5") == [3]
