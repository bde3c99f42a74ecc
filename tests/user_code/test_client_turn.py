"""A client's turn covers its whole minibatch: transfer hooks, the batch hooks of callbacks, and the step."""

import copy
from dataclasses import dataclass

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, silent_trainer
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, GossipStrategy


def weights(module):
    return parameters_to_vector(module.parameters()).detach().clone()


def fitted(kind, strategy, *callbacks, data=None, path=None, **settings):
    torch.manual_seed(0)
    module = kind(norm=False, dropout=0.0)
    trainer = silent_trainer(strategy, callbacks=[*callbacks], **{"max_epochs": 2, "limit_val_batches": 0, **settings})
    trainer.fit(module, data or DataLoader(clients(4), 4), ckpt_path=path)
    return module


class Manual(FastClassifier):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.zero_grad()
        self.manual_backward(loss := super().training_step(batch, batch_idx))
        self.optimizers().step()
        return loss


# ------------------------------------------------------------------------------------------------------ transfer hooks


class NoisyData(pl.LightningDataModule):
    """Draws from the global generator and from its own."""

    def __init__(self):
        super().__init__()
        self.generator = np.random.default_rng()

    def train_dataloader(self):
        return DataLoader(clients(4), 4)

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return [batch[0] + torch.randn_like(batch[0]) + self.generator.random(), batch[1]]


class NoisyTransfer(FastClassifier):
    def on_before_batch_transfer(self, batch, dataloader_idx):
        return [batch[0] + torch.randn_like(batch[0]), batch[1]]


class Records(pl.Callback):
    """The first input of each client's minibatches."""

    def __init__(self):
        self.inputs = {}

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        parts = trainer.strategy.joint_batch.parts
        assert batch is parts[0].batch
        self.inputs |= {(trainer.current_epoch, part.client, part.index): float(part.batch[0][0, 0]) for part in parts}

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        assert batch is trainer.strategy.joint_batch.parts[0].batch


@pytest.mark.parametrize(("kind", "data"), [(NoisyTransfer, lambda: None), (FastClassifier, NoisyData)])
def test_what_a_transfer_hook_draws_does_not_depend_on_other_clients(kind, data):
    everybody, some, plain = Records(), Records(), Records()
    fitted(kind, FedAvgStrategy(num_clients=4, seed=0), everybody, data=data(), max_epochs=1)
    fitted(kind, FedAvgStrategy(num_clients=4, cohort_size=2, seed=0), some, data=data(), max_epochs=1)
    fitted(FastClassifier, FedAvgStrategy(num_clients=4, seed=0), plain, max_epochs=1)
    assert some.inputs.items() < everybody.inputs.items()
    assert len({round(value - plain.inputs[key], 5) for key, value in everybody.inputs.items()}) == len(plain.inputs)


def test_a_transfer_hook_sees_its_clients_state():
    class Centers(FastClassifier):
        def __init__(self, **settings):
            super().__init__(**settings)
            self.register_buffer("mean", torch.zeros(12), persistent=False)

        def centered(self, batch):
            self.mean.lerp_(batch[0].mean(dim=0), 0.5)
            return [batch[0] - self.mean + self.net[0].weight[0].detach(), batch[1]]

    class InHook(Centers):
        def on_after_batch_transfer(self, batch, dataloader_idx):
            return self.centered(batch)

    class InStep(Centers):
        def training_step(self, batch, batch_idx):
            return super().training_step(self.centered(batch), batch_idx)

    in_hook, in_step = (fitted(kind, FedAvgStrategy(num_clients=4, cohort_size=3, seed=0)) for kind in (InHook, InStep))
    assert torch.equal(weights(in_hook), weights(in_step))


def test_hooks_and_the_step_draw_different_numbers():
    draws = []

    class Draws(FastClassifier):
        def on_after_batch_transfer(self, batch, dataloader_idx):
            draws.append(float(torch.rand(())))
            return batch

        def training_step(self, batch, batch_idx):
            draws.append(float(torch.rand(())))
            return super().training_step(batch, batch_idx)

    callback = pl.callbacks.LambdaCallback(on_train_batch_start=lambda *args: draws.append(float(torch.rand(()))))
    callback.runs_per_client = True
    fitted(Draws, FedAvgStrategy(num_clients=4, local_steps=2), callback)
    assert len({*draws}) == len(draws) == 3 * 4 * 2 * 2


# ------------------------------------------------------------------------------------------------ callbacks per client


class Scales(pl.Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        batch[0] = 2 * batch[0]


def doubled():
    data = clients(4)
    data.dataset.tensors[0].mul_(2)
    return DataLoader(data, 4)


@pytest.mark.parametrize(
    ("kind", "strategy", "settings"),
    [
        (FastClassifier, FedAvgStrategy, {}),
        (FastClassifier, FedAvgStrategy, {"clients_per_step": 4}),
        (FastClassifier, DFedSAMStrategy, {}),
        (Manual, GossipStrategy, {}),
    ],
)
def test_a_callback_prepares_and_sees_every_clients_minibatch(kind, strategy, settings):
    class Counts(Scales):
        samples = 0

        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            assert outputs["loss"] > 0 and not outputs["loss"].requires_grad
            self.samples += len(batch[1])

    by_callback = fitted(kind, strategy(num_clients=4, seed=0, **settings), callback := Counts())
    by_data = fitted(kind, strategy(num_clients=4, seed=0, **settings), data=doubled())
    torch.testing.assert_close(weights(by_callback), weights(by_data), rtol=0, atol=1e-6)
    assert callback.samples == 2 * len(clients(4))


def test_a_clients_hooks_enclose_its_step_and_their_logs_are_means():
    events = []

    class Notes(pl.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            self.labels = batch[1]
            events.append("callback start")

        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            assert self.labels is batch[1]
            self.log("events", float(len(events)))
            events.append("callback end")

    class Module(FastClassifier):
        def on_train_batch_start(self, batch, batch_idx):
            events.append("start")

        def on_train_batch_end(self, outputs, batch, batch_idx):
            events.append("end")

    module = fitted(Module, FedAvgStrategy(num_clients=4, local_steps=1), Notes(), max_epochs=1)
    assert events == ["callback start", "start", "callback end", "end"] * 4
    assert module.trainer.callback_metrics["events"] == (2 + 6 + 10 + 14) / 4


def test_the_class_attribute_lets_a_callback_write_into_every_client():
    def clip(module):
        for parameter in module.parameters():
            parameter.data.clamp_(-0.1, 0.1)

    class Clips(pl.Callback):
        runs_per_client = True

        def on_train_batch_end(self, trainer, module, *_):
            clip(module)

    class Clipped(FastClassifier):
        def on_train_batch_end(self, *_):
            clip(self)

    by_callback = fitted(FastClassifier, GossipStrategy(num_clients=4, seed=0), Clips())
    assert torch.equal(weights(by_callback), weights(fitted(Clipped, GossipStrategy(num_clients=4, seed=0))))


def test_another_hook_may_call_one_that_runs_per_client():
    class AlsoInValidation(Scales):
        def on_validation_batch_start(self, trainer, module, batch, batch_idx):
            before = batch[0]
            self.on_train_batch_start(trainer, module, batch, batch_idx)
            self.was_scaled = torch.equal(batch[0], 2 * before)

    trainer = silent_trainer(FedAvgStrategy(num_clients=4), max_epochs=1, callbacks=[callback := AlsoInValidation()])
    trainer.fit(FastClassifier(norm=False), DataLoader(clients(4), 4), DataLoader(clients(1), 10))
    assert callback.was_scaled


def test_changing_a_dataclass_once_per_trainer_step_is_rejected():
    @dataclass
    class Batch:
        x: torch.Tensor

    class Once(pl.Callback):
        runs_per_client = False

        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            batch.x = batch.x + 1

    data = DataLoader(clients(4), 4, collate_fn=lambda rows: Batch(rows[0][0]))
    with pytest.raises(ValueError, match="runs_per_client = True"):
        fitted(FastClassifier, FedAvgStrategy(num_clients=4), Once(), data=data)


# ----------------------------------------------------------------------------------------------------- weight averages


class Average(pl.Callback):
    """Creates its average in the first step."""

    average = None

    def on_train_batch_end(self, trainer, module, *_):
        if self.average is None:
            self.average = [parameter.detach().clone() for parameter in module.parameters()]
        for mean, parameter in zip(self.average, module.parameters()):
            mean.lerp_(parameter.detach(), 0.5)


class AveragedCopy(pl.Callback):
    """Also reads its batch, for a decay per sample, and holds on to the parameters."""

    def on_train_start(self, trainer, module):
        self.copy, self.live = copy.deepcopy(module), [*module.parameters()]
        self.average = [parameter.detach() for parameter in self.copy.parameters()]

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        for mean, parameter in zip(self.average, self.live):
            mean.lerp_(parameter.detach(), 1 / len(batch))


class Consensus(pl.Callback):
    """The consensus model after each step, computed from the algorithm's state."""

    def __init__(self):
        self.models = []

    def on_train_batch_end(self, trainer, *_):
        strategy = trainer.strategy
        self.models.append(strategy.consensus(strategy.bank.rows.matrix, strategy.exchange).clone())


@pytest.mark.parametrize("kind", [Average, AveragedCopy])
@pytest.mark.parametrize("strategy", [FedAvgStrategy, GossipStrategy])
def test_a_callback_averages_the_consensus_model_and_leaves_training_alone(kind, strategy):
    consensus, callback = Consensus(), kind()
    plain = fitted(FastClassifier, strategy(num_clients=4, seed=0), consensus)
    assert torch.equal(weights(plain), weights(fitted(FastClassifier, strategy(num_clients=4, seed=0), callback)))
    torch.manual_seed(0)
    expected = consensus.models[0].clone() if kind is Average else weights(FastClassifier(norm=False))
    for model in consensus.models:
        expected.lerp_(model, 0.5)
    torch.testing.assert_close(parameters_to_vector(callback.average), expected)


class KeepsAverage(Average):
    def on_train_end(self, trainer, module):
        module.net[4].bias.data.copy_(self.average[-1])


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*(fork|You have overridden)")
@pytest.mark.parametrize("devices", [2, 4])
def test_the_number_of_ranks_does_not_matter(devices):
    class Jitters(pl.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            batch[0] = batch[0] * torch.rand(())

    def run(devices):
        strategy = GossipStrategy(num_clients=4, seed=0, start_method="fork")
        return weights(fitted(NoisyTransfer, strategy, Jitters(), KeepsAverage(), data=NoisyData(), devices=devices))

    torch.testing.assert_close(run(devices), run(1), rtol=0, atol=1e-6)
