"""pFedMe, HyperFL, pFedGate and FedIns as users meet them: exported models, loading, precision and errors."""

import copy
import pickle
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from documentation import ROOT, example, execute
from federations import FastClassifier, all_rows, clients, samples, silent_trainer
from lightning.pytorch.plugins import MixedPrecision
from ranks import run_ranks
from timm.models.vision_transformer import VisionTransformer
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

from lightning_fed import (
    FedInsStrategy,
    FedNova,
    HyperFLStrategy,
    PFedGateStrategy,
    PFedMeStrategy,
    export_client,
    load_fedins,
)
from lightning_fed.aggregation.robust import CoordinateMedian
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.modules import ImageClassifier

N = 3
HELD_OUT = [np.arange(100 + 10 * client, 106 + 10 * client) for client in range(N)]
Plain = partial(FastClassifier, norm=False, dropout=0.0)


def fit(strategy, module=FastClassifier, batch_size=4, **settings):
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    dataset = FederatedDataset(samples(150), clients(N, smallest=8, step=4).client_indices, HELD_OUT)
    trainer.fit(module(), DataLoader(dataset, batch_size), DataLoader(samples(8, seed=1), 4))
    return trainer


def exported(trainer, client, folder):
    trainer.save_checkpoint(folder / "run.ckpt")
    export_client(folder / "run.ckpt", client, folder / "client.ckpt")
    if isinstance(trainer.strategy, FedInsStrategy):
        return load_fedins(FastClassifier(), folder / "client.ckpt")
    return FastClassifier.load_from_checkpoint(folder / "client.ckpt").eval()


@pytest.mark.parametrize("kind", [PFedMeStrategy, HyperFLStrategy, PFedGateStrategy, FedInsStrategy])
def test_exported_models_reach_the_logged_values(kind, tmp_path):
    trainer, losses = fit(kind(num_clients=N, new_clients=1), num_sanity_val_steps=1), []
    for client, held_out in enumerate(HELD_OUT):
        features, labels = samples(150)[held_out]
        losses.append(cross_entropy(exported(trainer, client, tmp_path)(features), labels).item())
    expected = {"val/loss": np.mean(losses[:-1]), "val/loss/new_clients": losses[-1]}
    own = ClientLoaders([Subset(samples(150), held_out) for held_out in HELD_OUT], batch_size=3)
    later = silent_trainer(kind(num_clients=N, new_clients=1))
    for logged in (trainer.callback_metrics, *later.validate(FastClassifier(), own, tmp_path / "run.ckpt", False)):
        assert {name: float(logged[name]) for name in expected} == pytest.approx(expected, rel=1e-5)


def test_pfedme_undoes_accumulation_and_loss_scaling():
    def rows(**settings):
        return all_rows(fit(PFedMeStrategy(num_clients=N, inner_steps=2), Plain, **settings).strategy)

    scaled = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=64.0))
    np.testing.assert_allclose(rows(plugins=[scaled]), rows(), atol=2e-3)
    # With w fixed by a learning rate of 0, theta takes the same steps however gradients are accumulated.
    still = partial(Plain, lr=0.0)
    thetas = [fit(PFedMeStrategy(num_clients=N), still, accumulate_grad_batches=k).strategy.theta for k in (1, 2)]
    torch.testing.assert_close(*thetas)


def test_hyperfl_leaves_the_mean_of_the_generated_bodies(tmp_path):
    trainer = fit(HyperFLStrategy(num_clients=N))
    bodies = torch.stack([exported(trainer, client, tmp_path).net[0].weight for client in range(N)])
    torch.testing.assert_close(trainer.lightning_module.net[0].weight, bodies.mean(dim=0))
    assert not torch.equal(bodies[0], bodies[1])


@pytest.mark.parametrize("density", [0.5, 1.0])
def test_pfedgate_keeps_to_its_budget(density, tmp_path):
    model = exported(fit(PFedGateStrategy(num_clients=N, density=density)), 0, tmp_path)
    found = (nn.utils.parameters_to_vector(model.parameters()) != 0).float().mean()
    assert 0.8 * density < found <= density


def gated_rows(ranks):
    strategy = PFedGateStrategy(num_clients=N, ranks_per_client=ranks)
    return all_rows(fit(strategy, Plain, batch_size=4 // ranks, devices=ranks).strategy).tolist()


@pytest.mark.integration
def test_the_gate_sees_the_minibatch_of_all_ranks_of_a_client():
    for rows in run_ranks(2, gated_rows, 2):
        np.testing.assert_allclose(rows, gated_rows(1), atol=1e-6)


def vision_transformer():
    torch.manual_seed(0)
    return ImageClassifier(VisionTransformer(8, 4, 1, 10, embed_dim=8, depth=1, num_heads=2), lr=0.5)


def test_fedins_adapts_a_vision_transformer_to_each_instance(tmp_path):
    module, images = vision_transformer(), torch.randn(16, 1, 8, 8)
    loader = DataLoader(TensorDataset(images, torch.arange(16) % 10), 4)
    trainer = silent_trainer(FedInsStrategy(num_clients=2, evaluate="consensus"), max_epochs=1)
    trainer.fit(module, loader, loader)
    trainer.save_checkpoint(path := tmp_path / "run.ckpt")
    before, after = vision_transformer().state_dict(), module.state_dict()
    torch.testing.assert_close({name: after[name] for name in before}, before, rtol=0, atol=0)
    in_block = [f"blocks/0/{name}" for name in ("norm1", "attn/qkv", "attn/proj", "norm2", "mlp/fc1", "mlp/fc2")]
    adapted = [f"/model/{name}" for name in ("patch_embed/proj", *in_block, "norm")]
    assert [*module.model.head.fedins_pool.scales] == adapted

    logits = module.eval()(images)
    assert not torch.allclose(logits, vision_transformer()(images), atol=1e-3)
    torch.testing.assert_close(torch.cat([module(image[None]) for image in images]), logits)
    loaded = load_fedins(vision_transformer(), path)
    for network in (loaded, loaded.model, copy.deepcopy(loaded), pickle.loads(pickle.dumps(loaded))):
        torch.testing.assert_close(network(images), logits)
    for predicting in (trainer, silent_trainer("auto")):
        torch.testing.assert_close(torch.cat(predicting.predict(module, loader)), logits.softmax(dim=1))


def test_a_fedins_model_is_never_used_without_its_pool(tmp_path):
    trainer = fit(FedInsStrategy(num_clients=N), max_epochs=1)
    trainer.save_checkpoint(path := tmp_path / "run.ckpt", weights_only=True)
    with pytest.raises(RuntimeError, match=r"Unexpected key.*fedins_pool"):
        FastClassifier.load_from_checkpoint(path)
    with pytest.raises(ValueError, match="outside the module's forward"):
        trainer.lightning_module.net[0](samples(2)[:][0])
    with pytest.raises(ValueError, match="already has a FedIns pool"):
        load_fedins(trainer.lightning_module, path)
    with pytest.raises(ValueError, match=r"\(pool_size, top_k\)=\(25, 3\)"):
        fit(FedInsStrategy(num_clients=N, top_k=2), lambda: trainer.lightning_module)
    torch.save({"state_dict": FastClassifier().state_dict()}, path)
    with pytest.raises(ValueError, match="has no FedIns pool"):
        load_fedins(FastClassifier(), path)


class Manual(FastClassifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False


class TwoPasses(FastClassifier):
    def forward(self, features):
        return sum(self.net[4](self.net[0](each)) for each in (features, -features))


class ListedParameters(FastClassifier):
    def configure_optimizers(self):
        return torch.optim.SGD([self.net[4].weight, self.net[4].bias], lr=0.1)


@pytest.mark.parametrize(
    ("make", "module", "message"),
    [
        (PFedMeStrategy, Manual, "does not support automatic_optimization=False"),
        (partial(PFedMeStrategy, personal_lr=0.2), Plain, "inner steps diverge"),
        (partial(HyperFLStrategy, head="net"), Plain, "nothing is left to share"),
        (partial(PFedGateStrategy, density=0.1), Plain, "less than the first blocks take"),
        (partial(PFedGateStrategy, robust=CoordinateMedian(), weighting="uniform"), Plain, "needs whole models"),
        (partial(PFedGateStrategy, weighting=FedNova()), Plain, "needs whole models"),
        (partial(FedInsStrategy, top_k=26), Plain, "exceeds pool_size"),
        (partial(FedInsStrategy, finetune_epochs=2), Plain, "no client fine-tunes"),
        (partial(FedInsStrategy, layers="body"), Plain, r"layers='body' matches no.*'net.0'"),
        (FedInsStrategy, TwoPasses, "head was called twice"),
        (FedInsStrategy, ListedParameters, "optimizer does not train FedIns's pool"),
    ],
)
def test_errors(make, module, message):
    with pytest.raises(ValueError, match=message):
        fit(make(num_clients=N), module)


@pytest.mark.integration
def test_the_documented_way_to_load_fedins(in_tmp_path):
    page = ROOT / "docs/strategies/personal-models.md"
    names = execute(page, example(page, "fedins"))
    torch.testing.assert_close(names["logits"], names["trainer"].lightning_module.eval()(names["images"]))
