"""A checkpoint stores each tensor once, and on request nothing that the next round overwrites."""

import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from torch import nn

from lightning_fed import EControlStrategy, FedAvgStrategy, client_models
from lightning_fed.federation.clients.stacked_states import stacked


class Large(Classifier):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__()
        self.table = nn.Parameter(torch.randn(100_000))
        self.register_buffer("statistics", torch.randn(50_000))


class SavesRounded(Large):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["table"] = self.table.detach().round()


def fit(module, strategy, epochs=1, **resume):
    trainer = silent_trainer(strategy, max_epochs=epochs)
    trainer.fit(module, loaders(clients(4))[0], **resume)
    return trainer


def compact():
    return FedAvgStrategy(num_clients=4, seed=0, save_client_models=False)


def test_the_last_cohort_is_saved_by_default(tmp_path):
    fit(Large(), FedAvgStrategy(num_clients=4)).save_checkpoint(path := tmp_path / "last.ckpt")
    models = client_models(path)
    assert sorted(models) == [0, 1, 2, 3]
    assert not torch.equal(models[0]["net.0.weight"], models[1]["net.0.weight"])


def test_fedavg_needs_no_more_space_than_plain_lightning(tmp_path):
    fit(Large(), "auto").save_checkpoint(plain := tmp_path / "plain.ckpt")
    fit(Large(), compact()).save_checkpoint(path := tmp_path / "fed" / "last.ckpt")
    assert sum(file.stat().st_size for file in path.parent.rglob("*")) < 1.1 * plain.stat().st_size
    with pytest.raises(ValueError, match=r"has no client models.*save_client_models=True"):
        client_models(path)


@pytest.mark.parametrize("kind", [Large, SavesRounded])
def test_resuming_is_exact_whatever_the_state_dict_holds(kind, tmp_path):
    fit(kind(), compact()).save_checkpoint(path := tmp_path / "last.ckpt")
    fit(resumed := kind(), FedAvgStrategy(num_clients=4, seed=0), 2, ckpt_path=path)
    fit(whole := kind(), FedAvgStrategy(num_clients=4, seed=0), 2)
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_replicas_of_one_model_are_read_from_the_state_dict(tmp_path):
    fit(module := Large(), EControlStrategy(num_clients=4)).save_checkpoint(path := tmp_path / "last.ckpt")
    assert not torch.is_tensor(torch.load(next(tmp_path.glob("*/clients-*.pt")))["rows"])
    assert torch.equal(client_models(path)[3]["table"], module.table)


def test_shared_optimizer_state_is_stored_once():
    momentum = torch.randn(5)
    ((_, state),) = stacked({client: {"momentum": momentum} for client in range(3)})
    assert torch.equal(state["momentum"], momentum.expand(3, 5))
    assert state["momentum"].untyped_storage().nbytes() == momentum.nbytes


@pytest.mark.parametrize(("limit", "saves", "count"), [(2**20, True, 1), (2**22, True, 0), (2**20, False, 0)])
def test_a_fit_says_once_what_omitting_client_models_would_save(limit, saves, count, tmp_path, monkeypatch):
    said = []
    monkeypatch.setattr("lightning_fed.federation.trainer.checkpointing.LARGE_SAVING", limit)
    monkeypatch.setattr("lightning_fed.federation.trainer.checkpointing.rank_zero_info", said.append)
    trainer = fit(Large(), FedAvgStrategy(num_clients=4, save_client_models=saves))
    for name in "ab":
        trainer.save_checkpoint(tmp_path / f"{name}.ckpt")
    assert ["has 3 MiB. save_client_models=False would save 2 MiB" in text for text in said] == [True] * count
