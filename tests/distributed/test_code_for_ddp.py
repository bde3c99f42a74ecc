"""Modules that were written for DDP or one device, on two ranks with unequal clients."""

import warnings
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from module_zoo import FEATURES, Net
from ranks import run_ranks
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration


class SynchronizesLogs(Net):
    def log(self, name, value, **options):
        super().log(f"own/{name}", value, **options, sync_dist=True)

    def training_step(self, batch, batch_idx):
        self.log("size", float(batch[0][0, 0]), on_step=True, on_epoch=True)
        return super().training_step(batch, batch_idx)


class LogsList(Net):
    def on_train_epoch_start(self):
        self.outputs = []

    def training_step(self, batch, batch_idx):
        self.outputs.append(batch[0].mean())
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.log("same", 1.0)
        self.log("mean", torch.stack(self.outputs).mean())


class ReadsWorldSize(Net):
    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) / self.trainer.world_size


class CountsStepsOfRank(Net):
    def on_train_epoch_start(self):
        self.steps = 4 / self.trainer.world_size


class DividesBatch(Net):
    def setup(self, stage):
        self.batch_size = 4 // self.trainer.world_size


class SizesGather(Net):
    def on_train_epoch_end(self):
        self.gathered = [None] * self.trainer.world_size


class HasRateOfRank(Net):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01 * (1 + self.global_rank))

    def on_train_epoch_end(self):
        self.log("rate", self.trainer.optimizers[0].param_groups[0]["lr"])


class Stops(Net):
    def training_step(self, batch, batch_idx):
        self.trainer.should_stop |= batch_idx == 1
        return super().training_step(batch, batch_idx)


class StopsAtLastBatch(Net):
    def training_step(self, batch, batch_idx):
        self.trainer.should_stop |= self.trainer.is_last_batch
        return super().training_step(batch, batch_idx)


def fit(kind, options, devices=2):
    data = [DataLoader(TensorDataset(torch.full((2 * n, FEATURES), n / 1), torch.ones(2 * n, 1)), 2) for n in (3, 1)]
    trainer = silent_trainer(FedAvgStrategy(timeout=20, **options), devices, max_epochs=2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(kind(), ClientLoaders(data))
    metrics = {name: float(value) for name, value in trainer.callback_metrics.items()}
    return metrics, " ".join(str(each.message) for each in caught), trainer.global_step


def test_an_override_of_log_runs_once():
    for metrics, heard, _ in run_ranks(2, fit, SynchronizesLogs, {}):
        assert metrics["own/size_epoch"] == 2.5 and "collective" not in heard


def test_a_hook_that_logs_a_value_of_its_rank_gets_a_warning():
    (_, heard, _), _ = run_ranks(2, fit, LogsList, {})
    assert "logs 'mean', which differs between ranks" in heard and "'same'" not in heard


class ReducesBuffer(Net):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(1))

    def on_train_epoch_end(self):
        dist.all_reduce(self.total)


class ReducesOwnTensor(ReducesBuffer):
    def on_train_epoch_end(self):
        dist.all_reduce(torch.ones(1))


@pytest.mark.parametrize("kind", [ReducesBuffer, ReducesOwnTensor])
def test_a_hook_that_sums_an_averaged_buffer_over_ranks_gets_a_warning(kind):
    (_, heard, _), _ = run_ranks(2, fit, kind, {})
    assert ("reduces the buffer 'total' over the ranks" in heard) == (kind is ReducesBuffer)


class LogsAfterValidation(Net):
    def __init__(self):
        super().__init__()
        self.outputs = {}

    def val_dataloader(self):
        return DataLoader(torch.full((4, FEATURES), 5.0), 2)

    def training_step(self, batch, batch_idx):
        self.outputs.setdefault("train", []).append(batch[0].mean())
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.outputs.setdefault("val", []).append(batch.mean())

    def on_validation_epoch_end(self):
        self.log_dict({name: torch.stack(values).mean() for name, values in self.outputs.items()}, sync_dist=True)
        self.outputs = {}


def test_a_validation_hook_may_log_training_outputs_that_an_idle_rank_lacks():
    alone, _, _ = fit(LogsAfterValidation, {"cohort_size": 1}, devices=1)
    assert alone["val"] == 5 and alone["train"] in (1, 3)
    assert [metrics for metrics, _, _ in run_ranks(2, fit, LogsAfterValidation, {"cohort_size": 1})] == [alone] * 2


class ReturnsParts(Net):
    def training_step(self, batch, batch_idx):
        return {"loss": super().training_step(batch, batch_idx), "parts": {"size": batch[0][0, 0].double()}}


class LogsParts(Callback):
    def __init__(self, checks):
        self.checks, self.steps = checks, []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        for name, value in (outputs.get("parts", {}) if self.checks else outputs["parts"]).items():
            module.log(name, value, on_epoch=True, sync_dist=True, batch_size=1)
            module.log("total", value, on_step=False, on_epoch=True, reduce_fx=torch.sum, sync_dist=True)
            if batch_idx:  # a rank is idle
                module.log("late", value, sync_dist=True)
                assert trainer.callback_metrics["late"] == value

    def on_train_batch_start(self, trainer, *_):
        self.steps.append(float(trainer.callback_metrics.get("size_step", 0)))


def fit_with_synced_logs(checks, lengths):
    """Client k has that many minibatches, with the value k + 1."""
    sets = (TensorDataset(torch.full((2 * n, FEATURES), k + 1.0), torch.zeros(2 * n).long()) for k, n in lengths)
    callback = LogsParts(checks)
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), 2, max_epochs=1, callbacks=[callback])
    trainer.fit(ReturnsParts(), ClientLoaders([DataLoader(each, 2) for each in sets]))
    return callback.steps[1:], float(trainer.callback_metrics["size_epoch"]), float(trainer.callback_metrics["total"])


@pytest.mark.parametrize("checks", [True, False], ids=["idle rank logs nothing", "idle rank logs earlier outputs"])
@pytest.mark.parametrize(("lengths", "steps", "total"), [((3, 1), [1.5, 1], 5), ((1, 3), [1.5, 2], 7)])
def test_a_callbacks_synchronized_logs_cover_the_ranks_with_work(checks, lengths, steps, total):
    assert run_ranks(2, fit_with_synced_logs, checks, [*enumerate(lengths)]) == [(steps, total / 4, total)] * 2


class CreatesInStep(Net):
    def training_step(self, batch, batch_idx):
        if batch_idx == 0:
            self.first_input = batch[0].mean().item()
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.log("first", self.first_input, sync_dist=True)


class CreatesAndCollects(CreatesInStep, LogsList):
    def on_train_epoch_end(self):
        LogsList.on_train_epoch_end(self)
        super().on_train_epoch_end()


@pytest.mark.parametrize("kind", [CreatesInStep, CreatesAndCollects])
def test_an_idle_ranks_hook_may_read_an_attribute_that_steps_create(kind):
    alone, _, _ = fit(kind, {"cohort_size": 1}, devices=1)
    for metrics, _, _ in run_ranks(2, fit, kind, {"cohort_size": 1}):
        assert metrics["first"] == alone["first"]


class WaitsFirst(LogsList):
    def on_train_epoch_end(self):
        self.all_gather(torch.zeros(1))
        super().on_train_epoch_end()


def test_the_error_of_an_idle_ranks_hook_that_cannot_be_repeated_names_the_cause():
    with pytest.raises(AssertionError, match="This rank had no client"):
        run_ranks(2, fit, WaitsFirst, {"cohort_size": 1})


@pytest.mark.parametrize("kind", [ReadsWorldSize, CountsStepsOfRank, DividesBatch, SizesGather])
def test_training_code_that_reads_the_world_size_gets_a_warning(kind):
    (_, heard, _), _ = run_ranks(2, fit, kind, {})
    assert ("reads trainer.world_size" in heard) == (kind is not SizesGather)


class ReadsDevices(Net):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01 * len(self.trainer.device_ids))


def test_a_rate_by_the_number_of_devices_gets_a_warning():
    (_, heard, _), _ = run_ranks(2, fit, ReadsDevices, {})
    assert "configure_optimizers reads trainer.device_ids" in heard


class AsksTorch(Net):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01 * torch.distributed.get_world_size())


def test_so_does_a_rate_by_the_size_of_the_process_group():
    (_, heard, _), _ = run_ranks(2, fit, AsksTorch, {})
    assert "configure_optimizers reads torch.distributed.get_world_size()" in heard


def test_a_stop_while_a_rank_is_idle_ends_the_fit_after_the_round():
    (_, heard, steps), (_, _, idle_steps) = run_ranks(2, fit, Stops, {})
    assert steps == idle_steps == 3 and "the round ends first" in heard


def test_an_idle_rank_keeps_a_rate_of_its_own():
    assert [metrics["rate"] for metrics, _, _ in run_ranks(2, fit, HasRateOfRank, {})] == pytest.approx([0.01, 0.02])


def test_a_stop_at_the_last_minibatch_ends_the_epoch_on_both_ranks():
    assert [steps for _, _, steps in run_ranks(2, fit, StopsAtLastBatch, {})] == [3, 3]


class ReadsBatches(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        assert len(batch[0])


class WatchedOnOneRank(Net):
    def configure_callbacks(self):
        return [ReadsBatches()] * (self.global_rank == 0)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def test_only_one_rank_may_have_a_hook_that_follows_the_schedulers():
    assert [steps for _, _, steps in run_ranks(2, fit, WatchedOnOneRank, {})] == [6, 6]


class ScalesRate(Net):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01 * self.trainer.num_devices)


class WritesOutputs(LogsList):
    def on_train_epoch_end(self):
        self.net[0].bias.data.fill_(self.outputs[0])


class WritesConstant(Net):
    def on_train_epoch_end(self):
        self.net[0].bias.data.fill_(1)


@pytest.mark.parametrize("kind", [ScalesRate, WritesOutputs, WritesConstant])
def test_a_rate_or_a_write_that_depends_on_the_ranks_gets_a_warning(kind):
    heard = " ".join(heard for _, heard, _ in run_ranks(2, fit, kind, {}))
    assert ("configure_optimizers reads trainer.num_devices" in heard) == (kind is ScalesRate)
    assert ("different weights or buffers" in heard) == (kind is WritesOutputs)


class EstimatesMatrix(LogsList):
    def on_train_start(self):
        self.transition = torch.zeros(2, 2)

    def on_train_epoch_end(self):
        self.transition, self.kept = torch.full((2, 2), 1.0 + self.global_rank), torch.ones(2) * self.global_rank


def test_a_tensor_that_a_hook_sets_from_its_ranks_outputs_gets_a_warning():
    heard = run_ranks(2, fit, EstimatesMatrix, {})[0][1]
    assert "has set the norm of 'transition' to different values" in heard and "'kept'" not in heard


def warns_of_sharding(flag):
    class Validates(Net):
        def validation_step(self, batch):
            pass

        def on_validation_epoch_end(self):
            pass

    trainer = silent_trainer(FedAvgStrategy(), 2, use_distributed_sampler=flag)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            trainer.validate(Validates(), DataLoader(torch.ones(4)), verbose=False)
    return any("despite use_distributed_sampler" in str(each.message) for each in caught)


@pytest.mark.parametrize("flag", [False, True])
def test_a_hook_that_expects_all_validation_data_gets_a_warning(flag):
    assert run_ranks(2, warns_of_sharding, flag)[0] != flag


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(8, 1))


class ReadsStream(Net):
    def __init__(self):
        super().__init__()
        self.mean, self.state = MeanMetric(), (torch.zeros(1),)

    def validation_step(self, batch, batch_idx):
        self.log("mean", self.mean(batch))


class CarriesState(ReadsStream):
    def validation_step(self, batch, batch_idx):
        self.state = (self.state[0] + batch[0],)


class ReducesOutputs(ReadsStream):
    def on_validation_epoch_end(self):
        pass


def warnings_on_a_stream():
    heard = []
    for kind in (ReadsStream, CarriesState, ReducesOutputs):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            silent_trainer(FedAvgStrategy(), 2).validate(kind(), DataLoader(Stream()), verbose=False)
        text = " ".join(str(each.message) for each in caught)
        heard.append(("changes 'state[0]'" in text, "share the evaluation stream" in text))
    return heard


def test_a_stream_that_ddp_would_not_divide_gets_a_warning_where_that_matters():
    assert run_ranks(2, warnings_on_a_stream)[0] == [(False, False), (True, False), (False, True)]


class Normalizes(LightningModule):
    """By the mean count of objects over ranks, as DETR does. All minibatches have as many, so pairs change nothing."""

    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, batch, batch_idx):
        if not self.current_epoch:
            return self.w.square()
        count, size = torch.tensor(2.0), dist.get_world_size()
        dist.all_reduce(count, async_op=True).wait()
        dist.all_gather_object(objects := [None] * size, 3)
        dist.all_gather_into_tensor(joined := torch.empty(2 * size), torch.ones(2))
        dist.barrier()
        factor = self.all_gather(torch.tensor(5.0)).mean() * objects[-1] * joined.mean() * size / count
        shift = self.all_gather(0 * self.w, sync_grads=True).sum()
        return factor * (self.w + shift - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit_with_collectives(devices):
    weights = []
    for sizes, options in (((3, 3, 3), {}), ((1, 4), {}), ((2, 4, 1, 3, 2), {"cohort_size": 3})):
        trainer = silent_trainer(FedAvgStrategy(timeout=30, seed=0, **options), devices, max_epochs=3)
        with pytest.warns(match="has called a collective") if devices > 1 else nullcontext():
            trainer.fit(module := Normalizes(), ClientLoaders([DataLoader(torch.arange(1.0 * n)) for n in sizes]))
        weights.append(module.w.item())
    return weights


def test_a_steps_collectives_return_although_ranks_train_different_numbers_of_clients():
    assert run_ranks(2, fit_with_collectives, 2) == [pytest.approx(fit_with_collectives(1))] * 2


class GathersList(LogsList):
    def on_train_epoch_end(self):
        own = torch.stack(self.outputs)
        dist.all_gather(parts := [torch.empty_like(own) for _ in range(2)], own)
        self.log("mean", torch.cat(parts).mean())


class StacksList(LogsList):
    def on_train_epoch_end(self):
        self.all_gather(torch.stack(self.outputs))


def test_an_epoch_hook_gathers_unequal_numbers_of_outputs():
    assert [metrics["mean"] for metrics, _, _ in run_ranks(2, fit, GathersList, {})] == [2.5, 2.5]
    with pytest.raises(AssertionError, match=r"self\.all_gather cannot stack"):
        run_ranks(2, fit, StacksList, {})


class LogsRank(Callback):
    def on_train_epoch_end(self, trainer, module):
        module.log("rank", float(trainer.global_rank))


class HasLoggingCallback(Net):
    def configure_callbacks(self):
        return LogsRank()


def test_a_callback_that_logs_a_value_of_its_rank_gets_a_warning():
    (_, heard, _), _ = run_ranks(2, fit, HasLoggingCallback, {})
    assert "logs 'rank', which differs between ranks" in heard


class CountsOverRanks(Net):
    seen = 0

    def validation_step(self, batch, batch_idx):
        dist.barrier()
        dist.all_reduce(count := torch.tensor(len(batch[0])))
        self.seen += int(count)

    def on_validation_epoch_end(self, seen=None):
        return seen

    def on_validation_end(self):
        self.seen = self.on_validation_epoch_end(seen=self.seen)  # a call by the module itself


def count_samples(number):
    trainer, module = silent_trainer(FedAvgStrategy(num_clients=2, timeout=20), 2), CountsOverRanks()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.validate(module, DataLoader(TensorDataset(torch.zeros(number, FEATURES)), 4), verbose=False)
    return module.seen, any("no such minibatch" in str(each.message) for each in caught)


@pytest.mark.parametrize(
    ("number", "expected"), [(9, [(10, True), (8, False)]), (11, [(11, False)] * 2), (8, [(8, False)] * 2)]
)
def test_a_collective_in_a_validation_step_that_another_rank_lacks_does_not_hang(number, expected):
    assert run_ranks(2, count_samples, number) == expected


class GathersInSteps(Net):
    def on_validation_epoch_start(self):
        self.own, self.of_steps = [], []

    def validation_step(self, batch, batch_idx):
        self.own.append(batch)
        self.of_steps += self.all_gather(batch).flatten().tolist()

    def on_validation_epoch_end(self):
        self.of_epoch = self.all_gather(torch.cat(self.own)).tolist()


def gather_samples(number):
    trainer, module = silent_trainer(FedAvgStrategy(num_clients=2, timeout=20), 2), GathersInSteps()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.validate(module, DataLoader(torch.arange(number), 2), verbose=False)
    return module.of_steps, module.of_epoch, any("repeats entries" in str(each.message) for each in caught)


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (7, ([0, 2, 1, 3, 4, 6, 5, 5], [[0, 2, 4, 6], [1, 3, 5, 1]], True)),
        (6, ([0, 2, 1, 3, 4, 5], [[0, 2, 4], [1, 3, 5]], False)),
    ],
)
def test_evaluation_gathers_an_odd_number_of_samples(number, expected):
    assert run_ranks(2, gather_samples, number) == [expected] * 2


class GoesOn:
    """A batch sampler whose passes continue each other."""

    position = 0

    def __len__(self):
        return 5

    def __iter__(self):
        for _ in range(5):
            self.position += 1
            yield [self.position]


class LogsIndices(Net):
    def validation_step(self, index, batch_idx):
        self.log("indices", index.sum().float(), reduce_fx="sum")


def validate_thrice():
    loader, sums = DataLoader(range(20), batch_sampler=GoesOn()), []
    for limit in (1, 1.0, 1.0):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2, timeout=20), 2, limit_val_batches=limit)
        sums.append(trainer.validate(LogsIndices(), loader, verbose=False)[0]["indices"])
    return sums


def test_ranks_keep_a_validation_sampler_with_state_in_step():
    assert run_ranks(2, validate_thrice) == [[1 + 2, sum(range(3, 8)), sum(range(8, 13))]] * 2


def mean_after_computing_in_steps():
    class Computes(Normalizes):
        def training_step(self, batch, batch_idx):
            self.mean.update(batch)
            self.mean.compute()
            self.log("mean", self.mean, on_step=False, on_epoch=True)
            return self.w.square()

    means = []
    for sizes in (1, 3, 2), (1, 5), (5, 1):
        (module := Computes()).mean = MeanMetric()
        trainer = silent_trainer(FedAvgStrategy(timeout=30), 2, max_epochs=2)
        trainer.fit(module, ClientLoaders([*map(DataLoader, torch.arange(6.0).split(sizes))]))
        means.append(trainer.callback_metrics["mean"].item())
    return means


def test_a_metric_that_steps_compute_covers_all_ranks_at_the_end_of_the_epoch():
    assert run_ranks(2, mean_after_computing_in_steps) == [[2.5] * 3] * 2
