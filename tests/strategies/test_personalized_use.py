"""Personalized strategies as users meet them: metrics, checkpoints, exported models and errors."""

import warnings
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from documentation import ROOT, execute_in
from federations import Classifier, FastClassifier, all_rows, clients, samples, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, Subset
from torchmetrics.classification import MulticlassAccuracy

from lightning_fed import (
    DittoStrategy,
    FedAvgStrategy,
    FederatedStrategy,
    FedPerStrategy,
    FedProtoStrategy,
    FedRepStrategy,
    FineTunedFedAvgStrategy,
    GossipStrategy,
    LocalTrainingStrategy,
    Phase,
    VirtualClock,
    client_models,
    export_client,
)
from lightning_fed.data import ClientLoaders, FederatedDataset

N = 5
HELD_OUT = [np.arange(100 + 10 * client, 103 + 11 * client) for client in range(N)]
STRATEGIES = [DittoStrategy, FedRepStrategy, FedProtoStrategy, FineTunedFedAvgStrategy, LocalTrainingStrategy]


def data():
    dataset = FederatedDataset(samples(150), clients(N).client_indices, HELD_OUT)
    return DataLoader(dataset, 4, shuffle=True), DataLoader(samples(8, seed=1), 3)


def fit(strategy, loaders=None, module=Classifier, resume=None, **settings):
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, **{"max_epochs": 2, "num_sanity_val_steps": 2, **settings})
    trainer.fit(module(), *loaders or data(), ckpt_path=resume)
    return trainer


def logged(trainer):
    return {name: float(value) for name, value in trainer.callback_metrics.items() if name.startswith("val")}


@pytest.mark.parametrize("kind", STRATEGIES)
def test_exported_models_reach_the_logged_values(kind, tmp_path):
    trainer = fit(kind(num_clients=N, new_clients=1))
    trainer.save_checkpoint(tmp_path / "run.ckpt")
    losses, correct, sizes = [], [], np.array([*map(len, HELD_OUT)])
    for client, held_out in enumerate(HELD_OUT):
        export_client(tmp_path / "run.ckpt", client, tmp_path / "client.ckpt")
        features, labels = samples(150)[held_out]
        logits = Classifier.load_from_checkpoint(tmp_path / "client.ckpt").eval()(features).detach()
        losses.append(float(nn.functional.cross_entropy(logits, labels)))
        correct.append(int((logits.argmax(dim=1) == labels).sum()))
    expected = {
        "val/acc": sum(correct[:-1]) / sizes[:-1].sum(),
        "val/acc/new_clients": correct[-1] / sizes[-1],
        "val/loss": np.average(losses[:-1], weights=sizes[:-1]),
        "val/loss/clients_mean": np.mean(losses[:-1]),
        "val/loss/clients_std": np.std(losses[:-1]),
        "val/loss/clients_bottom_tenth": min(losses[:-1]),
        "val/loss/clients_top_tenth": max(losses[:-1]),
    }
    assert {name: logged(trainer)[name] for name in expected} == pytest.approx(expected, rel=1e-5)
    later = silent_trainer(kind(num_clients=N, new_clients=1))
    own = ClientLoaders([Subset(samples(150), held_out) for held_out in HELD_OUT], batch_size=3)
    (values,) = later.validate(Classifier(), own, tmp_path / "run.ckpt", verbose=False)
    assert values == pytest.approx(logged(trainer))


@pytest.mark.parametrize("options", [{}, {"local_epochs": 2, "cohort_size": 3}, {"local_steps": 2}], ids=str)
@pytest.mark.parametrize("state", ["reset", "keep"])
def test_the_global_model_is_that_of_fedavg(options, state):
    def weights(kind):
        strategy = kind(num_clients=N, optimizer_state=state, **options)
        return fit(strategy, module=partial(FastClassifier, momentum=0.9), max_epochs=3).lightning_module.state_dict()

    expected = weights(FedAvgStrategy)
    for kind in (DittoStrategy, partial(DittoStrategy, personal_epochs=3), FineTunedFedAvgStrategy):
        torch.testing.assert_close(weights(kind), expected, rtol=0, atol=0)


def test_personal_epochs_set_the_length_of_the_personal_phase():
    def steps(kind):
        strategy = kind(num_clients=N, clock=VirtualClock(seconds_per_step=1.0))
        fit(strategy, data()[:1], FastClassifier, max_epochs=1)
        return strategy.clock.training_seconds

    assert steps(partial(DittoStrategy, personal_epochs=3)) == (1 + 3) * steps(FedAvgStrategy) > 0


def test_new_clients_do_not_affect_training():
    def without_last():
        return [DataLoader(FederatedDataset(samples(150), clients(N).client_indices[:-1]), 4, shuffle=True)]

    with_new = fit(DittoStrategy(num_clients=N, new_clients=1, cohort_size=2)).strategy
    alone = fit(DittoStrategy(num_clients=N - 1, cohort_size=2), without_last()).strategy
    assert torch.equal(with_new.x, alone.x) and with_new.exchange.total_bytes == alone.exchange.total_bytes


def test_a_second_fit_fine_tunes_after_its_last_round():
    make = partial(FineTunedFedAvgStrategy, num_clients=N, personalize_every="end")
    trainer = fit(make(), max_epochs=1)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(trainer.lightning_module, *data())
    assert logged(trainer) == logged(fit(make()))


def test_a_fit_that_stops_before_fine_tuning_warns():
    stop = pl.callbacks.LambdaCallback(on_train_epoch_end=lambda trainer, _: setattr(trainer, "should_stop", True))
    with pytest.warns(UserWarning, match="clients have not adapted the last global model"):
        fit(FineTunedFedAvgStrategy(num_clients=N, personalize_every="end"), callbacks=[stop])


class Collecting(Classifier):
    """Computes its metrics in the hook at the end of the epoch."""

    def __init__(self):
        super().__init__()
        self.outputs, self.pooled = [], MulticlassAccuracy(4, average="micro")

    def validation_step(self, batch, batch_idx):
        super().validation_step(batch, batch_idx)
        self.pooled.update(self(batch[0]), batch[1])
        self.log("val/samples", float(len(batch[1])), reduce_fx="sum")
        self.outputs.append(self(batch[0]).argmax(dim=1) == batch[1])

    def on_validation_epoch_end(self):
        self.log_dict({"val/pooled": self.pooled.compute(), "val/listed": torch.cat(self.outputs).float().mean()})
        self.log("val/computed", self.val_accuracy.compute())
        self.pooled.reset()
        self.outputs.clear()


def test_epoch_hooks_see_the_steps_of_all_clients():
    values = logged(fit(DittoStrategy(num_clients=N), module=Collecting))
    assert values["val/pooled"] == pytest.approx(values["val/acc"]) == values["val/listed"]
    assert values["val/computed"] == values["val/pooled"] and values["val/samples"] == sum(map(len, HELD_OUT))


def test_epoch_hooks_see_the_steps_of_all_gossip_clients():
    loaders = DataLoader(clients(N), 4), data()[1]
    values = logged(fit(GossipStrategy(num_clients=N, evaluate="clients"), loaders, Collecting))
    assert values["val/pooled"] == values["val/computed"] == pytest.approx(values["val/acc"])


def test_predictions_use_each_clients_model():
    trainer = fit(LocalTrainingStrategy(num_clients=N))
    accuracy, own = logged(trainer)["val/acc"], [Subset(samples(150), held_out) for held_out in HELD_OUT]
    predicted = torch.cat(trainer.predict(trainer.lightning_module, ClientLoaders(own, batch_size=2)))
    assert float((predicted == samples(150)[np.concatenate(HELD_OUT)][1]).float().mean()) == pytest.approx(accuracy)
    with pytest.raises(ValueError, match="belongs to no client, and LocalTrainingStrategy has no global model"):
        trainer.predict(trainer.lightning_module, data()[1])


def test_common_test_and_prediction_data_warn():
    trainer = fit(DittoStrategy(num_clients=N), max_epochs=1)
    with pytest.warns(UserWarning, match="which validation uses too, and ignores the common test set"):
        trainer.test(trainer.lightning_module, data()[1], verbose=False)
    with pytest.warns(UserWarning, match="belongs to no client, so the global model predicts"):
        trainer.predict(trainer.lightning_module, data()[1])
    trainer.lightning_module.predict_step = lambda batch: len(batch[0])  # without batch_idx
    with pytest.warns(UserWarning, match="belongs to no client, so the global model predicts"):
        assert sum(trainer.predict(trainer.lightning_module, data()[1])) == len(data()[1].dataset)


@pytest.mark.parametrize("is_automatic", [True, False], ids=["automatic", "manual"])
@pytest.mark.parametrize(("finetune_lr", "expected"), [(None, 0.1), (0.3, 0.3)])
def test_fine_tuning_ignores_a_decayed_schedule(finetune_lr, expected, is_automatic):
    rates = set()

    class Decaying(Classifier):
        automatic_optimization = is_automatic

        def training_step(self, batch, batch_idx):
            phase, (group,) = self.trainer.strategy.joint_batch.phase, self.optimizers().param_groups
            rates.add((self.current_epoch, phase, group["lr"]))
            loss = super().training_step(batch, batch_idx)
            if is_automatic:
                return loss
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            if self.trainer.is_last_batch:  # of fine-tuning
                self.lr_schedulers().step()

        def configure_optimizers(self):
            return [optimizer := super().configure_optimizers()], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    fit(FineTunedFedAvgStrategy(num_clients=N, finetune_lr=finetune_lr), module=Decaying)
    assert rates == {(0, 0, 0.1), (0, 1, expected), (1, 0, 0.05), (1, 1, expected)}


def test_a_trusted_checkpoint_with_objects_is_exported(tmp_path):
    module = Classifier()
    module.hparams["optimizer"] = partial(torch.optim.SGD)
    fit(DittoStrategy(num_clients=N), module=lambda: module).save_checkpoint(path := tmp_path / "run.ckpt")
    with pytest.raises(ValueError, match="weights_only=False"):
        export_client(path, 0, tmp_path / "client.ckpt")
    export_client(path, 0, tmp_path / "client.ckpt", weights_only=False)
    exported = torch.load(tmp_path / "client.ckpt", weights_only=False)["state_dict"]
    torch.testing.assert_close(exported, dict(client_models(path, weights_only=False)[0]))


def test_fedavg_is_evaluated_on_each_clients_data():
    own = fit(FedAvgStrategy(num_clients=N, evaluate="personal"))
    together = DataLoader(Subset(samples(150), np.concatenate(HELD_OUT)), 5)
    pooled = fit(FedAvgStrategy(num_clients=N), [data()[0], together])
    assert logged(own)["val/acc"] == pytest.approx(logged(pooled)["val/acc"])


def on_ranks(devices):
    trainer = fit(DittoStrategy(num_clients=N, new_clients=1), devices=devices)
    return logged(trainer), all_rows(trainer.strategy).tolist()


@pytest.mark.integration
def test_metrics_do_not_depend_on_the_ranks():
    metrics, rows = on_ranks(1)
    for found, of_ranks in run_ranks(2, on_ranks, 2):
        assert found == pytest.approx(metrics, abs=1e-6)
        np.testing.assert_allclose(of_ranks, rows, atol=1e-6)


def test_a_diverged_personal_model_is_reported():
    class Diverging(DittoStrategy):
        def correct(self, g, y, local):
            g *= torch.nan if 2 in local.clients else 1

    with pytest.raises(RuntimeError, match=r"clients \[2\] are not finite"):
        fit(Diverging(num_clients=N))


class SecondHead(FedAvgStrategy):
    """Trains auxiliary layers, one shared and one personal."""

    def auxiliary_module(self, module):
        return nn.ModuleDict({"shared": nn.Linear(12, 1), "own": nn.Linear(12, 1)})

    def personal_parameters(self):
        return ["fed_auxiliary.own.*"]

    def run_training_step(self, step, batch, context):
        return step() + sum(layer(batch[0]).square().mean() for layer in self.auxiliary_model.values())


def test_auxiliary_parameters_are_trained_and_resumed_but_not_exported(tmp_path):
    module = partial(Classifier, momentum=0.9)
    make = partial(SecondHead, num_clients=N, optimizer_state="keep")
    first, whole = fit(make(), module=module, max_epochs=1), fit(make(), module=module)
    first.save_checkpoint(tmp_path / "run.ckpt")
    resumed = fit(make(), module=module, resume=tmp_path / "run.ckpt")
    assert np.array_equal(all_rows(resumed.strategy), all_rows(whole.strategy))
    assert (first.strategy.bank.rows.matrix[:, -26:] != whole.strategy.bank.rows.matrix[:, -26:]).all()
    names = Classifier.load_from_checkpoint(tmp_path / "run.ckpt").state_dict().keys()
    assert names == whole.lightning_module.state_dict().keys() == client_models(tmp_path / "run.ckpt")[0].keys()


def test_a_stateful_mix_that_also_runs_for_buffers_warns():
    class Momentum(FederatedStrategy):
        shared = ("count",)

        def mix(self, rows, exchange):
            self.count += 1

    with pytest.warns(UserWarning, match="runs a second time in each round.*'count' again. Override mix_buffers"):
        fit(Momentum(num_clients=N))


class Manual(Classifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False


class Binary(Classifier):
    def __init__(self):
        super().__init__()
        self.net[4] = nn.Linear(16, 1)


class Undeclared(FedAvgStrategy):
    phases = ("global", Phase("personal", model="v"))


@pytest.mark.parametrize(
    ("make", "options", "message"),
    [
        (partial(FedPerStrategy, head="net.5"), {}, r"head='net.5' matches no trainable layer.*nearest names.*'net.4'"),
        (partial(FedRepStrategy, head="net"), {}, "nothing is left to share"),
        (partial(FedProtoStrategy, head=["net.1", "net.4"]), {}, "needs one nn.Linear as head"),
        (partial(FedProtoStrategy, label_key=0), {}, r"label_key=0 and the minibatch has integer vectors at \[1\]"),
        (partial(FedProtoStrategy, evaluate="both"), {}, "has no global model"),
        (partial(LocalTrainingStrategy, max_update_norm=1.0), {}, "aggregates no models"),
        (FedProtoStrategy, {"module": Binary}, "needs one logit per class"),
        (FedProtoStrategy, {"module": Manual}, "changes the loss that training_step returns"),
        (partial(DittoStrategy, new_clients=N), {}, "leaves none of the 5 clients to train"),
        (DittoStrategy, {"loaders": [DataLoader(clients(N), 4), DataLoader(samples(8), 4)]}, "common to all"),
        (Undeclared, {}, "Add it to Undeclared.extra_models"),
    ],
)
def test_errors(make, options, message):
    with pytest.raises(ValueError, match=message):
        fit(make(num_clients=N), **options)


def test_export_names_a_missing_client_and_keeps_the_run(tmp_path):
    fit(DittoStrategy(num_clients=N), max_epochs=1).save_checkpoint(path := tmp_path / "run.ckpt")
    with pytest.raises(ValueError, match=r"no model of client 7. Choose one of \[0, 1, 2, 3, 4\]"):
        export_client(path, 7, tmp_path / "client.ckpt")
    with pytest.raises(ValueError, match="is a federated checkpoint"):
        export_client(path, 0, path)


@pytest.mark.integration
def test_the_example_exports_a_model(tmp_path):
    made = execute_in(tmp_path, ROOT / "docs/strategies/personalization.md", "personalization")
    exported = client_models(tmp_path / "run.ckpt")[3]
    torch.testing.assert_close(made["model"].state_dict(), dict(exported), rtol=0, atol=0)


@pytest.mark.integration
def test_the_guides_ditto_follows_its_equations(tmp_path):
    made = execute_in(tmp_path, ROOT / "docs/development/adding-an-algorithm.md", "personal")
    assert max(mode.difference for mode in made["report"].values()) < 1e-10


@pytest.mark.parametrize("evaluate", ["personal", "clients"])
def test_a_module_trains_again_after_validate(evaluate):
    first = fit(DittoStrategy(num_clients=N, evaluate=evaluate), max_epochs=1)
    first.validate(first.lightning_module, data()[1], verbose=False)
    twin = Classifier()
    twin.load_state_dict(first.lightning_module.state_dict())
    used, fresh = (
        logged(fit(DittoStrategy(num_clients=N, evaluate=evaluate), module=lambda module=module: module, max_epochs=1))
        for module in (first.lightning_module, twin)
    )
    assert used == fresh


def test_weights_only_checkpoints_warn_before_training(tmp_path):
    saving = ModelCheckpoint(tmp_path, save_weights_only=True)
    with pytest.warns(UserWarning, match="saves none of the clients' models"):
        fit(DittoStrategy(num_clients=N), max_epochs=1, callbacks=[saving], enable_checkpointing=True)
    with pytest.raises(ValueError, match="save_weights_only=False"):
        export_client(saving.best_model_path, 0, tmp_path / "client.ckpt")


def test_evaluating_a_round_without_fine_tuning_warns(tmp_path):
    make = partial(FineTunedFedAvgStrategy, num_clients=N, personalize_every="end")
    fit(make(), callbacks=[ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)], enable_checkpointing=True)
    with pytest.warns(UserWarning, match="clients have not adapted"):
        silent_trainer(make()).validate(Classifier(), held_out(), tmp_path / "epoch=0.ckpt", verbose=False)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*clients have not adapted")
        silent_trainer(make()).validate(Classifier(), held_out(), tmp_path / "epoch=1.ckpt", verbose=False)


def held_out():
    return ClientLoaders([Subset(samples(150), indices) for indices in HELD_OUT], batch_size=3)
