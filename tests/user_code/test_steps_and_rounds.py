"""What Lightning counts in steps means the same in a federation, also with unequal rounds and after resuming."""

from functools import partial

import numpy as np
import pytest
import torch
from federations import FastClassifier, samples, silent_trainer
from gpu.training import SaveAfter
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, LambdaCallback, ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.compression import TopK
from lightning_fed.data import ClientLoaders, FederatedDataset

pytestmark = pytest.mark.filterwarnings("ignore:.*within a round uses the previous round's model")


def loader(*sizes, batch_size=4):
    return DataLoader(
        FederatedDataset(samples(sum(sizes)), np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])), batch_size
    )


def fit(strategy, data, module=FastClassifier, options=None, resume=None, validates=False, **settings):
    torch.manual_seed(0)
    made = module(**{"norm": False, "dropout": 0.0, **(options or {})}).double()
    trainer = silent_trainer(strategy, **{"precision": "64-true", "max_epochs": 2, **settings})
    trainer.fit(made, data, DataLoader(samples(4, seed=1), 4) if validates else None, ckpt_path=resume)
    return trainer


def weights(trainer):
    return nn.utils.parameters_to_vector(trainer.lightning_module.parameters()).detach()


def assert_same(one, other, tolerance=1e-12):
    torch.testing.assert_close(weights(one), weights(other), rtol=0, atol=tolerance)


# ------------------------------------------------------------------------------------------------------------------ SAM


class SkipsSome(FastClassifier):
    def training_step(self, batch, batch_idx):
        return None if batch_idx == 2 else super().training_step(batch, batch_idx)


@pytest.mark.filterwarnings("ignore:.*returned `?None")
@pytest.mark.parametrize("module", [FastClassifier, SkipsSome])
def test_sam_of_one_client_with_accumulation_is_that_of_plain_lightning(module):
    runs = [
        fit(strategy, loader(28), module, {"norm": True}, accumulate_grad_batches=3, callbacks=[SharpnessAware(0.5)])
        for strategy in ("auto", FedAvgStrategy(num_clients=1))
    ]
    assert_same(*runs)


def test_sam_on_accumulated_minibatches_equals_sam_on_large_ones():
    large = fit(DFedSAMStrategy(num_clients=3, rho=0.5), loader(8, 16, 24, batch_size=8))
    assert_same(fit(DFedSAMStrategy(num_clients=3, rho=0.5), loader(8, 16, 24), accumulate_grad_batches=2), large)


def test_sam_repeats_each_minibatch_of_a_window_with_its_dropout_mask():
    runs = [
        fit(
            GossipStrategy(num_clients=3),
            loader(8, 12, 20),
            options={"dropout": 0.5},
            accumulate_grad_batches=2,
            **more,
        )
        for more in ({}, {"callbacks": [SharpnessAware(1e-9)]})
    ]
    assert_same(*runs, tolerance=1e-7)


def test_sam_warns_of_a_checkpoint_from_within_a_window(tmp_path):
    def run(**settings):
        return fit(DFedSAMStrategy(num_clients=2), loader(16, 16), accumulate_grad_batches=2, **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "in.ckpt", 3), SaveAfter(tmp_path / "after.ckpt", 2)])
    assert_same(run(resume=tmp_path / "after.ckpt"), whole, tolerance=0)
    with pytest.warns(UserWarning, match="within an accumulation window"):
        assert_same(run(resume=tmp_path / "in.ckpt"), whole, tolerance=1e-2)


# ----------------------------------------------------------------------------------------------------- weight averaging


@pytest.mark.parametrize(
    "make", [lambda: FedAvgStrategy(num_clients=1), lambda: EControlStrategy(TopK(1.0), num_clients=1)]
)
def test_the_average_of_one_client_is_that_of_plain_lightning(make):
    settings = {"max_steps": 5, "accumulate_grad_batches": 2}
    runs = [fit(each, loader(24), callbacks=[EMAWeightAveraging(decay=0.8)], **settings) for each in ("auto", make())]
    assert_same(*runs)


def test_every_round_counts_in_the_average_with_its_steps():
    def run(steps, *callbacks):
        strategy = GossipStrategy(num_clients=3, local_steps=3, rounds_per_epoch=3)
        return fit(strategy, loader(8, 12, 20), max_steps=steps, callbacks=[*callbacks])

    first, second, cut = (weights(run(steps)) for steps in (3, 6, 8))
    expected = cut.lerp(second.lerp(first, 0.9**3), 0.9**2)
    torch.testing.assert_close(weights(run(8, EMAWeightAveraging(decay=0.9))), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("kind", [FedAvgStrategy, GossipStrategy])
def test_the_average_resumes_within_a_round_and_after_a_stop(kind, tmp_path):
    def run(*callbacks, **settings):
        return fit(
            kind(num_clients=2), loader(12, 16), callbacks=[EMAWeightAveraging(decay=0.8), *callbacks], **settings
        )

    whole = run(SaveAfter(tmp_path / "within.ckpt", 6))
    run(ModelCheckpoint(tmp_path, "stopped"), max_steps=6, enable_checkpointing=True)
    for name in ("within", "stopped"):
        assert_same(run(resume=tmp_path / f"{name}.ckpt"), whole, tolerance=0)


# ----------------------------------------------------------------------------------------------------------- validation


class Times(Callback):
    def __init__(self):
        self.lengths, self.validations = {}, []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.lengths[trainer.current_epoch] = batch_idx + 1

    def on_validation_end(self, trainer, module):
        self.validations.append((trainer.current_epoch, trainer.fit_loop.epoch_loop.batch_idx + 1))


@pytest.mark.parametrize("interval", [3, 0.5, 0.3])
@pytest.mark.parametrize("rounds", [1, 2])
def test_validation_follows_the_length_of_each_epoch(interval, rounds):
    strategy, times = FedAvgStrategy(num_clients=4, cohort_size=1, rounds_per_epoch=rounds, seed=1), Times()
    fit(strategy, loader(4, 4, 12, 28), validates=True, max_epochs=5, val_check_interval=interval, callbacks=[times])
    assert len({*times.lengths.values()}) > 1 and min(times.lengths.values()) < 3
    expected = []
    for epoch, length in times.lengths.items():
        every = min(interval, length) if isinstance(interval, int) else max(1, int(interval * length))
        expected += [(epoch, step) for step in range(every, length + 1, every)]
    assert times.validations == expected


@pytest.mark.parametrize("cohort_size", [1, 2])
def test_a_resumed_fit_makes_the_validation_that_followed_its_checkpoint(cohort_size, tmp_path):
    def run(*callbacks, **settings):
        strategy, times = FedAvgStrategy(num_clients=2, cohort_size=cohort_size), Times()
        trainer = fit(
            strategy, loader(16, 24), validates=True, val_check_interval=0.4, callbacks=[times, *callbacks], **settings
        )
        return times.validations, trainer.fit_loop.epoch_loop._batches_that_stepped

    whole, logged_step = run(SaveAfter(tmp_path / "a.ckpt", 2))
    assert (0, 2) in whole
    assert run(resume=tmp_path / "a.ckpt") == (whole[whole.index((0, 2)) :], logged_step)


def test_a_new_limit_takes_effect_when_the_loader_is_reloaded():
    class Loads(FastClassifier):
        def train_dataloader(self):
            return loader(16, 16)

    times, shorten = (
        Times(),
        LambdaCallback(on_train_epoch_end=lambda trainer, _: setattr(trainer, "limit_train_batches", 2)),
    )
    fit(FedAvgStrategy(num_clients=2), None, Loads, callbacks=[times, shorten], reload_dataloaders_every_n_epochs=1)
    assert times.lengths == {0: 4, 1: 2}


# ------------------------------------------------------------------------------------------------ hooks and minibatches


def test_a_batch_hook_draws_other_random_numbers_than_the_step():
    drawn = []

    class Draws(FastClassifier):
        def on_train_batch_start(self, batch, batch_idx):
            drawn.append(torch.rand(()).item())

        def training_step(self, batch, batch_idx):
            drawn.append(torch.rand(()).item())
            return super().training_step(batch, batch_idx)

        def on_train_batch_end(self, *_):
            drawn.append(torch.rand(()).item())

    fit(FedAvgStrategy(num_clients=2), loader(8, 8), Draws)
    assert len({*drawn}) == len(drawn) == 24


@pytest.mark.parametrize("sam", [False, True])
def test_batchnorm_uses_its_running_statistics_for_a_single_sample(sam):
    class ByHand(FastClassifier):
        def training_step(self, batch, batch_idx):
            self.net[1].train(len(batch[0]) > 1)
            return super().training_step(batch, batch_idx)

    def run(strategy, module):
        return fit(strategy, loader(9), module, {"norm": True}, callbacks=[SharpnessAware()] * sam).lightning_module

    with pytest.warns(UserWarning, match="BatchNorm uses its running statistics"):
        ours = run(FedAvgStrategy(num_clients=1), FastClassifier)
    torch.testing.assert_close(ours.state_dict(), run("auto", ByHand).state_dict(), rtol=0, atol=1e-12)
    assert ours.net[1].training and "forward" not in vars(ours.net[1])


def test_batchnorm_without_running_statistics_returns_its_bias_for_a_single_sample():
    errors = []

    class Untracked(FastClassifier):
        def setup(self, stage):
            self.net[1] = nn.BatchNorm1d(self.net[1].num_features, track_running_stats=False).double()
            self.net[1].register_forward_hook(lambda layer, _, y: errors.append((y - layer.bias).abs().max().item()))

    with pytest.warns(UserWarning, match="returns its bias"):
        fit(FedAvgStrategy(num_clients=1), loader(9), Untracked, {"norm": True})
    assert errors[-1] < 1e-12 < errors[-2]


@pytest.mark.parametrize(
    ("make", "interval", "steps"), [(FedAvgStrategy, 0.25, 12), (FedAvgStrategy, 3, 15), (GossipStrategy, 0.25, 3)]
)
def test_early_stopping_counts_each_model_once(make, interval, steps, tmp_path):
    class Stalls(FastClassifier):
        def validation_step(self, batch, batch_idx):
            self.log("score", 1.0)

    def run(resume=None):
        saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=steps - 2, save_top_k=-1)
        options = {"callbacks": [EarlyStopping("score", patience=2), saving], "enable_checkpointing": True}
        options |= {"val_check_interval": interval, "max_epochs": 5}
        return fit(make(num_clients=2), loader(16, 8), Stalls, None, resume, True, **options).global_step

    assert run() == run(tmp_path / f"step={steps - 2}.ckpt") == steps


class Accumulates(LightningModule):
    """Steps after every second minibatch, counted across epochs of three."""

    def __init__(self, clears):
        super().__init__()
        self.weight, self.automatic_optimization, self.clears = torch.nn.Parameter(torch.zeros(())), False, clears

    def on_train_epoch_start(self):
        if self.clears in ("optimizer", "module"):
            (self.optimizers() if self.clears == "optimizer" else self).zero_grad()

    def training_step(self, batch, batch_idx):
        self.manual_backward(self.weight * batch.mean())
        if (3 * self.current_epoch + batch_idx) % 2:
            self.optimizers().step()
            self.optimizers().zero_grad()

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


@pytest.mark.parametrize("clears", ["nothing", "optimizer", "module", "validation"])
@pytest.mark.parametrize("kind", [FedAvgStrategy, GossipStrategy])
def test_gradients_that_a_module_accumulates_across_rounds(kind, clears, tmp_path):
    def weight(strategy, clients, epochs=2, resume=None):
        module, trainer = Accumulates(clears), silent_trainer(strategy, max_epochs=epochs)
        validation = DataLoader(torch.ones(1)) if clears == "validation" else None
        trainer.fit(module, DataLoader(torch.ones(3 * clients)), validation, ckpt_path=resume)
        trainer.save_checkpoint(tmp_path / f"{epochs}.ckpt")
        return module.weight.item()

    make = partial(kind, num_clients=4, optimizer_state="keep")
    assert weight(make(), 4) == weight("auto", 1) == (-6 if clears == "nothing" else -5)
    weight(make(), 4, epochs=1)
    assert weight(make(), 4, resume=tmp_path / "1.ckpt") == (-6 if clears == "nothing" else -5)


def test_spectral_norms_are_settled_once_per_model(tmp_path):
    def weights(resume=None, **settings):
        torch.manual_seed(0)
        module = FastClassifier(norm=False)
        for layer in (each for each in module.modules() if isinstance(each, nn.Linear)):
            nn.utils.spectral_norm(layer)
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=3, **settings)
        trainer.fit(module, DataLoader(samples(16), 4), ckpt_path=resume)
        return module.state_dict()

    whole = weights(enable_checkpointing=True, callbacks=[ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)])
    torch.testing.assert_close(weights(tmp_path / "epoch=1.ckpt"), whole, rtol=0, atol=0)


def test_identical_clients_train_a_spectral_norm_as_plain_lightning_does():
    def weights(strategy, data):
        torch.manual_seed(0)
        module = BoringModel()
        nn.utils.spectral_norm(module.layer)
        silent_trainer(strategy, max_epochs=3).fit(module, data)
        return dict(module.named_parameters())

    loader, strategy = DataLoader(torch.eye(32)[:8], 4), FedAvgStrategy()
    torch.testing.assert_close(weights(strategy, ClientLoaders([loader] * 2)), weights("auto", loader))


@pytest.mark.parametrize("step", [2, 3, 4, 5])
@pytest.mark.parametrize("stops", [False, True])
def test_a_plateau_scheduler_of_steps_resumes_exactly(step, stops, tmp_path):
    class Stalls(BoringModel):
        def training_step(self, batch, batch_idx):
            self.log("flat", 1.0)
            return super().training_step(batch, batch_idx)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.128)
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            return [optimizer], [{"scheduler": scheduler, "monitor": "flat", "interval": "step"}]

    def fitted(resume=None, **settings):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2, val_check_interval=2, **settings)
        trainer.fit(Stalls(), DataLoader(torch.eye(32), 4), DataLoader(torch.eye(32), 32), ckpt_path=resume)
        return trainer

    path = tmp_path / f"step={step}.ckpt"
    if stops:
        fitted(max_steps=step).save_checkpoint(path)
    else:
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=step, save_top_k=-1)
        fitted(enable_checkpointing=True, callbacks=[saver])
    assert fitted(path).optimizers[0].param_groups[0]["lr"] == 0.001


class PerturbsInputs(FastClassifier):
    def training_step(self, batch, batch_idx):
        inputs = batch[0].clone().requires_grad_()
        super().training_step((inputs, batch[1]), batch_idx).backward()
        return super().training_step((batch[0] + 0.1 * inputs.grad.sign(), batch[1]), batch_idx)


def test_a_window_drops_what_its_first_step_has_backpropagated_as_in_plain_lightning():
    strategies = "auto", FedAvgStrategy(num_clients=1)
    assert_same(*(fit(each, loader(20), PerturbsInputs, accumulate_grad_batches=2) for each in strategies))
