"""User code that iterates ``trainer.train_dataloader``, as BatchNorm updates and feature banks do."""

import pickle
import warnings
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from data_sources import fit, stream, table, weights
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.utilities import CombinedLoader
from ranks import run_ranks
from torch.utils.data import DataLoader, Dataset, IterableDataset, SubsetRandomSampler, WeightedRandomSampler

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders, FederatedDataset

DATA = {
    "indexed": (lambda: DataLoader(table(), 2, shuffle=True), 19),
    "held out": (lambda: DataLoader(FederatedDataset(table(), np.arange(12).reshape(3, 4)), 2), 12),
    "own loaders": (lambda: ClientLoaders([table(3), table(9, 3), table(19, 9)], batch_size=2), 19),
    "stream": (stream, 19),
}


@pytest.mark.parametrize("reload", [0, 1])
@pytest.mark.parametrize("name", DATA)
@pytest.mark.filterwarnings("ignore:Your `IterableDataset` has", "ignore:The minibatches of the training loader")
def test_it_yields_every_training_sample_and_does_not_change_the_fit(name, reload):
    (data, count), passes = DATA[name], []

    def read(trainer, module):
        passes.append(sorted(torch.cat(list(trainer.train_dataloader)).long().tolist()))
        assert len(trainer.train_dataloader) == trainer.num_training_batches

    def run(*callbacks):
        settings = {"max_epochs": 2, "reload_dataloaders_every_n_epochs": reload}
        return fit(FedAvgStrategy(num_clients=3, seed=1), data(), callbacks=[*callbacks], **settings)

    with pytest.warns(UserWarning, match="pools the clients' data"):
        trainer = run(LambdaCallback(on_train_start=read, on_train_epoch_end=read))
        read(trainer, None)
    assert passes == 4 * [list(range(count))]
    assert weights(trainer) == weights(run())


@pytest.mark.parametrize("form", [dict, CombinedLoader, lambda loaders: [*loaders.values()]])
def test_it_shows_the_members_of_a_collection(form, recwarn):
    class OnFirst(LightningModule):
        def __init__(self):
            super().__init__()
            self.w = torch.nn.Parameter(torch.ones(()))

        def training_step(self, batch, batch_idx):
            return self.w * batch[0].sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    loaders = {0: DataLoader(table(16), 2), 1: DataLoader(table(16), 2)}
    (trainer := silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1)).fit(OnFirst(), data := form(loaders))
    shown = trainer.train_dataloader
    assert shown[1] is loaders[1]
    assert not hasattr(shown, "items") if isinstance(data, list) else dict(shown.items()) == loaders
    assert not [each for each in recwarn if "count the loaders" in str(each.message)]
    with pytest.warns(UserWarning, match="count the loaders"):
        assert len(shown) == trainer.num_training_batches == 4


@pytest.mark.parametrize("text", [repr, str])
def test_the_trainers_dataset_prints_as_the_users(text):
    data, seen = table(), []
    look = LambdaCallback(on_train_epoch_start=lambda trainer, _: seen.append(text(trainer.train_dataloader.dataset)))
    fit(FedAvgStrategy(num_clients=3), DataLoader(data, 2), callbacks=[look], max_epochs=1)
    assert seen == [text(data)]


@pytest.mark.parametrize("hook", ["on_train_start", "on_train_epoch_start"])
def test_a_loader_that_a_hook_puts_into_the_trainer_is_ignored_with_a_warning(hook):
    def replace(trainer, module):
        trainer.fit_loop._combined_loader.flattened = [DataLoader(trainer.train_dataloader.dataset, 2)]

    def trained(*callbacks):
        return weights(fit(FedAvgStrategy(num_clients=3), DataLoader(table(), 2), callbacks=[*callbacks], max_epochs=3))

    with pytest.warns(UserWarning, match="replaced the loader inside the Trainer"):
        assert trained(LambdaCallback(**{hook: replace})) == trained()


@pytest.mark.parametrize("hook", ["setup", "on_train_epoch_end"])
def test_a_hook_that_asks_the_trainers_data_source_gets_the_users_data(hook):
    seen = []

    def read(trainer, *_, **__):
        seen.append(sum(map(len, trainer.fit_loop._data_source.dataloader())))

    fit(FedAvgStrategy(num_clients=3), DATA["own loaders"][0](), callbacks=[LambdaCallback(**{hook: read})])
    assert {*seen} == {19}


class Scaled(Dataset):
    def __init__(self, size=4):
        self.size, self.scale, self.transform, self.names = size, 1.0, SimpleNamespace(shift=0.0), ["a"]

    def set_scale(self, scale):
        self.scale = scale

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return torch.tensor(self.scale + self.transform.shift)


class Collate:
    factor = 1

    def __call__(self, samples):
        return torch.stack(samples) * self.factor


class SeesBatches(LightningModule):
    def __init__(self, change):
        super().__init__()
        self.w, self.change, self.seen = torch.nn.Parameter(torch.zeros(())), change, set()

    def on_train_epoch_start(self):
        if self.current_epoch:
            self.change(self.trainer.train_dataloader)

    def training_step(self, batch, batch_idx):
        self.seen.update((self.current_epoch, value) for value in batch.tolist())
        return self.w * batch.mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def seen_after(change, data, **options):
    silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2, **options).fit(module := SeesBatches(change), data)
    return module.seen


OF_CLIENTS = {
    "one dataset": lambda: DataLoader(Scaled(8), 2, collate_fn=Collate()),
    "sampler": lambda: DataLoader(Scaled(8), 2, sampler=SubsetRandomSampler(range(8)), collate_fn=Collate()),
    "datasets": lambda: ClientLoaders([Scaled(), Scaled()], batch_size=2, collate_fn=Collate()),
    "sized datasets": lambda: ClientLoaders([Scaled(), Scaled()], sizes=[1, 2], batch_size=2, collate_fn=Collate()),
    "loaders": lambda: ClientLoaders([DataLoader(Scaled(), 2, collate_fn=Collate()) for _ in range(2)]),
}
CHANGES = {
    "method": lambda loader: hasattr(loader.dataset, "set_scale") and loader.dataset.set_scale(2.0),
    "attribute": lambda loader: setattr(loader.dataset, "scale", len(loader.dataset) / 2 / loader.batch_size),
    "nested attribute": lambda loader: setattr(loader.dataset.transform, "shift", loader.dataset.scale),
    "attribute of collate_fn": lambda loader: setattr(loader.collate_fn, "factor", 2),
    "collate_fn": lambda loader: setattr(loader, "collate_fn", lambda samples: 2 * torch.stack(samples)),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("data", OF_CLIENTS)
def test_a_change_through_the_trainers_loader_reaches_every_client(data, change):
    assert seen_after(CHANGES[change], OF_CLIENTS[data]()) == {(0, 1), (1, 2)}


@pytest.mark.parametrize("data", ["one dataset", "loaders"])
def test_the_shown_dataset_is_of_the_users_class_and_can_be_copied(data):
    def change(loader):
        assert isinstance(loader.dataset, Scaled)
        assert len(copied := pickle.loads(pickle.dumps(loader.dataset))) == 8 and copied[7] == 1

    assert seen_after(change, OF_CLIENTS[data]()) == {(0, 1), (1, 1)}


@pytest.mark.parametrize("data", ["datasets", "loaders"])
def test_a_collection_that_each_client_has_is_not_shown_as_the_first_ones(data):
    with pytest.raises(AttributeError, match="has its own names"):
        seen_after(lambda loader: loader.dataset.names.append("b"), OF_CLIENTS[data]())


@pytest.mark.parametrize("reload", [0, 1])
def test_a_dataset_that_grows_without_being_reloaded_gets_a_warning(reload, recwarn):
    dataset = Scaled(8)
    grow = LambdaCallback(on_train_epoch_end=lambda *_: setattr(dataset, "size", 12))
    seen_after(bool, DataLoader(dataset, 2), callbacks=[grow], reload_dataloaders_every_n_epochs=reload)
    assert any("changed its length" in str(each.message) for each in recwarn) != reload


@pytest.mark.parametrize("generator", [None, torch.Generator()], ids=["stateless", "with a generator"])
@pytest.mark.parametrize("in_place", [False, True])
def test_new_weights_of_a_sampler_reach_every_client(generator, in_place):
    def only_even(_):
        weights = sampler.weights if in_place else sampler.weights.clone()
        weights[1::2] = 0
        sampler.weights = weights

    sampler = WeightedRandomSampler(torch.ones(32), 32, generator=generator)
    seen = seen_after(only_even, DataLoader(torch.arange(32.0), 2, sampler=sampler))
    assert {(epoch, value % 2) for epoch, value in seen} == {(0, 0), (0, 1), (1, 0)}


def test_an_edit_far_into_a_samplers_list_reaches_every_client():
    class Listed:
        def __init__(self):
            self.order, self.generator = [*range(80)], torch.Generator()

        def __len__(self):
            return len(self.order)

        def __iter__(self):
            return (self.order[each] for each in torch.randperm(80, generator=self.generator))

    sampler = Listed()
    seen = seen_after(lambda _: sampler.order.__setitem__(79, 0), DataLoader(torch.arange(80.0), 2, sampler=sampler))
    assert {epoch for epoch, value in seen if value == 79} == {0}


@pytest.mark.parametrize("toggles", [False, True])
def test_a_collate_function_that_keeps_state_for_all_clients_gets_a_warning(toggles, recwarn):
    class Corruption:
        of_heads = False

        def collate(self, samples):
            self.of_heads ^= toggles
            return torch.stack(samples)

    seen_after(bool, DataLoader(Scaled(8), 2, collate_fn=Corruption().collate))
    assert any("changes its attribute 'of_heads'" in str(each.message) for each in recwarn) == toggles


def test_a_guarded_method_whose_result_differs_between_clients_gets_a_warning():
    class Counted(Scaled):
        def class_counts(self):
            return [self.size]

    def count(loader):
        if hasattr(dataset := getattr(loader, "dataset", None), "class_counts"):
            assert dataset.class_counts() == [4]

    with pytest.warns(UserWarning, match=r"class_counts\(\) has a result for each client"):
        seen_after(count, ClientLoaders([DataLoader(Counted(size), 2) for size in (4, 6)]))


def test_a_method_returns_its_own_result_and_no_stand_in():
    class Describes(Scaled):
        def described(self):
            return UserDict(size=self.size)

    def read(loader):
        assert type(result := loader.dataset.described()) is UserDict and result["size"] == 4

    with pytest.warns(UserWarning, match=r"described\(\) has a result for each client"):
        seen_after(read, ClientLoaders([DataLoader(Describes(size), 2) for size in (4, 6)]))


@pytest.mark.parametrize(("sizes", "warns"), [((4, 8), True), ((8, 4), True), ((8, 8), False)])
def test_a_length_that_the_first_step_stores_gets_a_warning_if_clients_are_unequal(sizes, warns, recwarn):
    class Stores(BoringModel):
        length = None

        def training_step(self, batch, batch_idx):
            self.length = self.length or len(self.trainer.train_dataloader)
            return super().training_step(batch, batch_idx)

    data = ClientLoaders([DataLoader(torch.ones(size, 32), 2) for size in sizes])
    silent_trainer(FedAvgStrategy(), limit_val_batches=0).fit(Stores(), data)
    assert any("that of the largest client" in str(each.message) for each in recwarn) == warns


def test_the_clients_streams_are_shown_without_a_length():
    class Ones(IterableDataset):
        def __iter__(self):
            return iter(torch.ones(4))

    found, data = [], ClientLoaders([DataLoader(Ones(), 2) for _ in range(2)])
    seen_after(lambda loader: found.append(hasattr(loader.dataset, "__len__")), data)
    assert found == [False]


def warns_of_partial_pass(devices):
    reads = LambdaCallback(on_train_start=lambda trainer, _: [*trainer.train_dataloader])
    loaders = ClientLoaders([DataLoader(table(), 2) for _ in range(2)])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit(FedAvgStrategy(), loaders, callbacks=[reads], max_epochs=1, devices=devices)
    return any("only the data of this rank's clients" in str(each.message) for each in caught)


@pytest.mark.integration
def test_a_pass_over_only_one_ranks_clients_warns():
    assert run_ranks(2, warns_of_partial_pass, 2)[0] and not warns_of_partial_pass(1)


@pytest.mark.parametrize("name", ["indexed", "held out", "own loaders"])
@pytest.mark.parametrize("case", ["training data", "other data", "length"])
def test_a_hook_that_iterates_the_programs_own_loader_gets_a_warning(name, case, recwarn):
    data = DATA[name][0]()
    use = {"training data": lambda: [*data], "other data": lambda: [*DATA[name][0]()], "length": lambda: len(data)}
    fit(FedAvgStrategy(num_clients=3), data, callbacks=[LambdaCallback(on_train_start=lambda *_: use[case]())])
    assert any("with a loader of its own" in str(each.message) for each in recwarn) == (case == "training data")


def test_a_hook_that_iterates_a_member_of_a_clients_combined_loader_gets_a_warning():
    members = [DataLoader(table(), 2) for _ in range(2)]
    data = ClientLoaders([CombinedLoader([member]) for member in members])

    class Unpacks(LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(()))

        def on_train_start(self):
            self.batches = [*members[1]]

        def training_step(self, batch):
            return (self.weight * batch[0]).mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    with pytest.warns(UserWarning, match="with a loader of its own"):
        silent_trainer(FedAvgStrategy(), max_epochs=1).fit(Unpacks(), data)
