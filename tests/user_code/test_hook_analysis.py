"""Which batch hooks of callbacks run for every client, as decided from their code."""

from functools import partial

import pytest
import torch
from federations import FastClassifier
from lightning.pytorch import Callback, callbacks
from lightning.pytorch.utilities import rank_zero_only

from lightning_fed.federation.callbacks.hook_analysis import writes_in_place
from lightning_fed.federation.trainer.callback_roles import BatchHook

END = "on_train_batch_end"


class Ignores(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        del batch
        module.log("index", batch_idx)


class Reads(Callback):
    def on_train_batch_end(self, trainer, module, outputs, data, batch_idx):
        self.sizes = [len(data) for _ in range(2)]


class CallsIgnoringParent(Ignores):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        super().on_train_batch_end(trainer, module, outputs, batch=batch, batch_idx=batch_idx)


class CallsReadingParent(Reads):
    def on_train_batch_end(self, *args, **kwargs):
        super().on_train_batch_end(*args, **kwargs)


class Decorated(Ignores):
    on_train_batch_end = rank_zero_only(torch.no_grad()(Ignores.on_train_batch_end))


class DecoratedReader(Callback):
    @rank_zero_only
    @torch.no_grad()
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.note(module, images=batch)

    def note(self, module, images):
        module(images[0])


class Unpacks(Callback):
    def on_train_batch_end(self, *args):
        trainer, *_, index = args
        trainer.should_stop = index > 3


class UnpacksBatch(Callback):
    def on_train_batch_end(self, *args):
        *_, batch, index = args
        self.seen = batch[0], index


class UsesJointBatch(Reads):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.sizes = len(batch), self.count(trainer)

    def count(self, trainer):
        return len(trainer.strategy.joint_batch.parts)


class Saves(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        trainer.save_checkpoint(f"{len(batch)}.ckpt")


class Bar(callbacks.TQDMProgressBar):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.size = len(batch)


class ForcedOn(Ignores):
    runs_per_client = True


class ForcedOff(Reads):
    runs_per_client = False


def of(function):
    return callbacks.LambdaCallback(on_train_batch_end=function)


PER_CLIENT = {
    **{kind.__name__: kind() for kind in (Reads, CallsReadingParent, DecoratedReader, UnpacksBatch, ForcedOn)},
    "by position": of(lambda *args: args[-2][0]),
    "all arguments": of(lambda *args: print(args)),
    "partial": of(partial(lambda scale, trainer, module, outputs, batch, index: scale * batch, 2)),
    "without source": of(eval("lambda trainer, module, outputs, batch, index: len(batch)")),
}
PER_STEP = {
    **{kind.__name__: kind() for kind in (Ignores, CallsIgnoringParent, Decorated, Unpacks, UsesJointBatch, Saves)},
    **{kind.__name__: kind() for kind in (Bar, ForcedOff, callbacks.Timer, callbacks.DeviceStatsMonitor)},
    "spikes": callbacks.SpikeDetection(),
    "other positions": of(lambda *args: print(args[0].global_step, args[-1], *args[:2])),
    "without source": of(eval("lambda trainer, module, outputs, batch, index: index")),
}


def runs_per_client(callback, hides_clients=False):
    return BatchHook(callback, END, FastClassifier()).runs_per_client(lambda callback: False, hides_clients)


@pytest.mark.parametrize("name", PER_CLIENT)
def test_a_hook_that_reads_its_batch_runs_per_client(name):
    assert runs_per_client(PER_CLIENT[name])


@pytest.mark.parametrize("name", PER_STEP)
def test_other_hooks_run_per_trainer_step(name):
    assert not runs_per_client(PER_STEP[name])


def test_with_privacy_a_hook_that_reads_weights_does_not_get_the_clients():
    assert runs_per_client(Reads(), hides_clients=True) and not runs_per_client(DecoratedReader(), hides_clients=True)


@pytest.mark.parametrize(
    ("callback", "expected"),
    [
        (of(lambda trainer, *_: [*trainer.lightning_module.parameters()]), True),
        (of(lambda trainer, module, *_: module.net[0]), True),
        (of(lambda trainer, module, *_: module(torch.ones(1, 12))), True),
        (of(lambda trainer, module, *_: module.log("accuracy", module.train_accuracy)), False),
        (CallsIgnoringParent(), False),
        (Decorated(), False),
        (callbacks.ModelCheckpoint(), False),
    ],
)
def test_only_hooks_that_read_weights_cause_a_consensus_model_per_step(callback, expected):
    assert BatchHook(callback, END, FastClassifier()).reads_weights == expected


def test_the_class_attribute_must_be_a_bool():
    callback = Reads()
    callback.runs_per_client = "yes"
    with pytest.raises(ValueError, match=r"Reads\.runs_per_client is 'yes'"):
        runs_per_client(callback)


@pytest.mark.parametrize("index", ["0", ":", ":2", ":count", "count:", "::count"])
def test_an_assignment_to_a_part_of_a_tensors_data_is_a_write(index):
    assert writes_in_place(compile(f"weight.data[{index}] = 0", "hook", "exec"))
    assert not writes_in_place(compile(f"part = weight.data[{index}]", "hook", "exec"))
