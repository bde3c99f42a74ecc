"""A single rank has a default process group during a Trainer call, as under DDP, and its results do not change."""

import multiprocessing
import os
import signal
import sys
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from federations import FastClassifier, clients, loaders, samples, silent_trainer
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from torchmetrics import Metric

from lightning_fed import FedAvgStrategy


def fit(module, **settings):
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1, **settings)
    trainer.fit(module, *loaders(clients(2)))
    return trainer


def during_a_fit(function):
    results = []

    class Calling(FastClassifier):
        def on_train_start(self):
            results.append(function(self))

    fit(Calling())
    return results[0]


def test_a_distributed_sampler_yields_all_samples():
    seen = set()

    class Library(FastClassifier):
        def train_dataloader(self):
            return DataLoader(data := samples(32), 4, sampler=DistributedSampler(data))

        def training_step(self, batch, batch_idx):
            seen.update(batch[0][:, 0].tolist())
            return super().training_step(batch, batch_idx)

    silent_trainer(FedAvgStrategy(num_clients=4), max_epochs=1, limit_val_batches=0).fit(Library())
    assert len(seen) == 32


def test_the_group_lasts_from_the_first_to_the_last_hook_of_each_call():
    sizes, before = [], (sys.excepthook, Metric.sync, dict(os.environ))

    class Asking(FastClassifier):
        def prepare_data(self):
            assert [*dist.distributed_c10d._world.pg_map] == [dist.group.WORLD]  # no gloo group, so no socket
            sizes.append(dist.get_world_size())

        def teardown(self, stage):
            dist.barrier()
            sizes.append(dist.get_world_size())

    trainer = fit(module := Asking())
    for call in (trainer.validate, trainer.test, trainer.predict):
        assert not dist.is_initialized()
        call(module, loaders(clients(2))[1])
    assert sizes == [1] * 8 and not dist.is_initialized()
    assert (sys.excepthook, Metric.sync, dict(os.environ)) == before


@pytest.mark.parametrize("hook", ["setup", "training_step", "on_fit_end"])
@pytest.mark.parametrize(("error", "raised"), [(KeyError, KeyError), (KeyboardInterrupt, SystemExit)])
def test_the_group_is_gone_after_an_exception(hook, error, raised):
    def fail(self, *args, **kwargs):
        raise error

    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(raised):
        fit(type("Failing", (FastClassifier,), {hook: fail})())
    signal.signal(signal.SIGINT, handler)  # Lightning leaves it ignored
    assert not dist.is_initialized()


def test_ignite_is_told_that_the_group_is_gone(monkeypatch):
    found = []
    monkeypatch.setitem(
        sys.modules, "ignite.distributed", SimpleNamespace(sync=lambda: found.append(dist.is_initialized()))
    )
    assert during_a_fit(lambda *_: dist.is_initialized()) and found == [False]


def test_the_group_of_the_user_stays():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        group = dist.group.WORLD
        assert during_a_fit(lambda _: dist.group.WORLD) is group and dist.group.WORLD is group
    finally:
        dist.destroy_process_group()


def collectives(module=None):
    """What each collective returns or leaves in its output."""
    x, results = torch.arange(6.0).view(2, 3), []
    for call in (
        lambda out: dist.all_reduce(out.copy_(x), dist.ReduceOp.MAX, async_op=True).wait(),
        lambda out: dist.broadcast(out.copy_(x), 0),
        lambda out: dist.reduce(out.copy_(x), 0),
        lambda out: dist.all_gather([out], x),
        lambda out: dist.all_gather([out], x, group=dist.new_group([0])),
        lambda out: dist.all_gather_into_tensor(out, x),
        lambda out: dist.gather(x, [out]),
        lambda out: dist.scatter(out, [x]),
        lambda out: dist.reduce_scatter(out, [x]),
        lambda out: dist.reduce_scatter_tensor(out, x),
        lambda out: dist.all_to_all([out], [x]),
        lambda out: dist.all_to_all_single(out, x),
    ):
        call(out := torch.zeros(2, 3))
        results.append(out.tolist())
    dist.all_gather_object(objects := [None], x.tolist())
    dist.broadcast_object_list(objects)
    layer = torch.nn.Linear(2, 3, bias=False)
    wrapped = DistributedDataParallel(layer)
    (wrapped(torch.eye(2)) * x).sum().backward()
    return [*results, *objects, layer.weight.grad.T.tolist()]


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_collectives_return_their_input():
    assert during_a_fit(collectives) == [[[0, 1, 2], [3, 4, 5]]] * 14


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_collectives_work_in_a_forked_process():
    def exit_code(module):
        child = multiprocessing.get_context("fork").Process(target=dist.all_gather_object, args=([None], 1))
        child.start()
        child.join(60)
        child.kill()
        return child.exitcode

    assert during_a_fit(exit_code) == 0


def test_metrics_and_all_gather_keep_the_shapes_of_one_device():
    class Collected(Metric):
        def __init__(self):
            super().__init__()
            self.add_state("parts", [], dist_reduce_fx="cat")
            self.add_state("last", torch.zeros(3), dist_reduce_fx=None)

        def update(self, values):
            self.parts.append(values)

        def compute(self):
            return torch.cat(self.parts).shape, self.last.shape

    def shapes(module):
        (metric := Collected()).update(torch.ones(3))
        return *metric.compute(), module.all_gather(torch.ones(3)).shape

    with pytest.warns(UserWarning, match="adds no dimension"):
        assert during_a_fit(shapes) == ((3,),) * 3
