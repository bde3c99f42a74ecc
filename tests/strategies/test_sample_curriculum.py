"""Sample pacing: which samples each local step gets."""

from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from documentation import ROOT, example, execute
from federations import FastClassifier, Noisy, clients, loaders, silent_trainer
from gpu.training import SaveAfter
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import ClientCurriculum, FedAvgStrategy, GossipStrategy, SampleCurriculum, Stragglers
from lightning_fed.testing.problem import BATCH, ReferenceModel


def curriculum(problem, rounds, sign):
    x, models = problem.start, []
    for round in range(problem.rounds):
        S, y = problem.cohort(round), []
        for k in S:
            inputs, labels = problem.samples(k)
            logits = problem.outputs(ReferenceModel(x, np.empty(0)), inputs)[1]
            order = np.argsort(sign * (np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(labels)), labels]))
            if rounds and round >= 0.8 * rounds:
                order = np.arange(len(labels))
            sizes, w, left = 2 * [min(BATCH, len(labels) - i) for i in range(0, len(labels), BATCH)], x, []
            for t, size in enumerate(sizes):
                if len(left) < size:
                    progress = round / rounds if rounds else t / len(sizes)
                    left = order[: max(int(len(labels) * (0.45 + 0.55 * progress / 0.8)), size)]
                batch, left = left[:size], left[size:]
                w = w - problem.rates * problem.gradient(w, (inputs[batch], labels[batch]))
            y.append(w)
        x = problem.weights(S) @ y
        models.append(x)
    return np.stack(models)


@pytest.mark.parametrize(("rounds", "first"), [(None, "easy"), (4, "hard")])
def test_it_follows_the_equations(rounds, first, check_algorithm):
    def make(cohort_size=None, **federation):
        rule = SampleCurriculum(clients=cohort_size, start=0.45, rounds=rounds, first=first)
        return FedAvgStrategy(participation=rule, local_epochs=2, **federation)

    equations = partial(curriculum, rounds=rounds, sign=1 if first == "easy" else -1)
    # The bounds of the BatchNorm mode assume the usual minibatches; the resumed run below has BatchNorm.
    check_algorithm(
        make, equations, lambda problem, round: 2 * len(problem.cohort(round)) * problem.start.nbytes, ["BatchNorm"]
    )


def test_known_numbers_of_samples():
    shares = [SampleCurriculum().share(0, t / 1000) for t in range(0, 1000, 100)]
    assert 100 * np.array(shares) == pytest.approx([20, 30, 40, 50, 60, 70, 80, 90, 100, 100])


class LossIsTheInput(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.zeros(1)), []

    def training_step(self, batch, batch_idx):
        if self.training:
            self.seen.append(batch[0].tolist())
        return batch[0].mean() + 0 * self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.parametrize("loss", [None, lambda module, batch: batch[0]])
def test_shuffled_passes_cover_exactly_the_easiest_samples(loss):
    module, rule = LossIsTheInput(), SampleCurriculum(start=0.25, full_at=1.0, rounds=3, loss=loss)
    data = DataLoader(TensorDataset(torch.randperm(40).float()), 5, shuffle=True)
    silent_trainer(FedAvgStrategy(num_clients=1, participation=rule), max_epochs=4).fit(module, data)
    for seen, size in zip(np.reshape(module.seen, (4, 40)), (10, 20, 30, 40), strict=True):
        assert sorted(seen[:size]) == list(range(size)) != seen[:size].tolist() and seen.max() < size


@pytest.mark.parametrize(("first", "expected"), [("easy", range(10)), ("hard", range(20, 30))])
def test_samples_that_the_step_skips_come_last(first, expected):
    class Skips(LossIsTheInput):
        def training_step(self, batch, batch_idx):
            return None if batch[0].min() >= 30 else super().training_step(batch, batch_idx)

    module, rule = Skips(), SampleCurriculum(start=0.25, full_at=1.0, rounds=3, first=first)
    data = DataLoader(TensorDataset(torch.randperm(40).float()), 5)
    silent_trainer(FedAvgStrategy(num_clients=1, participation=rule), max_epochs=1).fit(module, data)
    assert {*np.ravel(module.seen)} == {*expected}


@pytest.mark.parametrize("batches", [5, 7])
def test_resuming_is_exact_with_augmentation_personal_layers_and_a_client_curriculum(batches, tmp_path):
    def fit(resume=None):
        pl.seed_everything(int(resume is not None), verbose=False)
        rule = SampleCurriculum(clients=ClientCurriculum(2, rounds=2, start=0.7))
        strategy = FedAvgStrategy(num_clients=3, participation=rule, own_parameters="net.4.*", seed=0)
        saving = [] if resume else [SaveAfter(tmp_path / "run.ckpt", batches)]
        trainer = silent_trainer(strategy, callbacks=saving, limit_val_batches=0)
        trainer.fit(FastClassifier(), DataLoader(Noisy(), 4, shuffle=True), ckpt_path=resume)
        return trainer.lightning_module.state_dict()

    torch.testing.assert_close(fit(), fit(tmp_path / "run.ckpt"), rtol=0, atol=0)


def test_what_cannot_be_paced_is_rejected():
    def fit(kind=FedAvgStrategy, loss=None, num_clients=2, **options):
        strategy = kind(num_clients=num_clients, participation=SampleCurriculum(loss=loss), **options)
        silent_trainer(strategy, max_epochs=1).fit(FastClassifier(), *loaders(clients(num_clients)))

    with pytest.raises(ValueError, match="needs the losses of a global model"):
        fit(GossipStrategy)
    with pytest.raises(ValueError, match="selects samples by index"):
        fit(num_clients=1, data="own")
    with pytest.raises(ValueError, match="Return one value per sample"):
        fit(loss=lambda module, batch: cross_entropy(module(batch[0]), batch[1]))
    with pytest.raises(ValueError, match="clients=Stragglers changes the local work"):
        SampleCurriculum(clients=Stragglers(0.5))


def test_the_documented_strategy_trains():
    page = ROOT / "docs/strategies/client-sampling.md"
    strategy = execute(page, example(page, "samples"))["strategy"]
    silent_trainer(strategy, max_epochs=1).fit(FastClassifier(norm=False), *loaders(clients(100, smallest=2, step=0)))
    assert [*strategy.participation.rankings] == strategy.federation.turns.nonzero()[0].tolist() != []
