"""Clustered strategies as users meet them: recovered groups, metrics, exported models and errors."""

from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import CLASSES, Classifier, FastClassifier, clients, samples, silent_trainer
from scipy.stats import multivariate_normal
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

from lightning_fed import FedAvgStrategy, FedEMStrategy, FedGMMStrategy, FedRCStrategy, IFCAStrategy, export_client
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.data import ClientLoaders, FederatedDataset

N = 4
HELD_OUT = np.arange(100, 124).reshape(N, -1)


def fit(strategy, module=Classifier, dataset=None, batch_size=8, seed=0, **settings):
    pl.seed_everything(seed, verbose=False)
    dataset = dataset or FederatedDataset(samples(150), clients(N).client_indices, [*HELD_OUT])
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    trainer.fit(module(), DataLoader(dataset, batch_size, shuffle=True), DataLoader(samples(8, seed=1), 8))
    return trainer


def two_concepts():
    """Seven clients; the odd ones have permuted labels."""
    features, labels = samples(7 * 80).tensors
    shards = np.arange(len(labels)).reshape(7, -1)
    labels[shards[1::2].ravel()] = (labels[shards[1::2].ravel()] + 1) % CLASSES
    return FederatedDataset(TensorDataset(features, labels), [*shards[:, :60]], [*shards[:, 60:]])


class Accurate(Classifier):
    """Logs only in validation."""

    training_step = FastClassifier.training_step


def on_two_concepts(kind, seed=0):
    strategy = kind(num_clients=7, num_clusters=2, new_clients=1, clients_per_step=6)
    module = partial(Accurate, norm=False, dropout=0.0, lr=1.0)
    return fit(strategy, module, two_concepts(), 60, seed, max_epochs=40, check_val_every_n_epoch=40)


@pytest.mark.parametrize("kind", [IFCAStrategy, FedRCStrategy])
def test_groups_with_permuted_labels_are_recovered(kind):
    trainer = on_two_concepts(kind)
    found = [trainer.strategy.cluster_of(client) for client in range(7)]
    assert found in ([0, 1, 0, 1, 0, 1, 0], [1, 0, 1, 0, 1, 0, 1])
    # One model can be right for only one of the two groups.
    assert min(trainer.callback_metrics["val/acc"], trainer.callback_metrics["val/acc/new_clients"]) > 0.7


def model_of(strategy, k):
    module = Classifier().eval()
    module.load_state_dict(strategy.cluster_state_dict(k), strict=False)
    return module


def inputs_of(batch):
    return batch[0][:, :2]


class CallsTwice(Classifier):
    def validation_step(self, batch, batch_idx):
        self(batch[0])
        super().validation_step(batch, batch_idx)


@pytest.mark.parametrize("kind", [FedRCStrategy, partial(FedGMMStrategy, encoder=inputs_of, embedding_size=2)])
@torch.no_grad()
def test_the_mixture_is_evaluated(kind, tmp_path):
    with torch.enable_grad():
        trainer = fit(kind(num_clients=N), CallsTwice)
    strategy, losses = trainer.strategy, []
    for omega, held_out in zip(strategy.omega.numpy(), HELD_OUT):
        features, labels = samples(150)[held_out]
        p = np.stack([model_of(strategy, k)(features).softmax(dim=1)[range(6), labels] for k in range(3)], axis=1)
        if omega.ndim == 2:
            each = zip(strategy.means.numpy(), strategy.covariances.numpy())
            omega = np.stack([multivariate_normal(*one).pdf(features[:, :2]) for one in each], axis=1) @ omega
        losses.append(-np.log((omega * p).sum(axis=1) / omega.sum(axis=-1)).mean())
    assert float(trainer.callback_metrics["val/loss"]) == pytest.approx(np.mean(losses), rel=1e-5)
    trainer.save_checkpoint(tmp_path / "run.ckpt")
    later = silent_trainer(kind(num_clients=N))
    own = ClientLoaders([Subset(samples(150), held_out) for held_out in HELD_OUT], batch_size=4)
    (values,) = later.validate(CallsTwice(), own, tmp_path / "run.ckpt", verbose=False)
    assert values["val/loss"] == pytest.approx(np.mean(losses), rel=1e-5)


@pytest.mark.parametrize("kind", [IFCAStrategy, partial(FedGMMStrategy, predict_with="cluster")])
def test_exported_models_reach_the_logged_values(kind, tmp_path):
    trainer, losses = fit(kind(num_clients=N)), []
    trainer.save_checkpoint(tmp_path / "run.ckpt")
    for client, held_out in enumerate(HELD_OUT):
        export_client(tmp_path / "run.ckpt", client, tmp_path / "client.ckpt")
        features, labels = samples(150)[held_out]
        logits = Classifier.load_from_checkpoint(tmp_path / "client.ckpt").eval()(features).detach()
        losses.append(float(nn.functional.cross_entropy(logits, labels)))
    assert float(trainer.callback_metrics["val/loss"]) == pytest.approx(np.mean(losses), rel=1e-5)


def test_one_cluster_is_fedavg():
    expected = fit(FedAvgStrategy(num_clients=N), FastClassifier).strategy.x
    for kind in (IFCAStrategy, FedRCStrategy, FedGMMStrategy):
        torch.testing.assert_close(fit(kind(num_clients=N, num_clusters=1), FastClassifier).strategy.x, expected)


def test_one_gaussian_gives_the_responsibilities_of_fedem():
    one, other = (
        fit(kind(num_clients=N), FastClassifier, max_epochs=1).strategy
        for kind in (FedEMStrategy, partial(FedGMMStrategy, num_gaussians=1))
    )
    torch.testing.assert_close(one.omega, other.omega.squeeze(1))
    torch.testing.assert_close(one.models_named("cluster_2"), other.models_named("cluster_2"))


def test_a_class_that_no_client_holds():
    features, labels = samples(150).tensors
    labels[:100].clamp_(max=CLASSES - 2)
    dataset = FederatedDataset(TensorDataset(features, labels), clients(N).client_indices, [*HELD_OUT])
    trainer = fit(FedRCStrategy(num_clients=N), FastClassifier, dataset)
    assert trainer.callback_metrics["val/loss"].isfinite() and (trainer.strategy.label_shares[:, -1] < 1e-6).all()


def test_the_monitor_logs_nothing_about_a_mean_model(tmp_path):
    logger = pl.loggers.CSVLogger(tmp_path)
    fit(IFCAStrategy(num_clients=N), FastClassifier, logger=logger, callbacks=[FederationMonitor(plots=False)])
    names = next(tmp_path.rglob("metrics.csv")).read_text().splitlines()[0]
    assert "bytes" in names and "consensus_distance" not in names and "update_norm" not in names


class Manual(Classifier):
    automatic_optimization = False


class Mirroring(Classifier):
    def validation_step(self, batch, batch_idx):
        self.log("val/difference", (self(batch[0]) - self(-batch[0])).mean())


@pytest.mark.parametrize(
    ("make", "module", "message"),
    [
        (partial(IFCAStrategy, num_clusters=5), Classifier, "num_clusters=5 is more than the 4 clients"),
        (partial(FedRCStrategy, new_clients=2), Classifier, "num_clusters=3 is more than the 2 clients"),
        (partial(IFCAStrategy, evaluate="both"), Classifier, "has no global model"),
        (partial(IFCAStrategy, max_update_norm=1.0), Classifier, "one model per cluster"),
        (partial(FedEMStrategy, float_buffers="local"), Classifier, "one model per cluster"),
        (partial(IFCAStrategy, reinitialize="net.1.*"), Classifier, "would start from the same model"),
        (partial(FedGMMStrategy, encoder=inputs_of), Classifier, r"Return \[samples, embedding_size=8\]"),
        (IFCAStrategy, Manual, "Use automatic optimization"),
        (FedEMStrategy, Mirroring, "calls the network on several inputs"),
    ],
)
def test_errors(make, module, message):
    with pytest.raises(ValueError, match=message):
        fit(make(num_clients=N), module)


def test_responsibilities_are_constant_in_a_step_that_enables_gradients():
    class Enables(FastClassifier):
        @torch.enable_grad()
        def training_step(self, batch, batch_idx):
            batch[1].clamp_(min=0)
            return super().training_step([batch[0].requires_grad_(), batch[1]], batch_idx)

    found, expected = (fit(FedRCStrategy(num_clients=N), each).strategy.x for each in (Enables, FastClassifier))
    torch.testing.assert_close(found, expected)


def test_a_prediction_step_may_change_its_minibatch_in_place():
    class Scales(Classifier):
        def predict_step(self, batch):
            return self(scale(batch[0], 0.5))

    trainer, predictions = fit(FedEMStrategy(num_clients=N), Scales), []
    own = ClientLoaders([Subset(samples(150), held_out) for held_out in HELD_OUT], batch_size=4)
    for scale in (torch.mul, torch.Tensor.mul_):  # noqa: B007
        predictions.append(trainer.predict(trainer.lightning_module, own))
    torch.testing.assert_close(*predictions)
