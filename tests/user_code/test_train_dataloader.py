"""User code that iterates ``trainer.train_dataloader``, as BatchNorm updates and feature banks do."""

import numpy as np
import pytest
import torch
from data_sources import fit, stream, table, weights
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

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
