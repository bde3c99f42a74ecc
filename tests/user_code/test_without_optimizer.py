"""Modules that only collect features, and a Trainer that overfits a few minibatches."""

from collections import defaultdict

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, GossipStrategy, ScaffoldStrategy


class Collector(FastClassifier):
    def __init__(self):
        super().__init__(norm=False, dropout=0.0)
        self.features = []

    def training_step(self, batch, batch_idx):
        self.features.append(self(batch[0]).detach())
        return torch.zeros((), requires_grad=True)

    def configure_optimizers(self):
        return None


@pytest.mark.filterwarnings("ignore:`LightningModule.configure_optimizers` returned `None`")
@pytest.mark.parametrize(("kind", "is_frozen"), [(FedAvgStrategy, 0), (GossipStrategy, 1), (DFedSAMStrategy, 0)])
def test_a_module_without_an_optimizer_sees_all_samples_and_resumes(kind, is_frozen, tmp_path, recwarn):
    module, data = Collector().requires_grad_(not is_frozen), clients(3)
    expected = module(data.dataset.tensors[0]).detach().sort(dim=0).values
    for epochs, path in ((1, None), (2, tmp_path / "it.ckpt")):
        module.features = []
        trainer = silent_trainer(kind(num_clients=3), max_epochs=epochs)
        trainer.fit(module, *loaders(data), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "it.ckpt")
        torch.testing.assert_close(torch.cat(module.features).sort(dim=0).values, expected)
    assert not any("maximize" in str(each.message) for each in recwarn)


@pytest.mark.filterwarnings("ignore:`LightningModule.configure_optimizers` returned `None`")
@pytest.mark.parametrize("kind", [EControlStrategy, ScaffoldStrategy])
def test_an_algorithm_that_needs_an_optimizer_says_so(kind):
    with pytest.raises(ValueError, match=rf"returns None, but {kind.__name__} works on the optimizer's steps"):
        silent_trainer(kind(num_clients=3)).fit(Collector(), *loaders(clients(3)))


@pytest.mark.filterwarnings("ignore:You requested to overfit")
@pytest.mark.parametrize("work", [{}, {"local_steps": 2}, {"local_steps": 1, "rounds_per_epoch": "pass"}])
def test_overfit_batches_repeats_the_first_minibatches_of_each_client(work):
    seen, data = defaultdict(list), clients(3)

    class Recording(FastClassifier):
        def training_step(self, batch, batch_idx):
            seen[self.trainer.strategy.bank.bound] += batch[0][:, 0].tolist()
            return super().training_step(batch, batch_idx)

    silent_trainer(FedAvgStrategy(num_clients=3, **work), overfit_batches=2).fit(Recording(), *loaders(data))
    first = data.dataset.tensors[0][:, 0]
    assert seen == {client: first[shard[:8]].tolist() * 3 for client, shard in enumerate(data.client_indices)}
