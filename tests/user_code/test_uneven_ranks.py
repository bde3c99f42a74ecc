"""Epoch results on two ranks, of which one has fewer minibatches or no sampled client."""

import warnings

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.utilities import rank_zero_only
from ranks import run_ranks
from torch.utils.data import DataLoader
from torchmetrics.classification import BinaryAUROC
from torchmetrics.retrieval import RetrievalMAP

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Scored(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.seen, self.history = torch.nn.Parameter(torch.ones(2)), [], []
        self.sizes = []  # which is never cleared
        self.auroc, self.retrieval, self.validation = BinaryAUROC(), RetrievalMAP(), RetrievalMAP()

    def scores(self, x):
        return (x @ self.weight).detach().sigmoid(), (x[:, 0] > 0).long()

    def training_step(self, x):
        self.auroc.update(*self.scores(x))  # whose lists are concatenated
        self.retrieval.update(*self.scores(x), torch.zeros(len(x), dtype=torch.long))  # and whose lists are not
        self.log_dict({"auroc": self.auroc, "retrieval": self.retrieval}, on_step=False, on_epoch=True)
        self.log("mean", x.mean(), on_step=False, on_epoch=True, batch_size=torch.tensor(len(x)))
        self.log("mid", x.mean())
        self.seen.append(x)
        self.sizes.append(len(x))
        return (x @ self.weight).square().mean()

    def on_validation_start(self):
        if self.trainer.world_size > 1:
            self.trainer.val_dataloaders.sampler.set_epoch(self.current_epoch)

    def validation_step(self, x):
        self.validation.update(*self.scores(x), torch.zeros(len(x), dtype=torch.long))
        self.log("validation", self.validation)

    def on_train_epoch_end(self):
        if self.seen:
            self.log("of steps", torch.stack([x.mean() for x in self.seen]).mean(), sync_dist=True)
            self.log("count", float(sum(map(len, self.seen))), reduce_fx="sum", sync_dist=True)
            self.log("largest", torch.cat(self.seen).max(), reduce_fx="max", sync_dist=True)
        self.log("epoch number", float(self.current_epoch), sync_dist=True)
        self.seen.clear()

    def on_train_epoch_start(self):
        self.history.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Unguarded(Scored):
    """Its hook fails on an empty list, after it has changed the rate. A flag tells it to renew a cached value."""

    is_stale, cached = False, 0.0

    def on_train_batch_end(self, *_):
        self.is_stale = True

    def on_validation_start(self):
        if self.is_stale:
            self.is_stale, self.cached = False, self.weight.sum().item()

    def validation_step(self, x):
        self.log("validation", self.cached)

    def on_train_epoch_end(self):
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5
        self.log("epoch number", float(self.current_epoch), sync_dist=True)
        self.log("count", float(len(torch.cat(self.seen))), reduce_fx="sum", sync_dist=True)
        self.log("largest", torch.cat(self.seen).max(), reduce_fx="max", sync_dist=True)
        self.seen.clear()


def history(kind, devices, cohort_size):
    generator, module = torch.Generator().manual_seed(0), kind()
    *clients, validation = (DataLoader(torch.randn(size, 2, generator=generator), 4) for size in (16, 12, 6, 9))
    trainer = silent_trainer(FedAvgStrategy(cohort_size=cohort_size), devices=devices, max_epochs=6)
    trainer.log_every_n_steps, trainer.logger, steps = 2, DummyLogger(), {}
    trainer.logger.log_metrics = lambda metrics, step: steps.update({step: metrics["mid"]} if "mid" in metrics else {})
    trainer.fit(module, ClientLoaders(clients), validation)
    epochs = [{name: each[name] for name in each if name != "mid" and "/" not in name} for each in module.history[1:]]
    return [steps, *epochs]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "cohort_size"), [(Scored, 1), (Scored, 2), (Scored, 3), (Unguarded, 1), (Unguarded, 2)]
)
def test_two_ranks_log_what_one_does(kind, cohort_size):
    expected = history(kind, 1, cohort_size)
    assert len(expected[0]) > 5 and len(expected[-1]) == 7 + (kind is Scored)
    for found in run_ranks(2, history, kind, 2, cohort_size):
        assert found == [pytest.approx(each) for each in expected]


class WithMetadata(torch.Tensor):
    pass


class Constant(Scored):
    def training_step(self, x):
        loss = 3 + 0 * self.weight.sum().as_subclass(WithMetadata)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            self.optimizers().step()
        return {"loss": loss, "inputs": x}


def losses_of_callback(is_automatic, cohort_size):
    class ReadsLoss(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            losses.append(float(outputs["loss"] * outputs["inputs"].mean()))

    losses, module = [], Constant()
    module.automatic_optimization = is_automatic
    trainer = silent_trainer(FedAvgStrategy(cohort_size=cohort_size), devices=2, max_epochs=2, callbacks=[ReadsLoss()])
    trainer.fit(module, ClientLoaders([DataLoader(torch.ones(size, 2)) for size in (2, 3)]))
    return losses, trainer.global_step


@pytest.mark.integration
@pytest.mark.parametrize(("is_automatic", "cohort_size"), [(True, 1), (False, 1), (False, 2)])
def test_a_callback_finds_outputs_on_an_idle_rank(is_automatic, cohort_size):
    for losses, steps in run_ranks(2, losses_of_callback, is_automatic, cohort_size):
        assert steps >= 4 and losses == [3] * steps


class FollowsStepValue(LightningModule):
    def __init__(self, interval):
        super().__init__()
        self.weight, self.interval = torch.nn.Parameter(torch.zeros(1)), interval

    def training_step(self, x, batch_idx):
        self.log_dict({"loss": (loss := (self.weight - x).square().mean()), "index": float(batch_idx)})
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return [optimizer], [{"scheduler": scheduler, "monitor": "loss", "interval": self.interval}]


def weight_and_indices(devices, sizes, interval):
    trainer, indices = silent_trainer(FedAvgStrategy(), devices=devices, max_epochs=4), []
    trainer.log_every_n_steps, trainer.logger = 3, DummyLogger()
    trainer.logger.log_metrics = lambda metrics, step: indices.append(metrics.get("index"))
    data = ClientLoaders([DataLoader(torch.full((size,), 4.0 * client)) for client, size in enumerate(sizes)])
    trainer.fit(module := FollowsStepValue(interval), data)
    return [module.weight.item(), *indices]


@pytest.mark.integration
@pytest.mark.parametrize("sizes", [(2, 2), (2, 5), (5, 2)])
@pytest.mark.parametrize("interval", ["epoch", "step"])
def test_a_scheduler_and_the_logger_get_current_step_values(sizes, interval):
    expected = weight_and_indices(1, sizes, interval)
    assert run_ranks(2, weight_and_indices, 2, sizes, interval)[0] == pytest.approx(expected)


def warns_of_first_rank(is_guarded, cohort_size):
    class Scaling(FollowsStepValue):
        def on_train_batch_start(self, x, batch_idx):
            if self.trainer.is_global_zero or not is_guarded:
                self.scale.fill_(2)

    (module := Scaling("epoch")).register_buffer("scale", torch.ones(1))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=2, cohort_size=cohort_size), devices=2, max_epochs=2)
        trainer.fit(module, DataLoader(torch.ones(4)))
    return sum("changed the buffer 'scale'" in str(each.message) for each in caught)


@pytest.mark.integration
@pytest.mark.parametrize(("is_guarded", "cohort_size", "expected"), [(True, 2, 1), (False, 2, 0), (False, 1, 0)])
def test_a_buffer_that_only_the_first_rank_sets(is_guarded, cohort_size, expected):
    assert run_ranks(2, warns_of_first_rank, is_guarded, cohort_size)[0] == expected


def warns_of_a_late_write():
    class Scaling(FollowsStepValue):
        def on_train_batch_start(self, x, batch_idx):
            self.scale.fill_(2 if batch_idx > 3 else 1)

    (module := Scaling("epoch")).register_buffer("scale", torch.ones(1))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), devices=2, max_epochs=1)
        trainer.fit(module, ClientLoaders([DataLoader(torch.ones(size)) for size in (7, 1)]))
    return any("changed the buffer 'scale'" in str(each.message) for each in caught)


@pytest.mark.integration
def test_a_buffer_that_only_a_large_client_gets_to_set_is_not_blamed_on_its_rank():
    assert not run_ranks(2, warns_of_a_late_write)[0]


def warns_of_hook(uses_outputs):
    class Adapting(Scored):
        def on_train_epoch_end(self):
            self.factor = torch.cat(self.seen).mean() if uses_outputs else self.trainer.callback_metrics["mean"]

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        history(Adapting, 2, 3)
    return sum("has set 'factor' to different values" in str(each.message) for each in caught)


@pytest.mark.integration
@pytest.mark.parametrize("uses_outputs", [True, False])
def test_an_epoch_hook_that_sets_a_number_from_its_ranks_outputs(uses_outputs):
    assert run_ranks(2, warns_of_hook, uses_outputs)[0] == uses_outputs


def weight_with_rate(devices, kind):
    class Decaying(FollowsStepValue):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=kind(0.05))

        def on_train_batch_start(self, *_):
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.8

    data = ClientLoaders([DataLoader(torch.ones(size)) for size in (2, 5)])
    silent_trainer(FedAvgStrategy(), devices=devices, max_epochs=2).fit(module := Decaying(None), data)
    return module.weight.item()


@pytest.mark.integration
@pytest.mark.parametrize("kind", [torch.tensor, np.float32])
def test_an_idle_rank_follows_a_rate_that_is_no_float(kind):
    assert run_ranks(2, weight_with_rate, 2, kind) == pytest.approx([weight_with_rate(1, kind)] * 2)


def warnings_of_validation_hooks(clients):
    class LogsOutputs(Scored):
        on_train_epoch_end = LightningModule.on_train_epoch_end

        def on_validation_start(self):
            self.log("unsynced", torch.cat(self.seen).mean())

        def on_validation_epoch_end(self):
            self.log_dict({"synced": torch.cat(self.seen).mean(), "constant": 1.0}, sync_dist=True)
            self.seen.clear()

    torch.manual_seed(0)
    data = [DataLoader(torch.randn(8, 2), 4) for _ in range(clients)]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(), devices=2, max_epochs=1, num_sanity_val_steps=0)
        trainer.fit(LogsOutputs(), ClientLoaders(data), data[0])
    return " ".join(str(each.message) for each in caught)


@pytest.mark.integration
@pytest.mark.parametrize("clients", [2, 3])
def test_validation_hooks_that_log_their_ranks_training_outputs(clients):
    heard = run_ranks(2, warnings_of_validation_hooks, clients)[0]
    assert "on_validation_start logs 'unsynced', which differs" in heard
    assert ("logs 'synced' with sync_dist=True" in heard) == (clients == 3)


def losses_at_validation(devices):
    class Forked(Unguarded):
        def training_step(self, x):
            self.log("loss", loss := super().training_step(x), on_step=True, on_epoch=True)
            return loss

        def on_validation_end(self):
            seen.append(self.trainer.callback_metrics["loss"].item())

        def on_train_epoch_end(self):
            seen.append(self.trainer.callback_metrics["loss"].item())

    torch.manual_seed(0)
    seen, data = [], [DataLoader(torch.randn(size, 2), 4) for size in (4, 8)]
    stopping = EarlyStopping("loss", check_on_train_epoch_end=False)
    trainer = silent_trainer(FedAvgStrategy(), devices=devices, num_sanity_val_steps=0, callbacks=[stopping])
    trainer.fit(Forked(), ClientLoaders(data), data[0])
    return seen


@pytest.mark.integration
def test_a_value_of_steps_and_epochs_has_its_own_name_in_validation():
    assert run_ranks(2, losses_at_validation, 2) == [pytest.approx(losses_at_validation(1))] * 2


class DependsOnRanks(FollowsStepValue):
    def on_fit_start(self):
        self.target, self.penalty = torch.zeros(()), {"alpha": 1.0}

    @rank_zero_only
    def find_target(self, x):
        self.target = x.mean()

    @rank_zero_only
    def report(self, x):
        self.shape = x.shape

    def on_train_batch_start(self, x, batch_idx):
        self.report(x)
        self.find_target(x)

    def validation_step(self, x, batch_idx):
        self.last = x.mean()
        self.log("quiet", self.last, sync_dist=True)
        self.log("score", self.last, on_step=True, sync_dist=True)

    def on_train_epoch_end(self):
        self.penalty["alpha"] += 1 + self.last


def warnings_of_ranks(devices):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer, data = silent_trainer(FedAvgStrategy(num_clients=2), devices=devices, max_epochs=1), torch.arange(4.0)
        trainer.fit(DependsOnRanks("epoch"), DataLoader(data), DataLoader(data))
    return " ".join(str(each.message) for each in caught)


@pytest.mark.integration
def test_values_that_cover_one_rank_are_named():
    of_one, of_two = warnings_of_ranks(1), run_ranks(2, warnings_of_ranks, 2)[0]
    for words in ("find_target changes 'target'", "logs 'score' with on_step", "has set 'penalty.alpha' to different"):
        assert words in of_two and words not in of_one
    assert "report changes" not in of_two


@pytest.mark.parametrize(("limit", "warns"), [(0, False), (1, True), (2, False)])
def test_a_rate_that_only_one_client_sets(limit, warns, recwarn):
    class Cutting(FollowsStepValue):
        def on_train_batch_end(self, outputs, x, batch_idx):
            self.optimizers().param_groups[0]["lr"] *= 0.5 if x > limit else 1

    data = ClientLoaders([DataLoader(torch.full((2,), value)) for value in (2.0, 1.0)])
    silent_trainer(FedAvgStrategy(), max_epochs=1).fit(Cutting("epoch"), data)
    assert any("sets different learning rates" in str(each.message) for each in recwarn) == warns


def warnings_of_idle_rank():
    class Scheduled(Scored):
        validation_step = LightningModule.validation_step

        def on_after_backward(self):
            """With a hook, Lightning steps the optimizer."""

        def configure_optimizers(self):
            return [optimizer := super().configure_optimizers()], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=2, cohort_size=1), devices=2, max_epochs=4)
        trainer.fit(Scheduled(), DataLoader(torch.tensor([[1.0, 1.0], [-1.0, 1.0]] * 2), 2))
    return [str(each.message)[:40] for each in caught if " before " in str(each.message)]


@pytest.mark.integration
def test_an_idle_rank_does_not_warn_of_missing_steps_and_updates():
    assert run_ranks(2, warnings_of_idle_rank) == [[], []]


def weight_after_cycle(devices):
    class Cycles(FollowsStepValue):
        def configure_optimizers(self):
            self.cycle = torch.optim.lr_scheduler.OneCycleLR(torch.optim.SGD(self.parameters()), 0.1, total_steps=4)
            return self.cycle.optimizer

        def on_train_batch_end(self, *_):
            if self.global_step < 4:
                self.cycle.step()

    data = ClientLoaders([DataLoader(torch.ones(size)) for size in (2, 6)])
    silent_trainer(FedAvgStrategy(), devices=devices, max_epochs=2).fit(module := Cycles(None), data)
    return module.weight.item()


@pytest.mark.integration
def test_a_cycle_that_ends_while_a_rank_is_idle():
    assert run_ranks(2, weight_after_cycle, 2) == pytest.approx([weight_after_cycle(1)] * 2)
