"""Streams, custom samplers, combined loaders and one loader per client."""

import multiprocessing
import random
import warnings
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from data_sources import Numbers, Recorder, fit, loss_of, numbers, stream, table, unequal_streams, weights
from federations import Classifier, samples, silent_trainer
from gpu.training import BY_FAMILY, Net
from gpu.training import strategy as named_strategy
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.utilities import CombinedLoader
from marks import ignore_checkpoint_notices
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, WeightedRandomSampler

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, MoDeSTStrategy
from lightning_fed.callbacks import FederationMonitor, SharpnessMonitor
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.federation.data import training_data
from lightning_fed.federation.plan.sources import sizes

pytestmark = ignore_checkpoint_notices
fedavg = partial(FedAvgStrategy, num_clients=3, seed=1)
SHARDS = [np.arange(4), np.arange(4, 10), np.arange(10, 19)]
DEALT = {client: [n for n in range(19) if n // 2 % 3 == client] for client in range(3)}


class Shifted(DataLoader):
    def __iter__(self):
        return (batch + 100 for batch in super().__iter__())


class WholeBatches(DataLoader):
    """Asks its dataset for a list of indices at once."""

    _auto_collation = property(lambda self: False)
    _index_sampler = property(lambda self: self.batch_sampler)


class Buckets:
    """A batch sampler without a length, whose order depends on all earlier passes."""

    def __init__(self):
        self.batches, self.random = [[n, n + 1] for n in range(0, 14, 2)], random.Random(0)

    def __iter__(self):
        self.random.shuffle(self.batches)
        return iter(self.batches)


class Resumable(IterableDataset):
    def __init__(self):
        self.position = self.reads = 0

    def __iter__(self):
        while True:
            self.position, self.reads = self.position + 1, self.reads + 1
            yield self.position - 1 + torch.rand(()) / 2

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def weighted(dataset, **options):
    return DataLoader(dataset, 2, sampler=WeightedRandomSampler([n % 2 for n in range(19)], 19), **options)


def own_loaders(**options):
    return ClientLoaders([DataLoader(table(s[-1] + 1, s[0]), 2, shuffle=True, **options) for s in SHARDS])


LOADERS = {
    "stream": stream,
    "whole batches": lambda: WholeBatches(torch.arange(19.0), 2, collate_fn=lambda batch: batch),
    "generator": lambda: (batch for batch in stream()),
    "weighted": lambda: weighted(table()),
    "subset": lambda: DataLoader(table(), 2, sampler=SubsetRandomSampler(range(5, 12))),
    "buckets": lambda: DataLoader(table(), batch_sampler=Buckets()),
    "unbatched": lambda: DataLoader(torch.arange(14.0).split(2), batch_size=None, shuffle=True),
    "subclass": lambda: Shifted(table(), 2, shuffle=True),
    "dict": lambda: {"a": DataLoader(table(12), 2), "b": stream(62, 50)},
    "combined": lambda: CombinedLoader({"a": DataLoader(table(12), 2), "b": stream(None, 50)}, "min_size"),
    "own loaders": own_loaders,
    "own datasets": lambda: ClientLoaders([table(3), table(9, 3), table(19, 9)], batch_size=2),
    "own streams": unequal_streams,
}


@pytest.mark.parametrize("name", LOADERS)
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_a_round_is_fedavg_of_disjoint_clients(name):
    trainer = fit(fedavg(), LOADERS[name](), max_epochs=1)
    own, total = numbers(trainer), torch.zeros(2)
    assert len(own) == 3 and sum(len(set(seen)) for seen in own.values()) == len(set().union(*own.values()))
    for client, batches in trainer.seen.items():
        weight = Recorder().weight
        for batch in batches.values():
            weight = weight - 0.1 * torch.autograd.grad(loss_of(weight, batch), weight)[0]
        total += weight.detach() * len(own[client]) / sum(map(len, own.values()))
    assert weights(trainer) == pytest.approx(total.tolist(), abs=1e-6)


@pytest.mark.parametrize("budget", [0, 1 << 20])
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_minibatch_k_belongs_to_client_k_mod_n_in_every_pass(budget, monkeypatch):
    monkeypatch.setattr(training_data, "READ_AHEAD_BYTES", budget)
    assert numbers(fit(fedavg(local_epochs=2), stream())) == {client: 4 * own for client, own in DEALT.items()}
    sampled = fit(fedavg(cohort_size=1), stream(), max_epochs=5)
    turns = sampled.strategy.federation.turns.tolist()
    assert numbers(sampled) == {client: turns[client] * own for client, own in DEALT.items() if turns[client]}


@pytest.mark.parametrize(
    ("strategy", "count"),
    [
        (partial(fedavg, local_steps=2), 30),
        (partial(fedavg, local_steps=2, cohort_size=2), 20),
        (partial(EControlStrategy, num_clients=3), 30),
    ],
)
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_an_endless_stream_is_read_without_gaps_until_max_steps(strategy, count):
    trainer = fit(strategy(), stream(None), max_epochs=-1, max_steps=5)
    assert sorted(np.concatenate([*numbers(trainer).values()])) == list(range(count))


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_trainer_limits_end_the_rounds_of_an_endless_stream():
    assert numbers(fit(fedavg(), stream(None), limit_train_batches=2))[1] == 2 * [2, 3, 8, 9]
    with pytest.warns(UserWarning, match="communicate only once. Set local_steps"):
        assert numbers(fit(fedavg(), stream(None), max_steps=2))[1] == [2, 3, 8, 9]


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_reloading_and_a_second_fit_continue_a_stream():
    trainer = fit(fedavg(local_steps=1), stream(None), reload_dataloaders_every_n_epochs=1)
    trainer.fit_loop.max_epochs = 3
    trainer.fit(trainer.lightning_module, stream(None))
    assert numbers(trainer)[0] == [0, 1, 6, 7, 12, 13]


def test_samplers_respect_a_partition():
    dataset = FederatedDataset(table(), SHARDS)
    for client, seen in numbers(fit(fedavg(), weighted(dataset))).items():
        assert len(seen) == 2 * len(SHARDS[client]) and set(seen) <= {n for n in SHARDS[client] if n % 2}
    for loader, kept in [(DataLoader(dataset, batch_sampler=Buckets()), 14), ({"a": Shifted(dataset, 2)}, 19)]:
        for client, seen in numbers(fit(fedavg(), loader, max_epochs=1)).items():
            assert sorted(n % 100 for n in seen) == [n for n in SHARDS[client] if n < kept]


def test_a_sampler_may_draw_other_samples_in_later_passes():
    class Curriculum:
        epoch = 0

        def set_epoch(self, epoch):
            self.epoch = epoch

        def __len__(self):
            return 9

        def __iter__(self):
            return iter(range(9) if self.epoch < 2 else range(9, 18))

    seen = numbers(fit(fedavg(), DataLoader(table(18), 2, sampler=Curriculum()), max_epochs=3))
    assert sorted(n for own in seen.values() for n in own[6:]) == list(range(9, 18))


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_resuming_a_reloaded_stream_that_grows(tmp_path):
    class Growing(pl.LightningDataModule):
        def train_dataloader(self):
            return stream(6 + 6 * self.trainer.current_epoch)

    run = partial(fit, reload_dataloaders_every_n_epochs=1)
    whole = run(fedavg(), Growing(), save=tmp_path)
    run(fedavg(), Growing(), max_epochs=1).save_checkpoint(tmp_path / "end.ckpt")
    assert numbers(whole)[0] == [0, 1, 0, 1, 6, 7]
    for name in ("step=1", "step=2", "end"):
        assert weights(run(fedavg(), Growing(), resume=tmp_path / f"{name}.ckpt")) == weights(whole), name


def test_accumulation_and_vectorized_clients_on_unequal_loaders():
    datasets, results = [samples(size, seed=size) for size in (6, 8, 11)], []
    for clients, wave in ((datasets, 1), (datasets.__getitem__, 1), (datasets.__getitem__, 3)):
        torch.manual_seed(0)
        trainer = silent_trainer(fedavg(clients_per_step=wave, rounds_per_epoch=2), accumulate_grad_batches=2)
        trainer.fit(module := Net(norm=False), ClientLoaders(clients, batch_size=4))
        results.append(torch.nn.utils.parameters_to_vector(module.parameters()))
    assert torch.equal(results[0], results[1]) and torch.allclose(results[0], results[2], atol=1e-6)


def test_a_subclass_that_ignores_the_partition_is_rejected():
    class Direct(DataLoader):
        def __iter__(self):
            return iter(torch.stack(self.dataset.dataset).split(2))

    with pytest.raises(ValueError, match=r"Direct does not use its sampler.*ClientLoaders"):
        fit(fedavg(), Direct(FederatedDataset(table(), SHARDS), 2))


@pytest.mark.integration
@pytest.mark.parametrize("name", BY_FAMILY)
def test_every_strategy_trains_on_own_loaders_as_on_indexed_shards(name):
    datasets, results = [samples(size, seed=size) for size in (6, 8, 8, 11)], []
    for clients in (datasets, datasets.__getitem__):
        torch.manual_seed(0)
        trainer = silent_trainer(named_strategy(name), max_epochs=2)
        trainer.fit(module := Net(norm=False), ClientLoaders(clients, batch_size=4))
        assert (trainer.strategy.federation.sources is None) == (clients is datasets)
        results.append(torch.nn.utils.parameters_to_vector(module.parameters()))
    assert torch.equal(*results)


def hugging_face(shuffle):
    from datasets import Dataset

    rows = Dataset.from_dict({"x": np.arange(15.0)}).to_iterable_dataset(num_shards=3)
    return DataLoader((rows.shuffle(seed=0, buffer_size=5) if shuffle else rows).with_format("torch"), 2)


def stateful(dataset, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    torch.manual_seed(0)
    return StatefulDataLoader(dataset, 2, **options)


by_steps = partial(fedavg, local_steps=3)
integration = partial(pytest.param, marks=pytest.mark.integration)


@pytest.mark.parametrize(
    ("strategy", "data"),
    [
        (partial(fedavg, local_epochs=2), partial(stream, 7)),
        (partial(by_steps, cohort_size=2), stream),
        (partial(DFedSAMStrategy, num_clients=3), LOADERS["buckets"]),
        (partial(MoDeSTStrategy, num_clients=3, sample_size=2, num_aggregators=1), unequal_streams),
        (partial(EControlStrategy, num_clients=3), LOADERS["weighted"]),
        (fedavg, lambda: DataLoader(table(), 2)),
        integration(by_steps, LOADERS["dict"]),
        integration(by_steps, partial(stream, 9, num_workers=2, persistent_workers=True)),
        integration(by_steps, partial(own_loaders, num_workers=1, persistent_workers=True)),
        integration(by_steps, partial(hugging_face, shuffle=False)),
        integration(by_steps, partial(hugging_face, shuffle=True)),
        integration(by_steps, partial(stateful, table(12), shuffle=True)),
        integration(fedavg, partial(stateful, table(12), sampler=SubsetRandomSampler(range(12)))),
        integration(by_steps, partial(stateful, Numbers(12))),
    ],
)
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_resuming_after_any_step_is_exact(strategy, data, tmp_path):
    whole = fit(strategy(), data(), save=tmp_path)
    for step in range(1, whole.global_step):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            resumed = fit(strategy(), data(), resume=tmp_path / f"step={step}.ckpt")
        assert not [each for each in caught if "not resumable" in str(each.message) or "not exact" in str(each.message)]
        assert weights(resumed) == weights(whole), step
        assert all(seen == numbers(whole)[client][-len(seen) :] for client, seen in numbers(resumed).items())


@pytest.mark.parametrize(
    ("strategy", "data"),
    [
        (fedavg, stream),
        (partial(fedavg, local_epochs=2), partial(stream, 7)),
        (fedavg, unequal_streams),
        (by_steps, stream),
    ],
)
def test_fits_stopped_within_rounds_lose_and_repeat_no_sample(strategy, data, tmp_path):
    whole = numbers(fit(strategy(), data(), max_epochs=4))
    for stops in ([1, 7], [2, 3, 9], [3, 10]):
        seen, path = {client: [] for client in whole}, None
        for stop in stops:
            trainer = fit(strategy(), data(), resume=path, max_epochs=-1, max_steps=stop)
            trainer.save_checkpoint(path := tmp_path / f"{stop}.ckpt")
            for client, samples_of_fit in numbers(trainer).items():
                seen[client] += samples_of_fit
        assert seen == {client: whole[client][: len(seen[client])] for client in whole}
        assert max(map(len, seen.values())) > stops[-1]


@pytest.mark.parametrize("make", [partial(stream, 9), own_loaders])
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_persistent_workers_end_with_the_fit(make):
    before, data = set(multiprocessing.active_children()), make(num_workers=1, persistent_workers=True)
    trainer = fit(by_steps(), data, max_epochs=1)
    assert trainer.global_step and set(multiprocessing.active_children()) <= before


def test_resuming_is_exact_in_the_rounds_after_a_stop(tmp_path):
    strategy, data = partial(fedavg, local_epochs=2, cohort_size=2), partial(stream, 7)
    fit(strategy(), data(), max_steps=1).save_checkpoint(tmp_path / "stopped.ckpt")
    whole = fit(strategy(), data(), resume=tmp_path / "stopped.ckpt", save=tmp_path / "steps", max_epochs=4)
    for step in range(2, whole.global_step):
        resumed = fit(strategy(), data(), resume=tmp_path / "steps" / f"step={step}.ckpt", max_epochs=4)
        assert weights(resumed) == weights(whole), step


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_a_stateful_stream_resumes_without_replay(tmp_path):
    whole = fit(by_steps(), DataLoader(Resumable(), 2))
    fit(by_steps(), DataLoader(Resumable(), 2), max_steps=3).save_checkpoint(tmp_path / "after.ckpt")
    resumed = fit(by_steps(), DataLoader(dataset := Resumable(), 2), resume=tmp_path / "after.ckpt")
    assert weights(resumed) == weights(whole) and dataset.reads == 18


@pytest.mark.parametrize("step", [6, 7])
def test_a_resumed_pass_has_the_epoch_that_a_hook_had_set_on_the_dataset(step, tmp_path):
    class ByEpoch(IterableDataset):
        epoch = 0

        def set_epoch(self, epoch):
            self.epoch = epoch

        def __iter__(self):
            return iter(torch.arange(30.0) + 100 * self.epoch)

    def run(**options):
        dataset = ByEpoch()
        hook = LambdaCallback(on_train_epoch_start=lambda trainer, _: dataset.set_epoch(trainer.current_epoch + 1))
        return fit(by_steps(), DataLoader(dataset, 2), callbacks=[hook], max_epochs=3, **options)

    whole = run(save=tmp_path)
    assert weights(run(resume=tmp_path / f"step={step}.ckpt")) == weights(whole)


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_minibatches_that_were_read_but_not_trained_on_are_not_lost(tmp_path):
    class Save(pl.Callback):
        def on_train_batch_start(self, trainer, *args):
            if trainer.global_step == 4:
                trainer.save_checkpoint(tmp_path / "before.ckpt")

    whole = fit(by_steps(), DataLoader(Resumable(), 2), callbacks=[Save()])
    assert weights(fit(by_steps(), DataLoader(Resumable(), 2), resume=tmp_path / "before.ckpt")) == weights(whole)


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_resuming_with_other_data_is_reported(tmp_path):
    fit(by_steps(), stream(None), save=tmp_path, max_epochs=1)
    with pytest.warns(UserWarning, match="Resuming is not exact"):
        fit(by_steps(), stream(None, 5), resume=tmp_path / "step=2.ckpt")
    with pytest.raises(ValueError, match="positions for 1 training loaders, but this run has 3"):
        fit(by_steps(), own_loaders(), resume=tmp_path / "step=2.ckpt")


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (ClientLoaders([stream(), stream(0), stream()]), "client 1 has no training data.*is empty. Add data"),
        (ClientLoaders([stream(), stream(), DataLoader([])]), "client 2 has no training data"),
        (ClientLoaders([table(), [], table()], batch_size=2, shuffle=True), "client 1 has an empty dataset"),
        (ClientLoaders([stream(), stream()]), "client 2 has no data. Set num_clients=2"),
        (ClientLoaders([stream(), stream(), stream(None)]), "client 2 would never finish a round.*local_steps"),
        (ClientLoaders([Numbers(4)] * 3), "client 0 has a Numbers instead of a loader.*batch_size"),
        (stream(None), "client 0 would never finish a round.*local_steps"),
        (stream(4), "client 2 has no training data.*only 2 minibatches"),
    ],
)
def test_bad_input_names_the_client_and_the_fix(data, message, monkeypatch):
    monkeypatch.setattr(sizes, "MAX_COUNTED", 50)
    with pytest.raises(ValueError, match=message):
        fit(fedavg(), data)


@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has")
def test_clients_validate_on_their_own_loaders():
    metrics = fit(fedavg(evaluate="both"), stream(), own_loaders()).callback_metrics
    assert [metrics[f"total{end}"] for end in ("", "/clients_min", "/clients_max")] == [171, 6, 126]


def test_validation_data_that_a_monitor_requests_early_is_not_trained_on():
    trainer = silent_trainer(fedavg(), check_val_every_n_epoch=2, callbacks=[SharpnessMonitor(data="val")])
    trainer.fit(Classifier(norm=False), DataLoader(samples(12), 4), DataLoader(samples(30), 4))
    assert trainer.strategy.sampler.sizes == [4, 4, 4] and "val/loss" in trainer.callback_metrics


def test_given_sizes_weight_endless_streams():
    with pytest.warns(UserWarning, match="count as equally large"):
        fit(by_steps(), ClientLoaders([stream(None)] * 3))
    trainer = fit(by_steps(), ClientLoaders([stream(None)] * 3, sizes=[1, 2, 7]))
    assert [len(shard) for shard in trainer.strategy.shards] == [1, 2, 7]


def test_reading_client_data_on_the_side_does_not_change_training(tmp_path):
    datasets, results = [samples(size) for size in (8, 12, 20)], []

    class Inspect(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            means = trainer.strategy.each_client(lambda module, batch: batch[0].mean())
            assert means.tolist() == pytest.approx([data.tensors[0].mean().item() for data in datasets], abs=1e-6)
            assert sorted(trainer.strategy.labels_of(1)) == sorted(datasets[1].tensors[1])

    for callbacks in ([], [Inspect(), FederationMonitor(), SharpnessMonitor()]):
        torch.manual_seed(0)
        trainer = silent_trainer(by_steps(), callbacks=callbacks, default_root_dir=tmp_path, precision="64-true")
        trainer.fit(module := Classifier(norm=False), ClientLoaders(datasets.__getitem__, batch_size=3, shuffle=True))
        results.append(torch.nn.utils.parameters_to_vector(module.parameters()))
    assert torch.equal(*results)


def test_a_loader_that_is_dealt_to_clients_says_so_once():
    with pytest.warns(UserWarning, match="go in turn to the clients.*own samples.*ClientLoaders") as caught:
        fit(fedavg(), stream(), reload_dataloaders_every_n_epochs=1)
    assert sum("go in turn" in str(each.message) for each in caught) == 1
