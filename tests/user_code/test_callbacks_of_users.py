"""Callbacks as people write them do with one client what they do without a federation."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import lightning.pytorch as pl
import pytest
import torch
import wandb
from federations import Classifier, clients, samples, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy, GossipStrategy


class Counts(Classifier):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(norm=False, dropout=0.0, momentum=0.9)
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)
        self.steps = 0

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.steps += 1
        return {"loss": super().training_step(batch, batch_idx), "size": len(batch[1])}


def fit(strategy: Any, callback: pl.Callback, data: Any = None, **settings: Any) -> torch.Tensor:
    trainer, module = silent_trainer(strategy, callbacks=[callback], **settings), Counts()
    trainer.fit(module, DataLoader(data or samples(18), 4), DataLoader(samples(9, seed=1), 4))
    return nn.utils.parameters_to_vector(module.parameters()).detach()


class Watches(pl.Callback):
    """Notes what callbacks look at."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    def on_train_start(self, trainer: pl.Trainer, module: Any) -> None:
        loader: Any = trainer.train_dataloader
        self.seen += [len(loader), loader.batch_size, len(loader.dataset), trainer.estimated_stepping_batches]

    def on_before_optimizer_step(self, trainer: pl.Trainer, module: Any, optimizer: Any) -> None:
        self.seen.append(float(nn.utils.get_total_norm([parameter.grad for parameter in module.net.parameters()])))

    def on_train_batch_end(self, trainer: pl.Trainer, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        features, labels = batch
        self.seen += [float(features.sum()), len(labels), len(batch), batch_idx, module.steps, trainer.global_step]
        self.seen += [float(outputs["loss"]), outputs["size"], trainer.optimizers[0].param_groups[0]["lr"]]
        self.seen += [float(trainer.callback_metrics[name]) for name in ("train/loss", "train/loss_step")]


class Clips(pl.Callback):
    def __init__(self, hook: str) -> None:
        setattr(self, hook, self.clip)

    def clip(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        for parameter in module.parameters():
            parameter.data.clamp_(-0.1, 0.1)


class Prunes(pl.Callback):
    """Changes nothing in a consensus model that it has pruned before."""

    @torch.no_grad()
    def on_train_batch_start(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        module.net[0].weight[0] = 0


class Averages(pl.Callback):
    """A moving average by hand, with which the fit ends."""

    def on_train_start(self, trainer: pl.Trainer, module: Any) -> None:
        self.average = copy.deepcopy(module)
        assert not any(hasattr(value, "__self__") for value in vars(self.average).values())  # nor copies an engine

    def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        for mean, value in zip(self.average.parameters(), module.parameters()):
            mean.data.lerp_(value.data, 0.1)

    def on_train_end(self, trainer: pl.Trainer, module: Any) -> None:
        module.load_state_dict(self.average.state_dict())


class Disturbs(pl.Callback):
    def on_train_batch_start(self, trainer: pl.Trainer, module: Any, batch: Any, batch_idx: int) -> None:
        batch[0] = batch[0] + 0.5


class DisturbsOnce(Disturbs):
    runs_per_client = False


class Teaches(pl.Callback):
    """A momentum teacher that a callback keeps."""

    def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        for slow, fast in zip(module.teacher.parameters(), module.net.parameters()):
            slow.data.lerp_(fast.data, 0.3)


class ForgetsMomentum(pl.Callback):
    def on_train_batch_end(self, trainer: pl.Trainer, *_: Any) -> None:
        for state in trainer.optimizers[0].state.values():
            state["momentum_buffer"].zero_()


FEDERATIONS = {"fedavg": FedAvgStrategy, "gossip": GossipStrategy}


@pytest.mark.parametrize("name", FEDERATIONS)
def test_they_see_and_do_the_same_with_one_client(name: str) -> None:
    for kind, *arguments in (
        (Watches,),
        (Clips, "on_train_batch_start"),
        (Clips, "on_train_batch_end"),
        (Averages,),
        (Disturbs,),
        (Teaches,),
        (ForgetsMomentum,),
    ):
        plain, federated = kind(*arguments), kind(*arguments)
        one = FEDERATIONS[name](num_clients=1, optimizer_state="keep")
        torch.testing.assert_close(fit(one, federated), fit("auto", plain), rtol=0, atol=1e-6)
        if isinstance(plain, Watches) and isinstance(federated, Watches):
            assert federated.seen == pytest.approx(plain.seen, abs=1e-5)


class Pair(NamedTuple):
    features: torch.Tensor
    labels: torch.Tensor


def pairs(rows: Any) -> Pair:
    return Pair(*map(torch.stack, zip(*rows)))


@pytest.mark.parametrize("collate", [pairs, tuple, lambda rows: pairs(rows)._asdict()], ids=["own", "tuple", "dict"])
def test_a_batch_is_of_the_users_own_type_in_every_hook(collate: Any) -> None:
    class Asks(pl.Callback):
        def __init__(self) -> None:
            self.types: set[type] = set()
            for hook in ("on_train_batch_start", "on_train_batch_end"):
                setattr(self, hook, lambda *arguments: self.types.add(type(arguments[-2])))

    class Unpacks(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self(next(iter(batch.values())) if isinstance(batch, dict) else batch[0][0]).sum()

    for strategy in ("auto", FedAvgStrategy(num_clients=3)):
        callback, loader = Asks(), DataLoader(samples(24), 4, collate_fn=collate)
        silent_trainer(strategy, max_epochs=1, callbacks=[callback]).fit(Unpacks(norm=False), loader)
        assert callback.types == {type(next(iter(loader)))}


class ShrinksByCount(pl.Callback):
    calls = 0

    def on_train_batch_end(self, trainer, module, *_):
        if self.calls % 2 == 0:
            module.net[0].bias.data.mul_(0.5)
        self.calls += 1


@pytest.mark.parametrize(
    "callback",
    [
        ShrinksByCount(),
        Prunes(),
        DisturbsOnce(),
        ForgetsMomentum(),
    ],
    ids=lambda callback: type(callback).__name__,
)
def test_what_would_change_one_client_of_several_is_refused(callback: pl.Callback) -> None:
    with pytest.raises(ValueError, match=r"so only one client.* was changed"):
        fit(FedAvgStrategy(num_clients=4), callback, clients(4))


@pytest.mark.parametrize("make", [Teaches, *(partial(Clips, f"on_train_batch_{at}") for at in ("start", "end"))])
def test_what_changes_a_teacher_or_constrains_weights_runs_for_each_client(make: Any) -> None:
    declared = make()
    declared.runs_per_client = True
    found, expected = (fit(FedAvgStrategy(num_clients=4), each, clients(4)) for each in (make(), declared))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_a_monitor_records_no_dummy_weights(tmp_path: Path, capsys: Any) -> None:
    class Records(pl.Callback):
        def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
            largest = float(next(module.parameters()).detach().clone().abs_().max())
            with (tmp_path / "largest").open("a") as file:
                print(largest, file=file)
            print(largest)

    fit(FedAvgStrategy(num_clients=4), Records(), clients(4))
    for text in ((tmp_path / "largest").read_text(), capsys.readouterr().out):
        assert 0 < max(map(float, text.split())) < 10


def test_a_monitor_logs_no_dummy_weights_to_wandb(monkeypatch: Any) -> None:
    logged: list[float] = []
    monkeypatch.setattr(wandb, "run", SimpleNamespace(log=logged.append))
    monkeypatch.setattr(wandb, "log", wandb.run.log)

    class Logs(pl.Callback):
        def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
            largest = float(next(module.parameters()).detach().clone().abs_().max())
            wandb.log(largest)
            wandb.run.log(largest)

    fit(FedAvgStrategy(num_clients=4), Logs(), clients(4))
    assert 0 < max(logged) < 10


def test_an_object_that_cannot_be_pickled_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    adds = pl.callbacks.LambdaCallback(on_save_checkpoint=lambda *args: args[-1].update(function=lambda: 0))
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), callbacks=[adds], max_epochs=1)
    trainer.fit(Classifier(), DataLoader(clients(2), 8))
    with pytest.raises(OSError, match="Keep that object out of the checkpoint"):
        trainer.save_checkpoint(tmp_path / "last.ckpt")


@pytest.mark.parametrize("rows_device", ["device", "cpu"], ids=["taking turns", "running ahead"])
def test_hyperparameters_that_lead_to_the_trainer_are_saved_without_it_during_the_fit(tmp_path, rows_device):
    module, bar = Classifier(), pl.callbacks.TQDMProgressBar(refresh_rate=0)
    module.hparams.update(callbacks=[bar])
    saves = pl.callbacks.ModelCheckpoint(tmp_path)
    settings = {"callbacks": [bar, saves], "enable_progress_bar": True, "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, rows_device=rows_device), max_epochs=1, **settings)
    with pytest.warns(match="refers to the Trainer"):
        trainer.fit(module, DataLoader(clients(2), 8))
    (saved,) = torch.load(saves.best_model_path, weights_only=False)["hyper_parameters"]["callbacks"]
    assert saved._trainer is None and bar.trainer is trainer
    trainer.save_checkpoint(tmp_path / "after.ckpt")  # a Trainer that has finished can be pickled
    (saved,) = torch.load(tmp_path / "after.ckpt", weights_only=False)["hyper_parameters"]["callbacks"]
    assert saved.trainer.global_step == trainer.global_step


class Compares(pl.Callback):
    """How far a step goes, from a copy of the weights."""

    def __init__(self) -> None:
        self.sizes: list[float] = []

    def on_train_batch_start(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        self.before = [value.detach().clone() for value in module.net.parameters()]

    def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        steps = [value.detach() - old for value, old in zip(module.net.parameters(), self.before)]
        self.sizes.append(float(nn.utils.get_total_norm(steps)))


class FollowsGradients(pl.Callback):
    """Adds their moving average to gradients."""

    def __init__(self) -> None:
        self.slow: dict[str, Any] = {}

    def on_before_optimizer_step(self, trainer: pl.Trainer, module: Any, optimizer: Any) -> None:
        for name, value in module.net.named_parameters():
            self.slow[name] = 0.9 * self.slow.get(name, 0) + 0.1 * value.grad.clone()
            value.grad += self.slow[name]


class Average:
    """Of weights, as an object of its own."""

    def __init__(self, parameters: Any) -> None:
        self.shadow = [value.detach().clone() for value in parameters]

    def update(self, parameters: Any) -> None:
        for slow, value in zip(self.shadow, parameters):
            slow.lerp_(value.detach(), 0.1)


class HasAverage(Classifier):
    def __init__(self) -> None:
        super().__init__(norm=False)
        self.average = Average(self.net.parameters())

    def on_before_zero_grad(self, *_: Any) -> None:
        self.average.update(self.net.parameters())


def test_an_average_of_weights_in_a_plain_object_is_per_client() -> None:
    strategy = FedAvgStrategy(num_clients=4)
    silent_trainer(strategy).fit(HasAverage(), DataLoader(clients(4), 4))
    one, other = (next(iter(strategy.bank.own.state_of(client).values()))[0] for client in (0, 1))
    assert not torch.equal(one, other)


def test_an_average_of_weights_that_clients_would_share_is_refused() -> None:
    class AveragesClients(Averages):
        runs_per_client = True

    for callback in (AveragesClients(), FollowsGradients()):
        with pytest.raises(ValueError, match=rf"{type(callback).__name__}\.(average|slow) keeps per-weight state"):
            fit(FedAvgStrategy(num_clients=4), callback, clients(4))
    compares = Compares()
    fit(GossipStrategy(num_clients=4), compares, clients(4))
    assert min(compares.sizes) > 0


@pytest.mark.filterwarnings("ignore:a checkpoint within a round")
def test_checkpoints_of_steps_monitor_what_is_logged_on_steps_and_epochs(tmp_path: Path) -> None:
    saved = []
    for name, strategy in (("plain", "auto"), ("federated", FedAvgStrategy(num_clients=1, optimizer_state="keep"))):
        checkpoint = ModelCheckpoint(tmp_path / name, "{step}", "train/loss", save_top_k=-1, every_n_train_steps=2)
        fit(strategy, checkpoint, enable_checkpointing=True)
        saved.append({Path(path).name: float(score) for path, score in checkpoint.best_k_models.items()})
    assert len(saved[0]) == 7 and saved[1] == pytest.approx(saved[0], abs=1e-5)


def test_a_fast_dev_run_leaves_no_folder_for_checkpoints(tmp_path: Path) -> None:
    checkpoint = ModelCheckpoint(tmp_path / "checkpoints")
    fit(FedAvgStrategy(num_clients=4), checkpoint, clients(4), enable_checkpointing=True, fast_dev_run=True)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("passed_on", [list, copy.deepcopy])
def test_another_trainer_may_have_the_callbacks_of_one_that_has_fitted(passed_on: Any) -> None:
    def model(callbacks: list[pl.Callback], num_clients: int = 3) -> torch.Tensor:
        trainer = silent_trainer(GossipStrategy(num_clients=num_clients), callbacks=callbacks)
        trainer.fit(module := Counts(), DataLoader(samples(18), 4))
        callbacks[:] = trainer.callbacks
        return nn.utils.parameters_to_vector(module.parameters()).detach()

    model(used := [pl.callbacks.Timer()], num_clients=2)
    assert [type(callback) for callback in used] == [pl.callbacks.Timer]
    assert torch.equal(model(passed_on(used)), model([pl.callbacks.Timer()]))
