"""Numbers that hooks keep in the module warn if they depend on ranks or on resuming."""

import warnings

import pytest
from federations import Classifier, clients, loaders, silent_trainer
from ranks import run_ranks

from lightning_fed import FedAvgStrategy


class Staged(Classifier):
    def __init__(self, counts):
        super().__init__()
        self.stage, self.counts = 0, counts

    def train_dataloader(self):
        self.stage = (self.stage if self.counts else self.current_epoch) + 1
        return loaders(clients(2))[0]


@pytest.mark.parametrize("counts", [False, True])
def test_a_counter_of_reloads_restarts_with_a_warning(counts, tmp_path, recwarn):
    for epochs, path in ((3, None), (4, tmp_path / "run.ckpt")):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs, reload_dataloaders_every_n_epochs=1)
        trainer.fit(Staged(counts), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "run.ckpt")
    assert any("had changed ['stage']" in str(each.message) for each in recwarn) == counts


class Scaled(Classifier):
    def on_validation_epoch_end(self):
        self.scale = float(self.global_rank + self.global_step)


def warnings_after_a_sanity_check():
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), devices=2, max_epochs=1, num_sanity_val_steps=2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(Scaled(), *loaders(clients(2)))
    return " ".join(str(each.message) for each in caught)


@pytest.mark.integration
def test_a_number_that_differs_between_ranks_warns_after_a_sanity_check():
    assert "'scale' to different values on different ranks" in run_ranks(2, warnings_after_a_sanity_check)[0]
