"""A federation of one client does what the Trainer does without one: weights, metrics and their names, steps."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import Classifier, samples, silent_trainer
from lightning.pytorch.loggers import Logger
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.profilers import SimpleProfiler
from lightning.pytorch.utilities.exceptions import MisconfigurationException
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, GossipStrategy

FEDERATIONS = {"fedavg": lambda: FedAvgStrategy(num_clients=1), "gossip": lambda: GossipStrategy(num_clients=1)}


class Logs(Classifier):
    """Logs on steps, on epochs and on both, in training and in validation, from two validation loaders."""

    def __init__(self) -> None:
        super().__init__(norm=True, dropout=0.0)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        self.log("step", loss)
        self.log("summed", 1.0, on_step=False, on_epoch=True, reduce_fx="sum")
        return loss

    def validation_step(self, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> None:
        loss = nn.functional.cross_entropy(self(batch[0]), batch[1])
        self.log("both", loss, on_step=True, on_epoch=True)
        self.log("val_step", loss, on_step=True, on_epoch=False)
        self.log_dict({"val_a": loss, "val_b": 2.0 * loss})
        self.log("same", loss, add_dataloader_idx=dataloader_idx > 0)


class Remembers(Logger):
    """Keeps what the Trainer logs."""

    name, version = "remembers", 0

    def __init__(self) -> None:
        super().__init__()
        self.logged: list[tuple[int, dict[str, float]]] = []

    def log_metrics(self, metrics: Any, step: int | None = None) -> None:
        self.logged.append((step or 0, dict(metrics)))

    def log_hyperparams(self, *_: Any) -> None:
        pass


def run(strategy: Any, module: pl.LightningModule, **settings: Any) -> tuple[Any, Any, Any, Any]:
    logger = Remembers()
    trainer = silent_trainer(strategy, max_epochs=2, logger=logger, log_every_n_steps=1, **settings)
    val = [DataLoader(samples(9, seed=1), 4), DataLoader(samples(7, seed=2), 4)]
    trainer.fit(module, DataLoader(samples(18), 4), val)
    weights = torch.cat([value.double().flatten() for value in module.state_dict().values()])
    callback = {name: float(value) for name, value in trainer.callback_metrics.items()}
    return weights, callback, logger.logged, trainer.global_step


SETTINGS: list[dict[str, Any]] = [
    {},
    {"limit_train_batches": 3, "accumulate_grad_batches": 2},
    {"limit_train_batches": 3},
    {"limit_train_batches": 0.5},
    {"accumulate_grad_batches": 2},
    {"overfit_batches": 2},
    {"fast_dev_run": 2},
    {"val_check_interval": timedelta(microseconds=1)},  # after every batch
]


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
@pytest.mark.parametrize("name", FEDERATIONS)
def test_a_single_client_trains_and_logs_like_plain_lightning(name: str, settings: dict[str, Any]) -> None:
    torch.manual_seed(0)
    modules = [Logs(), Logs()]
    modules[1].load_state_dict(modules[0].state_dict())
    plain, federated = run("auto", modules[0], **settings), run(FEDERATIONS[name](), modules[1], **settings)
    assert federated[1].keys() == plain[1].keys()
    for metric, value in plain[1].items():
        assert federated[1][metric] == pytest.approx(value, abs=1e-5), metric
    assert federated[3] == plain[3]
    torch.testing.assert_close(federated[0], plain[0], rtol=0, atol=1e-6)
    assert [(step, sorted(metrics)) for step, metrics in federated[2]] == [
        (step, sorted(metrics)) for step, metrics in plain[2]
    ]


class LogsNothing(Classifier):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self(batch[0]), batch[1])


def profiled_steps(strategy: Any) -> dict[str, int]:
    """How often each part of a step was timed."""
    profiler = SimpleProfiler()
    trainer = silent_trainer(strategy, max_epochs=1, profiler=profiler)
    trainer.fit(LogsNothing(), DataLoader(samples(16), 4))
    recorded = profiler.recorded_durations.items()
    return {name.split(".")[-1]: len(durations) for name, durations in recorded if name.endswith("_step")}


def test_a_profiler_times_the_parts_of_every_step() -> None:
    plain = profiled_steps("auto")
    assert plain["training_step"] == plain["optimizer_step"] == 4
    assert profiled_steps(FedAvgStrategy(num_clients=1)) == plain
    assert profiled_steps(FedAvgStrategy(num_clients=4, clients_per_step=4))["training_step"] == 1  # a wave


class Monitors(pl.Callback):
    """What a callback could monitor after each batch."""

    def __init__(self) -> None:
        self.seen: list[dict[str, float]] = []

    def on_train_batch_end(self, trainer: pl.Trainer, *_: Any) -> None:
        self.seen.append({name: float(value) for name, value in trainer.callback_metrics.items()})


def test_callbacks_can_monitor_the_same_metrics_after_every_batch() -> None:
    torch.manual_seed(0)
    modules, monitors = [Logs(), Logs()], [Monitors(), Monitors()]
    modules[1].load_state_dict(modules[0].state_dict())
    for strategy, module, callback in zip(("auto", FEDERATIONS["gossip"]()), modules, monitors):
        run(strategy, module, callbacks=[callback])
    assert monitors[1].seen == [pytest.approx(seen, abs=1e-5) for seen in monitors[0].seen]


class LogsTheSame(pl.Callback):
    """Under a name of the module's, but in another way."""

    def on_train_batch_end(self, trainer: pl.Trainer, module: pl.LightningModule, *_: Any) -> None:
        module.log("both_ways", 1.0, prog_bar=True)


def test_callbacks_may_log_names_of_the_module() -> None:
    class LogsIt(Logs):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            self.log("both_ways", 2.0)
            return super().training_step(batch, batch_idx)

    for strategy in ("auto", FedAvgStrategy(num_clients=1)):
        assert run(strategy, LogsIt(), callbacks=[LogsTheSame()])[1]["both_ways"] == 1


class WithTestStep(Logs):
    def test_step(self, batch: Any, batch_idx: int, dataloader_idx: int) -> None:
        self.log("loss", nn.functional.cross_entropy(self(batch[0]), batch[1]), on_step=True, on_epoch=True)
        self.log("number", float(dataloader_idx), reduce_fx="avg")
        self.val_accuracy(self(batch[0]), batch[1])
        self.log("accuracy", self.val_accuracy)  # which goes on to count from loader to loader

    def on_test_epoch_end(self) -> None:
        self.log("both", 1.0)


def test_each_loader_has_its_own_results() -> None:
    module, data = WithTestStep(), [DataLoader(samples(9), 4), DataLoader(samples(7), 4)]
    plain, federated = (
        silent_trainer(strategy).test(module, data, verbose=False) for strategy in ("auto", FEDERATIONS["gossip"]())
    )
    assert [sorted(results) for results in federated] == [sorted(results) for results in plain]
    assert federated == [pytest.approx(results) for results in plain]


@pytest.mark.parametrize("settings", [{"prog_bar": True}, {"reduce_fx": "sum"}, {"on_epoch": True}], ids=str)
def test_a_name_is_logged_in_one_way(settings: dict[str, Any]) -> None:
    class LogsTwice(Logs):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            self.log("it", 1.0)
            self.log("it", 1.0, **settings)
            return super().training_step(batch, batch_idx)

    for strategy in ("auto", FedAvgStrategy(num_clients=1)):
        with pytest.raises((ValueError, MisconfigurationException), match=r"it.*, \.\.\."):
            run(strategy, LogsTwice())


@pytest.mark.parametrize("value", [None, "a", [1.0]])
def test_what_lightning_does_not_log_is_refused(value: Any) -> None:
    class LogsIt(Logs):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            self.log("it", value)
            return super().training_step(batch, batch_idx)

    for strategy in ("auto", FedAvgStrategy(num_clients=1)):
        with pytest.raises(ValueError, match="it"):
            run(strategy, LogsIt())


@pytest.mark.filterwarnings("ignore:AsyncCheckpointIO does not write")
def test_checkpoints_may_be_written_in_the_background(tmp_path: Path) -> None:
    strategy, module = FedAvgStrategy(num_clients=2), Classifier(norm=False)
    trainer = silent_trainer(strategy, max_epochs=1, plugins=[AsyncCheckpointIO()])
    trainer.fit(module, DataLoader(samples(18), 4))
    trainer.save_checkpoint(tmp_path / "it.ckpt")
    trainer.strategy.teardown()
    assert torch.load(tmp_path / "it.ckpt", weights_only=True)["state_dict"].keys() == module.state_dict().keys()


@pytest.mark.filterwarnings("ignore:.*has returned None")
def test_a_minibatch_that_collate_leaves_out_is_left_out() -> None:
    def collate(rows: Any) -> Any:
        features, labels = map(torch.stack, zip(*rows))
        return None if bool((features == 0).all(dim=1).any()) else (features, labels)

    features, labels = samples(24).tensors
    features[5] = 0
    seen: list[int] = []

    class Counts(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            seen.append(len(batch[0]))
            return super().training_step(batch, batch_idx)

    loader = DataLoader(TensorDataset(features, labels), 4, collate_fn=collate)
    silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1).fit(Counts(norm=False), loader)
    assert sum(seen) == 20


def test_a_strategy_by_its_short_name_says_that_it_trains_one_client() -> None:
    with pytest.warns(UserWarning, match=r"ordinary training.*pass strategy=FedAvgStrategy\(num_clients=\.\.\.\)"):
        silent_trainer("fedavg", max_epochs=1).fit(Classifier(), DataLoader(samples(18), 4))


@pytest.mark.parametrize("strategy", FEDERATIONS)
def test_a_module_can_be_saved_without_training(strategy: str, tmp_path: Path) -> None:
    module, trainer = Classifier(), silent_trainer(strategy=FEDERATIONS[strategy]())
    trainer.strategy.connect(module)
    trainer.save_checkpoint(tmp_path / "it.ckpt")
    loaded = Classifier.load_from_checkpoint(tmp_path / "it.ckpt")
    assert all(map(torch.equal, loaded.parameters(), module.parameters()))


class NamesOfLoaders(Classifier):
    def validation_step(self, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> None:
        self.log(["first", "first/other"][dataloader_idx], 1.0, on_step=True, on_epoch=True, add_dataloader_idx=False)

    def on_validation_epoch_end(self) -> None:
        self.log("first/of_hook", 2.0)


@pytest.mark.parametrize("evaluate", ["consensus", "both"])
def test_a_name_without_the_loaders_number_is_only_in_the_results_of_its_loader(evaluate: str) -> None:
    def names(strategy: Any) -> list[set[str]]:
        trainer, module = silent_trainer(strategy, max_epochs=1), NamesOfLoaders()
        trainer.fit(module, DataLoader(samples(8), 4))
        return [{*each} for each in trainer.validate(module, [DataLoader(samples(4), 4)] * 2, verbose=False)]

    plain, federated = names("auto"), names(FedAvgStrategy(num_clients=2, evaluate=evaluate))
    endings = [f"/clients_{each}" for each in ("mean", "min", "max")] * (evaluate == "both")
    for name, of_plain, found in zip(["first", "first/other"], plain, federated, strict=True):
        assert found == of_plain | {name + ending for ending in endings}
