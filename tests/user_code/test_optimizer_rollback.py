"""A checkpoint's ``optimizer_states`` has no momentum, so a hook that goes back to it gets a warning."""

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer

from lightning_fed import FedAvgStrategy

LOADS = {
    "through the strategy": lambda trainer, saved: trainer.strategy.load_optimizer_state_dict(saved),
    "into the optimizer": lambda trainer, saved: trainer.optimizers[0].load_state_dict(saved["optimizer_states"][0]),
    "a deliberate reset": lambda trainer, saved: trainer.optimizers[0].state.clear(),
}


@pytest.mark.parametrize("optimizer_state", ["keep", "reset"])
@pytest.mark.parametrize("how", LOADS)
def test_a_rollback_warns_if_clients_keep_momentum(how, optimizer_state, tmp_path, recwarn):
    class RollsBack(FastClassifier):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                self.trainer.save_checkpoint(tmp_path / "best.ckpt")
            else:
                LOADS[how](self.trainer, torch.load(tmp_path / "best.ckpt", weights_only=False))

    strategy = FedAvgStrategy(num_clients=2, optimizer_state=optimizer_state)
    silent_trainer(strategy, max_epochs=2).fit(RollsBack(), loaders(clients(2))[0])
    has_warned = any("resume with" in str(each.message) for each in recwarn)
    assert has_warned == (optimizer_state == "keep" and how != "a deliberate reset")
