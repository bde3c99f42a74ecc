"""Workers that are not forked, the default from Python 3.14, get a pickle of whatever the loader refers to."""

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, samples, silent_trainer
from torch.utils.data import DataLoader, default_collate

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration


class CollatingData(pl.LightningDataModule):
    def __init__(self, data, context, per_client=False, reads="current_epoch"):
        super().__init__()
        self.data, self.context, self.per_client, self.reads = data, context, per_client, reads

    def collate(self, batch):
        inputs, labels = default_collate(batch)
        return inputs * (2 + self.trainer.validating) + getattr(self.trainer, self.reads), labels

    def val_dataloader(self):
        return DataLoader(self.data, 4, collate_fn=self.collate, num_workers=1, multiprocessing_context=self.context)

    def train_dataloader(self):
        return ClientLoaders([self.val_dataloader() for _ in range(2)]) if self.per_client else self.val_dataloader()


def run(data):
    pl.seed_everything(0)
    module, trainer = FastClassifier(False), silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2)
    trainer.fit(module, datamodule=data)
    scores = trainer.validate(module, datamodule=data, verbose=False)
    assert "__reduce_ex__" not in vars(trainer)
    return module.state_dict(), scores


@pytest.mark.parametrize("per_client", [False, True])
def test_a_data_modules_collate_fn_reads_the_trainer_as_in_a_forked_worker(per_client):
    forked, started = (run(CollatingData(samples(16), context, per_client)) for context in ("fork", "forkserver"))
    torch.testing.assert_close(started, forked, rtol=0, atol=0)


def test_what_a_worker_lacks_of_the_trainer_is_named():
    with pytest.raises(AttributeError, match=r"trainer\.optimizers is not available.*multiprocessing_context='fork'"):
        run(CollatingData(samples(16), "forkserver", reads="optimizers"))
