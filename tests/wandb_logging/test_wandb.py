"""What a plain Trainer with a WandbLogger logs, read back from offline runs."""

from __future__ import annotations

import itertools
import json
import os
import pickle
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import wandb
from elastic_ranks import ElasticRanks
from federations import Classifier, clients, loaders, samples, silent_trainer
from lightning.pytorch import Callback, LightningDataModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import WandbLogger
from torch.utils.data import DataLoader, IterableDataset
from wandb_files import OfflineRun, offline_runs, quiet_environment

from lightning_fed import FedAvgStrategy, GossipStrategy
from lightning_fed.cli import FederatedCLI
from lightning_fed.data import ClientDataModule
from lightning_fed.features.wandb_logging import clients as client_table
from lightning_fed.features.wandb_logging.config import without_secrets
from lightning_fed.partition import Dirichlet
from lightning_fed.privacy import UserLevelPrivacy

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in quiet_environment(tmp_path).items():
        monkeypatch.setenv(name, value)


def fit(logger: WandbLogger, strategy: Any = None, ckpt_path: Any = None, data: Any = None, **settings: Any) -> Trainer:
    torch.manual_seed(0)
    settings = {"max_epochs": 2, "enable_checkpointing": True, "log_every_n_steps": 1, **settings}
    trainer = silent_trainer(strategy or GossipStrategy(num_clients=3), logger=logger, **settings)
    trainer.fit(Classifier(norm=False), *([data] if data is not None else loaders(clients(3))), ckpt_path=ckpt_path)
    wandb.finish()
    return trainer


def download(run: OfflineRun, folder: Path) -> Path:
    """Lay out the last model artifact as ``Artifact.download`` does."""
    artifact = [each for each in run.all("artifact") if each.type == "model"][-1]
    for entry in artifact.manifest.contents:
        (folder / entry.path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(entry.local_path, folder / entry.path)
    return folder / "model.ckpt"


def rounds_of(run: OfflineRun) -> list[int]:
    return [row["fed/round"] for row in run.rows if "val/loss" in row]


def test_a_run_has_settings_axes_and_a_table(tmp_path: Path) -> None:
    data = ClientDataModule(samples(90), samples(20), num_clients=3, partitioner=Dirichlet(alpha=5.0), batch_size=8)
    logger = WandbLogger(config={"data": "mine"})
    before = {*vars(logger)}
    trainer = fit(logger, FedAvgStrategy(num_clients=3, mu=0.125, evaluate="both"), data=data)
    [run], strategy = offline_runs(tmp_path), trainer.strategy

    settings, sizes = run.config["federation"], [*map(len, strategy.shards)]
    assert (run.config["data"], run.config["lr"]) == ("mine", 0.1)
    assert settings["strategy"].items() >= {"class": "FedAvgStrategy", "mu": 0.125, "evaluate": "both"}.items()
    assert settings["data"].items() >= {"batch_size": 8, "samples": 90, "samples_per_client": sizes}.items()
    assert "alpha=5.0" in settings["data"]["partitioner"]

    total = strategy.exchange.total_bytes
    assert all({"fed/round", "fed/bytes_sent"} <= row.keys() for row in run.rows)
    assert [(row["fed/round"], row["fed/bytes_sent"]) for row in run.rows if "val/loss" in row] == [
        (1, total // 2),
        (2, total),
    ]
    axes = {metric.name: metric.step_metric for metric in run.all("metric")}
    assert (axes["fed/round"], axes["fed/bytes_sent"]) == ("", "fed/round")

    table = run.table("fed/clients")
    assert [(row["samples"], row["rounds_trained"]) for row in table] == [(size, 2) for size in sizes]
    assert [row["bytes_sent"] for row in table] == strategy.exchange.sent_bytes.tolist()
    assert max(row["val/loss"] for row in table) == pytest.approx(trainer.callback_metrics["val/loss/clients_max"])
    assert {*vars(logger)} == before and "setup_environment" not in vars(strategy)


def test_a_resumed_fit_continues_its_run_unless_it_is_renamed(tmp_path: Path) -> None:
    first = fit(WandbLogger(), max_epochs=1).checkpoint_callback
    second = fit(WandbLogger(), ckpt_path=first.best_model_path).checkpoint_callback
    fit(WandbLogger(name="branch"), ckpt_path=second.best_model_path, max_epochs=3)
    runs = {rounds_of(run)[0]: run for run in offline_runs(tmp_path)}
    assert runs[1].id == runs[2].id != runs[3].id
    assert first.dirpath == second.dirpath

    logger = WandbLogger()
    opened = logger.experiment.id
    with pytest.warns(UserWarning, match=f"WandbLogger\\(id='{runs[1].id}'\\)"):
        fit(logger, ckpt_path=second.best_model_path)
    assert logger.version == opened


class Service:
    """Stands in for the online service behind ``wandb.init``. The runs that it accepts are disabled ones."""

    def __init__(self, monkeypatch):
        self.init, self.deleted, self.outage, self.opened = wandb.init, set(), None, []
        monkeypatch.setattr(wandb, "init", self)

    def __call__(self, **arguments):
        if arguments.get("mode") != "offline":
            if self.outage is not None:
                raise self.outage
            if arguments["id"] in self.deleted:
                raise wandb.errors.CommError("the run was deleted")
        run = self.init(**{**arguments, "mode": "disabled"})
        self.opened.append({**arguments, "id": run.id})
        return run


@pytest.fixture
def service(monkeypatch):
    return Service(monkeypatch)


@pytest.fixture
def saved(service):
    return fit(WandbLogger(), max_epochs=1).checkpoint_callback.best_model_path


def test_a_deleted_run_is_replaced_once(service, saved):
    service.deleted.add(deleted := service.opened[0]["id"])
    with pytest.warns(UserWarning, match=f"could not open the run {deleted} .*was deleted") as caught:
        second = fit(WandbLogger(), ckpt_path=saved)
    assert not [each for each in caught if "To continue the earlier run" in str(each.message)]
    third = fit(WandbLogger(), ckpt_path=second.checkpoint_callback.best_model_path, max_epochs=3)
    assert third.strategy.round == 3
    assert deleted != service.opened[1]["id"] == service.opened[2]["id"]
    for demand in ({"id": deleted}, {"resume": "must"}):
        with pytest.raises(wandb.errors.CommError, match="was deleted"):
            fit(WandbLogger(**demand), ckpt_path=saved)


def test_the_run_continues_offline_in_an_outage_but_not_after_a_failed_login(service, saved):
    service.outage = wandb.errors.CommError("timed out")
    with pytest.warns(UserWarning, match="timed out.*Logging offline"):
        assert fit(WandbLogger(), ckpt_path=saved).strategy.round == 2
    assert (service.opened[1]["id"], service.opened[1]["mode"]) == (service.opened[0]["id"], "offline")
    service.outage = wandb.errors.AuthenticationError("wrong key")
    with pytest.raises(wandb.errors.AuthenticationError):
        fit(WandbLogger(), ckpt_path=saved)


def test_the_command_line_continues_a_run(service, monkeypatch):
    def opened(epochs, *more):
        trainer = {
            "accelerator": "cpu",
            "max_epochs": epochs,
            "limit_val_batches": 0,
            "callbacks": [{"class_path": "ModelCheckpoint", "init_args": {"dirpath": "saved", "save_last": True}}],
            "strategy": {"class_path": "FedAvgStrategy", "init_args": {"local_steps": 1}},
            "logger": {"class_path": "WandbLogger"},
        }
        parts = ["--model=ImageClassifier", "--model.model=mlp", "--data=DigitsDataModule", "--data.num_clients=2"]
        FederatedCLI(["fit", "--config", json.dumps({"trainer": trainer}), *parts, *more])
        wandb.finish()
        return service.opened[-1]["id"], service.opened[-1]["resume"]

    monkeypatch.setattr("sys.argv", ["lightning-fed"])
    first, _ = opened(1)
    assert opened(2, "--ckpt_path=saved/last.ckpt") == (first, "allow")


@pytest.mark.parametrize(("resume", "variable"), [("never", None), (None, "never")])
def test_a_wish_not_to_resume_is_kept(service, saved, monkeypatch, resume, variable):
    if variable:
        monkeypatch.setenv("WANDB_RESUME", variable)
    fit(WandbLogger(resume=resume), ckpt_path=saved)
    assert service.opened[1]["id"] != service.opened[0]["id"] and service.opened[1]["resume"] == resume


def test_a_large_table_keeps_the_clients_that_trained(service, monkeypatch):
    monkeypatch.setattr(client_table, "MAX_ROWS", 5)
    logger, tables = WandbLogger(), []
    logger.log_table = lambda name, columns, rows, step: tables.append([dict(zip(columns, row)) for row in rows])
    with pytest.warns(UserWarning, match="lists the 5 of 30 clients"):
        trainer = fit(logger, FedAvgStrategy(num_clients=30, cohort_size=2), data=DataLoader(samples(60), 2))
    [table], sent = tables, trainer.strategy.exchange.sent_bytes
    assert len(table) == 5 and sum(row["rounds_trained"] for row in table) == 4
    assert all(row["bytes_sent"] == sent[row["client"]] for row in table)


@pytest.mark.parametrize("log_model", [True, "all"])
def test_an_artifact_resumes_a_fit(tmp_path: Path, log_model: Any) -> None:
    saving = ModelCheckpoint("saved", save_last="link" if log_model is True else True)
    fit(WandbLogger(log_model=log_model), callbacks=[saving])
    shutil.rmtree("saved")
    path = download(offline_runs(tmp_path)[0], tmp_path / "download")
    resumed, whole = fit(False, ckpt_path=path, max_epochs=3), fit(False, max_epochs=3)
    assert torch.equal(resumed.strategy.bank.rows.matrix, whole.strategy.bank.rows.matrix)


def test_a_private_run_uploads_no_secret_and_keeps_the_users_key(tmp_path: Path) -> None:
    pytest.importorskip("dp_accounting")
    strategy = FedAvgStrategy(
        num_clients=3, weighting="uniform", privacy=UserLevelPrivacy(1, 1, 0.01, secret_seed=918273)
    )
    with pytest.warns(UserWarning, match="does not upload the client directory"):
        trainer = fit(WandbLogger(log_model=True, config={"federation": "mine"}), strategy)
    [run] = offline_runs(tmp_path)
    assert run.config["federation"] == "mine" and "clip=1" in run.config["lightning_fed"]["strategy"]["privacy"]
    assert "918273" not in json.dumps(run.config) and "samples" not in run.config["lightning_fed"]["data"]
    assert [artifact.type for artifact in run.all("artifact")] == ["model"]
    secret = trainer.strategy.aggregation.state()["secret"].encode()
    path = download(run, tmp_path / "download")
    assert [*path.parent.iterdir()] == [path] and secret not in path.read_bytes()


def test_secrets_are_removed_from_settings() -> None:
    public = {"max_tokens": 3, "tokenizer": "gpt2", "rule": "TopK(ratio=0.1)", "url": "s3://bucket/data"}
    secret = {"hf_token": "x", "API_KEY": "x", "more": [{"secret_seed": 1}, "Own(a=1, password='x')", "https://u:x@h/"]}
    assert without_secrets(public | secret) == public | {"more": [{}, "Own(...)", "(hidden)"]}


class Endless(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return itertools.cycle(zip(*samples(8).tensors))


def test_an_endless_stream_has_no_sample_count(tmp_path: Path) -> None:
    fit(WandbLogger(prefix="a"), GossipStrategy(num_clients=2, local_steps=2), data=DataLoader(Endless(), 4))
    [run] = offline_runs(tmp_path)
    assert run.config["federation"]["data"] == {"batch_size": 4, "samples": None, "samples_per_client": [None, None]}
    assert run.rows[-1]["a-fed/round"] == 2 and "a-fed/round" in {metric.step_metric for metric in run.all("metric")}


@pytest.mark.filterwarnings("error:W&B")
def test_disabled_mode_fits_without_a_warning(tmp_path: Path) -> None:
    assert fit(WandbLogger(mode="disabled", log_model="all")).strategy.round == 2
    assert not offline_runs(tmp_path)


class BreaksLogging(Callback):
    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        self.copy = pickle.loads(pickle.dumps(trainer.logger))
        wandb.finish()

    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        raise KeyError("of the user")


def test_a_logging_failure_does_not_end_the_fit_and_patches_are_undone() -> None:
    logger, strategy, callback = WandbLogger(), GossipStrategy(num_clients=3), BreaksLogging()
    before = {*vars(logger)}
    with pytest.warns(UserWarning, match="could not log metrics"), pytest.raises(KeyError, match="of the user"):
        fit(logger, strategy, callbacks=[callback])
    assert strategy.round == 2
    assert {*vars(logger)} == before and "log_metrics" not in vars(callback.copy)


def test_rejected_hyperparameters_do_not_end_the_fit():
    class Rejecting(WandbLogger):
        def log_hyperparams(self, params):
            raise wandb.errors.CommError(f"rejected lr={params['lr']}")

    with pytest.warns(UserWarning, match=r"could not log the hyperparameters .*rejected lr=0\.1"):
        assert fit(Rejecting(mode="disabled")).strategy.round == 2


class SiteData(LightningDataModule):
    def __init__(self, folder: str, size: int) -> None:
        super().__init__()
        self.folder, self.size = folder, size

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(samples(self.size), 4)

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(samples(10, seed=self.size), 10)


class KillsFirstLeader(Callback):
    def on_train_epoch_start(self, trainer: Trainer, pl_module: Any) -> None:
        if trainer.global_rank == 0 and trainer.current_epoch == 2:
            wandb.teardown()  # writes the buffered records
            os.kill(os.getpid(), signal.SIGKILL)


def resume_deleted_run(folder, path, deleted):
    os.environ.update(quiet_environment(folder))
    os.environ.pop("WANDB_SERVICE", None)
    with pytest.MonkeyPatch.context() as monkeypatch:
        service = Service(monkeypatch)
        service.deleted.add(deleted)
        strategy = FedAvgStrategy(num_clients=3, on_peer_loss="drop")
        trainer = fit(WandbLogger(save_dir=folder), strategy, ckpt_path=path, devices=2)
    return trainer.checkpoint_callback.dirpath, [(each["id"], each["mode"]) for each in service.opened]


def test_fault_tolerant_ranks_share_a_folder_after_the_run_was_deleted(tmp_path, service):
    first = fit(WandbLogger(), FedAvgStrategy(num_clients=3), max_epochs=1).checkpoint_callback
    with ElasticRanks(2, resume_deleted_run, tmp_path, first.best_model_path, service.opened[0]["id"]) as ranks:
        results = ranks.results(timeout=180)
    (folder, [run]), (other_folder, other_runs) = results[0], results[1]
    assert folder == other_folder and run == (service.opened[0]["id"], "offline") and not other_runs


def fit_with_failing_leader(folder: Path, data: str) -> str:
    rank = int(os.environ["RANK"])
    os.environ.update(quiet_environment(folder))
    os.environ.pop("WANDB_SERVICE", None)
    strategy = FedAvgStrategy(on_peer_loss="drop", ping_timeout=2, data=data)
    logger = WandbLogger(save_dir=folder / str(rank) if data == "own" else folder)
    module = SiteData("/records/of/patients", 12 + 8 * rank * (data == "own"))
    trainer = fit(logger, strategy, data=module, devices=2, max_epochs=5, callbacks=[KillsFirstLeader()])
    wandb.teardown()
    return trainer.checkpoint_callback.best_model_path


@pytest.mark.parametrize("data", ["shared", "own"])
def test_a_new_leader_continues_the_run(tmp_path: Path, data: str) -> None:
    with ElasticRanks(2, fit_with_failing_leader, tmp_path, data) as ranks:
        checkpoint = Path(ranks.results(timeout=180)[1])
    first, second = offline_runs(tmp_path)
    assert first.id == second.id == checkpoint.parents[1].name
    assert rounds_of(first) == [1, 2] and rounds_of(second)[-2:] == [4, 5]
    sizes = [12, 20] if data == "own" else [6, 6]
    assert [row["samples"] for row in second.table("fed/clients")] == sizes
    assert second.config["federation"]["data"]["samples_per_client"] == sizes
    if data == "own":
        assert second.config["federation"]["data"]["batch_size"] == 4
        assert "patients" not in json.dumps([first.config, second.config])
        assert second.table("fed/clients")[1]["val/loss/site"] > 0
