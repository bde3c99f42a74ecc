"""Each of Lightning's callbacks does in a federation of four clients what docs/guides/your-module.md says."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from documentation import ROOT
from federations import CLASSES, FEATURES, Classifier, clients, loaders, samples, silent_trainer
from lightning.fabric.utilities.spike import TrainingSpikeException
from lightning.pytorch import callbacks as installed
from lightning.pytorch.loggers import Logger
from ranks import run_ranks
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy, UserLevelPrivacy

N, JOINT_STEPS = 4, 4  # an epoch: the largest client has 16 samples in minibatches of 4
Check = Callable[[int], None]
INSTALLED = {
    name for name, kind in vars(installed).items() if isinstance(kind, type) and issubclass(kind, installed.Callback)
}
CHECKS: dict[Check, tuple[str, ...]] = {}


def checks(*names: str) -> Callable[[Check], Check]:
    """A function that fits with these callbacks on so many ranks, and looks at what they have done."""

    def register(check: Check) -> Check:
        CHECKS[check] = names
        return check

    return register


class Plain(Classifier):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(norm=False, dropout=0.0)


class Models(pl.Callback):
    """Keeps the consensus model of each epoch."""

    def __init__(self) -> None:
        self.of_epochs: list[Tensor] = []

    def on_train_epoch_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        self.of_epochs.append(vector(module))


def vector(module: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(module.parameters()).detach().clone()


def fit(
    callbacks: list[Any], devices: int = 1, module: Any = None, epochs: int = 3, resume: Any = None, **settings: Any
) -> pl.Trainer:
    strategy = settings.pop("strategy", None) or FedAvgStrategy(num_clients=N)
    trainer = silent_trainer(strategy, devices, callbacks=callbacks, max_epochs=epochs, log_every_n_steps=1, **settings)
    trainer.fit(module or Plain(), *loaders(clients(N), shuffle=False), ckpt_path=resume)
    return trainer


class Remembers(Logger):
    """Keeps what the Trainer logs."""

    name, version = "remembers", 0

    def __init__(self) -> None:
        super().__init__()
        self.logged: dict[str, list[float]] = {}

    def log_metrics(self, metrics: Any, step: int | None = None) -> None:
        for name, value in metrics.items():
            self.logged.setdefault(name, []).append(float(value))

    def log_hyperparams(self, *_: Any) -> None:
        pass


# ------------------------------------------------------------------------------------------------------ they see rounds


@checks("Callback", "LambdaCallback")
def hooks_are_called_once_a_joint_step(devices: int) -> None:
    called: list[str] = []
    hooks = "on_train_batch_end", "on_before_optimizer_step", "on_train_epoch_end", "on_validation_end"
    fit(
        [installed.LambdaCallback(**{hook: lambda *_, hook=hook: called.append(hook) for hook in hooks})],
        devices,
        None,
        1,
    )
    steps = called.count(hooks[1])  # of this rank's clients
    assert [called.count(hook) for hook in hooks] == [JOINT_STEPS, steps, 1, 1] and steps in {1: [14], 2: [6, 8]}[
        devices
    ]


@checks("ProgressBar", "TQDMProgressBar", "RichProgressBar")
def progress_bars_count_joint_steps(devices: int) -> None:
    for kind in (installed.TQDMProgressBar, installed.RichProgressBar):
        bar = kind()
        trainer = fit([bar], devices, epochs=1, enable_progress_bar=True)
        assert bar.total_train_batches == JOINT_STEPS == trainer.fit_loop.epoch_loop.batch_progress.total.completed


@checks("ModelSummary", "RichModelSummary")
def summaries_are_of_one_client(devices: int) -> None:
    totals: list[int] = []
    for kind in (installed.ModelSummary, installed.RichModelSummary):

        class Keeps(kind):  # type: ignore[valid-type,misc]
            @staticmethod
            def summarize(summary_data: Any, total_parameters: int, *_: Any, **__: Any) -> None:
                totals.append(total_parameters)

        fit([Keeps()], devices, epochs=1)
    assert set(totals) <= {len(vector(Plain()))}


@checks("Timer")
def timers_end_the_fit_between_rounds(devices: int) -> None:
    timer = installed.Timer({"seconds": 1e-6}, interval="epoch")
    trainer = fit([timer], devices)
    assert trainer.strategy.round == trainer.current_epoch == 1 and timer.time_elapsed() > 0


@checks("EarlyStopping")
def early_stopping_stops_all_ranks(devices: int) -> None:
    trainer = fit([installed.EarlyStopping("val/loss", min_delta=100.0, patience=1)], devices)
    assert trainer.strategy.round == trainer.current_epoch == 2


@checks("LearningRateMonitor")
def rates_are_logged_once_a_round(devices: int) -> None:
    class Decays(Plain):
        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), lr=0.4)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    logger = Remembers()
    fit([installed.LearningRateMonitor(logging_interval="epoch")], devices, Decays(), logger=logger)
    assert logger.logged["lr-SGD"] == pytest.approx([0.4, 0.2, 0.1])


@checks("LearningRateMonitor")
def the_monitor_follows_a_warm_up_that_runs_per_client(devices: int) -> None:
    class WarmUp(pl.Callback):
        runs_per_client = True

        def on_train_batch_start(self, trainer: pl.Trainer, *_: Any) -> None:
            trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (1 + trainer.global_step)

    def rates(*callbacks: pl.Callback) -> list[float]:
        fit([*callbacks], devices, logger=(logger := Remembers()), max_steps=3)  # while no rank is idle
        return logger.logged["lr-SGD"]

    assert rates(WarmUp(), installed.LearningRateMonitor("step")) == pytest.approx([0.01, 0.02, 0.03])
    assert rates(installed.LearningRateMonitor("step"), WarmUp())[1:] == pytest.approx([0.01, 0.02])


@checks("DeviceStatsMonitor")
def devices_are_looked_at(devices: int) -> None:
    logger = Remembers()
    fit([installed.DeviceStatsMonitor(cpu_stats=True)], devices, epochs=1, logger=logger)
    assert any(name.startswith("DeviceStatsMonitor.on_train_batch_end") for name in logger.logged)


@checks("ThroughputMonitor")
def throughput_counts_the_samples_of_all_clients(devices: int) -> None:
    logger = Remembers()
    trainer = fit([installed.ThroughputMonitor(lambda batch: len(batch[1]))], devices, logger=logger)
    if trainer.is_global_zero:  # which counts its own
        assert logger.logged["train/samples"][-1] == 3 * {1: 10 + 12 + 14 + 16, 2: 10 + 12}[devices]


@checks("SpikeDetection")
def a_spike_of_the_mean_loss_ends_the_fit(devices: int) -> None:
    class Jumps(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            return super().training_step(batch, batch_idx) * (1e4 if self.trainer.global_step == 5 else 1)

    with pytest.raises(TrainingSpikeException):
        fit([installed.SpikeDetection()], devices, Jumps())


@checks("BasePredictionWriter")
def predictions_are_the_consensus_models(devices: int) -> None:
    written: list[Any] = []

    class Writes(installed.BasePredictionWriter):
        def write_on_epoch_end(self, trainer: Any, module: Any, predictions: Any, batch_indices: Any) -> None:
            written.append((torch.cat(predictions), [sample for batch in batch_indices[0] for sample in batch]))

    trainer = fit([Writes("epoch")], devices, epochs=1)
    data = samples(37, seed=1)
    trainer.predict(trainer.lightning_module, DataLoader(data, 10))
    (found, numbers), module = written[0], trainer.lightning_module
    assert numbers == list(range(37))
    torch.testing.assert_close(found, module(data.tensors[0]).argmax(dim=1))


# --------------------------------------------------------------------------------------------------------- they save


@checks("Checkpoint", "ModelCheckpoint")
def checkpoints_hold_the_consensus_model_of_the_best_epoch(devices: int) -> None:
    models, checkpoint = Models(), installed.ModelCheckpoint("best", monitor="val/loss", mode="max")
    trainer = fit([models, checkpoint], devices, enable_checkpointing=True)
    assert float(checkpoint.best_model_score) > float(trainer.callback_metrics["val/loss"])  # that of the first epoch
    best = Classifier.load_from_checkpoint(checkpoint.best_model_path)
    torch.testing.assert_close(vector(best), models.of_epochs[0], rtol=0, atol=0)


class Fails(pl.Callback):
    """In one of its hooks, in the third epoch."""

    def __init__(self, hook: str) -> None:
        setattr(self, hook, self.fail)

    def fail(self, trainer: pl.Trainer, *_: Any) -> None:
        if trainer.current_epoch == 2:
            raise RuntimeError("it has failed")


@checks("OnExceptionCheckpoint")
def an_exception_before_a_step_saves_the_federation(devices: int) -> None:
    whole = fit([], devices)
    for hook in ("on_train_epoch_start", "on_train_batch_start"):
        for _ in range(3):  # from the second time on Lightning resumes by itself what was saved, up to the same place
            with pytest.raises(RuntimeError, match="it has failed"):
                fit([installed.OnExceptionCheckpoint(hook), Fails(hook)], devices, enable_checkpointing=True)
        resumed = fit([], devices, resume=f"{hook}/on_exception.ckpt")
        torch.testing.assert_close(vector(resumed.lightning_module), vector(whole.lightning_module), rtol=0, atol=0)
        assert resumed.strategy.exchange.total_bytes == whole.strategy.exchange.total_bytes


@checks("OnExceptionCheckpoint")
def an_exception_before_the_training_is_not_hidden_by_another_one(devices: int) -> None:
    class Fails(Plain):
        def configure_optimizers(self) -> Any:
            raise RuntimeError("it has failed")

    with pytest.raises(RuntimeError, match="it has failed"):
        fit([installed.OnExceptionCheckpoint("early")], devices, Fails(), enable_checkpointing=True)
    assert not Path("early").exists()


# --------------------------------------------------------------------------------------------------- they write weights


@checks("WeightAveraging", "EMAWeightAveraging")
def averages_are_of_the_consensus_models(devices: int) -> None:
    models = Models()
    fit([models], devices)
    first, second, third = models.of_epochs

    def decayed(per_round):
        return third.lerp(second.lerp(first, per_round), per_round)

    for average, expected in (
        (installed.WeightAveraging(), (first + second + third) / 3),
        (installed.EMAWeightAveraging(decay=0.9), decayed(0.9**JOINT_STEPS)),
        (installed.EMAWeightAveraging(decay=0.9, update_every_n_steps=2), decayed(0.9 ** (JOINT_STEPS // 2))),
    ):
        found = vector(fit([average], devices).lightning_module)
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)


@checks("StochasticWeightAveraging")
def stochastic_weight_averaging_averages_what_epochs_begin_with(devices: int) -> None:
    models = Models()
    average = installed.StochasticWeightAveraging(swa_lrs=0.05, swa_epoch_start=2, annealing_epochs=1)
    found = vector(fit([models, average], devices, epochs=4).lightning_module)
    torch.testing.assert_close(found, torch.stack(models.of_epochs[:3]).mean(dim=0), rtol=0, atol=1e-6)
    with pytest.raises(ValueError, match="StochasticWeightAveraging ends with an epoch"):
        fit([installed.StochasticWeightAveraging(0.05)], devices, Classifier())


@checks("ModelPruning")
def pruning_prunes_all_clients(devices: int) -> None:
    module = Plain()
    pruned = [(module.net[0], "weight")]
    fit([installed.ModelPruning("l1_unstructured", parameters_to_prune=pruned, amount=0.5)], devices, module)
    assert (module.net[0].weight == 0).float().mean() >= 0.5


class Transfers(pl.LightningModule):
    """Trains its head; somebody else thaws the backbone."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.backbone = nn.Sequential(nn.Linear(FEATURES, 16), nn.Tanh())
        self.head = nn.Linear(16, CLASSES)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.head(self.backbone(batch[0])), batch[1])

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.head.parameters(), lr=0.1, momentum=0.9)


@checks("BaseFinetuning", "BackboneFinetuning")
def a_frozen_backbone_is_trained_from_its_epoch_on(devices: int) -> None:
    def thaws() -> pl.Callback:
        return installed.BackboneFinetuning(unfreeze_backbone_at_epoch=1)

    models, module, saves = Models(), Transfers(), installed.ModelCheckpoint("thawed", "{epoch}", save_top_k=-1)
    start, head = vector(module), module.head.weight.numel() + module.head.bias.numel()
    fit([thaws(), models, saves], devices, module, enable_checkpointing=True)
    first, second, _ = (model - start for model in models.of_epochs)
    assert not first[:-head].any() and second[:-head].abs().mean() > 1e-3 and first[-head:].all()
    for epoch in (0, 1):
        resumed = fit([thaws()], devices, Transfers(), resume=f"thawed/epoch={epoch}.ckpt").lightning_module
        torch.testing.assert_close(vector(resumed), models.of_epochs[-1], rtol=0, atol=0)
    private = FedAvgStrategy(2, num_clients=N, privacy=UserLevelPrivacy(1.0, 1.0, 1e-5), weighting="uniform")
    with pytest.raises(ValueError, match=r"'backbone\.0\.weight' is frozen"):
        fit([thaws()], devices, Transfers(), strategy=private)


# ----------------------------------------------------------------------------------------------------- they are refused


@checks("BatchSizeFinder", "GradientAccumulationScheduler")
def what_cannot_work_is_refused_before_the_first_step(devices: int) -> None:
    for callback in (
        installed.BatchSizeFinder(),
        installed.GradientAccumulationScheduler({1: 2}),
    ):
        with pytest.raises(ValueError, match=type(callback).__name__):
            fit([callback], devices)


@checks("LearningRateFinder")
def the_range_test_precedes_the_fit(devices: int) -> None:
    finder = installed.LearningRateFinder(num_training_steps=4, update_attr=False, early_stop_threshold=None)
    fit([finder], devices)
    assert len(finder.optimal_lr.results["loss"]) == 4


# ---------------------------------------------------------------------------------------------------------------- tests


def test_the_table_names_every_installed_callback() -> None:
    page = (ROOT / "docs/guides/your-module.md").read_text()
    table = page.partition("## Lightning's callbacks")[2].partition("## ")[0]
    rows = [line.split("|")[1] for line in table.splitlines() if line.startswith("| `")]
    named = [name for row in rows for name in re.findall(r"`(\w+)`", row)]
    assert len(named) == len(set(named))
    checked = {name for names in CHECKS.values() for name in names}
    assert set(named) - {"Tuner"} == INSTALLED == checked, "say in the table, and check here, what a callback does"


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
@pytest.mark.filterwarnings("ignore:Be aware that when using")
def test_callbacks_do_what_the_table_says(check: Check, in_tmp_path: Path) -> None:
    check(1)


def check_all(directory: Path) -> None:
    os.chdir(directory)
    for check in CHECKS:
        check(2)


@pytest.mark.integration
def test_the_same_on_two_ranks(tmp_path: Path) -> None:
    run_ranks(2, check_all, tmp_path)
