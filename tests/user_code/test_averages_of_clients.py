"""A moving average in an attribute gets a warning where a client's own model cannot have its own."""

import pytest
from federations import Classifier, clients, loaders, silent_trainer

from lightning_fed import DittoStrategy, LocalTrainingStrategy, export_client


class Averages(Classifier):
    def __init__(self):
        super().__init__(norm=False)
        self.average = [each.detach().clone() for each in self.parameters()]

    def on_train_batch_end(self, *_):
        for average, weight in zip(self.average, self.parameters()):
            average.lerp_(weight.detach(), 0.1)

    def on_validation_start(self):
        self.stored = {name: each.clone() for name, each in self.state_dict().items()}
        self.load_state_dict(dict(zip(self.stored, self.average)))

    def on_validation_end(self):
        self.load_state_dict(vars(self).pop("stored"))

    def on_save_checkpoint(self, checkpoint):
        checkpoint["ema"] = self.average


def test_scores_and_exports_of_clients_lack_it(tmp_path):
    trainer = silent_trainer(LocalTrainingStrategy(num_clients=2, evaluate="clients"), max_epochs=1)
    with pytest.warns(UserWarning, match="scored without that change"):
        trainer.fit(Averages(), *loaders(clients(2)))
    trainer.save_checkpoint(path := tmp_path / "run.ckpt")
    with pytest.warns(UserWarning, match="'ema' is that of the global model"):
        export_client(path, 0, tmp_path / "client.ckpt")


def test_both_models_of_ditto_update_it():
    with pytest.warns(UserWarning, match="personal and global model share 'average"):
        silent_trainer(DittoStrategy(num_clients=2), max_epochs=1).fit(Averages(), loaders(clients(2))[0])
