"""Type variables among the globals of a hook or its decorator have no attributes that ``vars`` shows."""

import copy
from typing import ParamSpec, TypeVar

import pytest
from federations import FastClassifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback
from lightning.pytorch.utilities import rank_zero_only

from lightning_fed import DFedSAMStrategy, FedAvgStrategy

P, T = ParamSpec("P"), TypeVar("T")


class Shadow(Callback):
    @rank_zero_only
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.shadow = copy.deepcopy(module.state_dict())
        for value in self.shadow.values():
            value.copy_(value)


class Generic(FastClassifier):
    def training_step(self, batch, batch_idx):
        assert P and T
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_the_searches_for_state_pass_them(strategy):
    trainer = silent_trainer(strategy(num_clients=3), max_epochs=1, callbacks=[callback := Shadow()])
    trainer.fit(module := Generic(), loaders(clients(3))[0])
    assert callback.shadow.keys() == module.state_dict().keys()
