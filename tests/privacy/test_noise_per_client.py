"""With ``noise_per_client``, the noise that each client really adds meets the target by Opacus's accountant."""

import json
from collections import Counter

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from opacus.accountants import RDPAccountant

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.data import ClientDataModule
from lightning_fed.features.sample_privacy.accountants import PerClientAccountants
from lightning_fed.features.sample_privacy.mechanism import ClippedSum
from lightning_fed.modules import TabularModel

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def fit(start=None, **options):
    torch.manual_seed(0)
    rows = [{"site": "ab"[row >= 4], "x": row % 3, "y": row % 2} for row in range(24)]
    privacy = SampleLevelPrivacy(clip=1.0, target_epsilon=3.0, delta=1e-3, secret_seed=1, **options)
    saving = {"enable_checkpointing": True, "callbacks": [ModelCheckpoint(".", "{epoch}", save_top_k=-1)]}
    trainer = silent_trainer(FedAvgStrategy(sample_privacy=privacy), max_epochs=2, **saving)
    model = TabularModel("y", columns={"x": {"min": 0, "max": 2}, "y": [0, 1]}, hidden_layers=0)
    trainer.fit(model, ClientDataModule(rows, client_column="site", batch_size=4), ckpt_path=start)
    return trainer.strategy.client_epsilons().tolist(), model.network[0].weight.tolist()


def test_each_client_meets_the_target_and_resumes(monkeypatch):
    added, add_noise = Counter(), ClippedSum.add_noise
    monkeypatch.setattr(ClippedSum, "add_noise", lambda self, z, draw: (added.update([z]), add_noise(self, z, draw)))
    whole = fit(noise_per_client=True)
    assert [*added.values()] == [2, 10]
    for (noise, steps), rate, reported in zip(added.items(), (1, 1 / 5), whole[0]):
        accountant = RDPAccountant()
        accountant.history = [(noise, rate, steps)]
        assert reported == pytest.approx(accountant.get_epsilon(1e-3)) and 2.98 < reported <= 3
    assert fit("epoch=0.ckpt", noise_per_client=True) == whole
    with pytest.raises(ValueError, match="noise_per_client"):
        fit("epoch=0.ckpt")
    largest = max(added)
    added.clear()
    fit()
    assert added == {largest: 12}


def test_a_ledger_restores_the_noise_and_a_newcomer_gets_its_own():
    before, after, ones = PerClientAccountants(None, 1e-3), PerClientAccountants(None, 1e-3), np.ones(2, dtype=int)
    before.reset(2)
    after.reset(2)
    before.calibrate(3.0, ones, np.array([8, 0]))
    before.add(ones, np.array([6, 0]))
    after.merge(range(2), json.loads(json.dumps(before.state_of(range(2)))))
    after.calibrate(3.0, ones, 2 * ones)
    assert before.noise_of(0) == after.noise_of(0) > after.noise_of(1)
    assert after.epsilons(after=(ones, 2 * ones)) == pytest.approx(2.99, abs=0.01)
