"""Every client trains on a batch that cannot be split."""

import warnings

import pytest
import torch
from data_sources import Recorder, fit, loss_of, numbers, stream, weights
from federations import silent_trainer
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.privacy import UserLevelPrivacy

pytestmark = pytest.mark.filterwarnings("ignore:The training data is a single batch")

POINTS = torch.arange(2.0)
LOADERS = {
    "one sample": lambda: DataLoader([POINTS], collate_fn=torch.cat),
    "unbatched": lambda: DataLoader([POINTS], batch_size=None),
    "combined": lambda: {"inside": DataLoader(POINTS[:1]), "boundary": DataLoader(POINTS[1:])},
    "stream": lambda: stream(2),
}


@pytest.mark.parametrize("work", [{"local_epochs": 2}, {"local_steps": 2, "rounds_per_epoch": "pass"}])
@pytest.mark.parametrize("kind", LOADERS)
def test_every_client_gets_the_batch_with_one_warning(kind, work):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = fit(FedAvgStrategy(num_clients=3, **work), LOADERS[kind](), reload_dataloaders_every_n_epochs=1)
    assert numbers(trainer) == {client: [0, 1] * 4 for client in range(3)}
    (message,) = [str(each.message) for each in caught if "ClientLoaders" in str(each.message)]
    assert "every client trains on all of it" in message
    assert len([*trainer.strategy._data_loading.minibatches_of(2, 2)]) == 1


def sampled():
    return FedAvgStrategy(num_clients=3, cohort_size=2, local_epochs=2)


@pytest.mark.filterwarnings("ignore:Be aware that when using", "ignore:a checkpoint within a round")
def test_clients_draw_their_own_points_and_resume_exactly(tmp_path):
    whole = fit(sampled(), stream(2), save=tmp_path)
    assert len({batch[0].item() for seen in whole.seen.values() for batch in seen.values()}) == 8
    for step in (1, 2):
        assert weights(fit(sampled(), stream(2), resume=tmp_path / f"step={step}.ckpt")) == weights(whole)


def weights_on(devices):
    return [weights(fit(sampled(), make(), devices=devices)) for make in LOADERS.values()]


@pytest.mark.integration
def test_two_ranks_equal_one():
    assert run_ranks(2, weights_on, 2) == [weights_on(1)] * 2


class Augments(Recorder):
    def on_before_batch_transfer(self, batch, dataloader_idx):
        batch["noisy"] = batch["points"].add_(torch.rand(2))
        return batch

    def training_step(self, batch, batch_idx):
        return loss_of(self.weight, batch["noisy"])


def test_a_hook_changes_only_its_own_clients_batch():
    batch, check = {"points": POINTS.clone()}, IsolationCheck(2, timeout=60)
    loader = DataLoader([batch], collate_fn=lambda samples: samples[0])
    silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=1, callbacks=[check]).fit(Augments(), loader)
    assert len(check.compared) == 2 and torch.equal(batch["points"], POINTS)


@pytest.mark.parametrize("kind", ["one sample", "stream"])
def test_privacy_rejects_a_shared_batch(kind):
    privacy = UserLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)
    with pytest.raises(ValueError, match=r"cannot share under differential privacy.*ClientLoaders"):
        fit(FedAvgStrategy(num_clients=3, privacy=privacy, weighting="uniform"), LOADERS[kind]())
