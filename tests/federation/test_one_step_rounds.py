"""Rounds of one step keep the optimizer state by default."""

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer

import lightning_fed as fed


class WithAdam(FastClassifier):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


def fit(strategy, epochs=3, ckpt_path=None, **options):
    torch.manual_seed(0)
    module = WithAdam()
    trainer = silent_trainer(strategy(num_clients=3, local_steps=1, rounds_per_epoch=1, **options), max_epochs=epochs)
    trainer.fit(module, loaders(clients(3))[0], ckpt_path=ckpt_path)
    return trainer


def weights(trainer):
    return [parameter.tolist() for parameter in trainer.lightning_module.parameters()]


@pytest.mark.parametrize("name", ["Gossip", "DSGT", "DProxSGT", "CDProxSGT", "BEER", "FedAvg"])
def test_the_default_keeps_the_state(name):
    strategy = getattr(fed, f"{name}Strategy")
    kept, reset = (weights(fit(strategy, optimizer_state=policy)) for policy in ("keep", "reset"))
    assert weights(fit(strategy)) == kept != reset


@pytest.mark.parametrize("policy", ["reset", "keep"])
@pytest.mark.filterwarnings("ignore:Rounds have one step")
def test_a_resumed_run_keeps_its_policy(tmp_path, policy):
    fit(fed.DSGTStrategy, 1, optimizer_state=policy).save_checkpoint(path := tmp_path / "first.ckpt")
    assert weights(fit(fed.DSGTStrategy, ckpt_path=path)) == weights(fit(fed.DSGTStrategy, optimizer_state=policy))
    with pytest.raises(ValueError, match=f"optimizer_state='{policy}'"):
        fit(fed.DSGTStrategy, ckpt_path=path, optimizer_state="keep" if policy == "reset" else "reset")


def test_sampled_clients_of_a_server_stay_stateless_with_a_warning():
    with pytest.warns(UserWarning, match="reset the state of Adam.*optimizer_state='keep'"):
        assert fit(fed.FedAvgStrategy, cohort_size=2).strategy.optimizer_state_policy == "reset"
