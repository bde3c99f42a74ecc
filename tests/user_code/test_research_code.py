"""Ways to copy layers, save, validate and hold optimizers that plain Lightning accepts."""

import copy

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn
from torch.nn.utils import prune
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset
from torchmetrics import MeanMetric, R2Score

from lightning_fed import DFedSAMStrategy, FedAMDStrategy, FedAvgStrategy, SampleLevelPrivacy, ScaffoldStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import ClientLoaders
from lightning_fed.step_watchers.sample_order import keys_of

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
PRIVACY = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1)).double()

    def training_step(self, x, batch_idx):
        return (self.net(x) - 1).square().mean()

    def validation_step(self, x, batch_idx):
        self.log("score", (self.net(x) - 1).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def fit(module, data=None, *, strategy=None, ckpt_path=None, **options):
    trainer = silent_trainer(strategy or FedAvgStrategy(num_clients=2), **{"max_epochs": 2} | options)
    trainer.fit(module, DataLoader(X, 4) if data is None else data, DataLoader(X[:8], 4), ckpt_path=ckpt_path)
    return trainer


def heard(words, recwarn):
    return any(words in str(each.message) for each in recwarn)


class Reptile(Regression):
    def __init__(self):
        super().__init__()
        self.net.insert(1, nn.BatchNorm1d(4, dtype=torch.float64))
        self.automatic_optimization = False

    def training_step(self, tasks, batch_idx):
        for x in tasks:
            net = copy.deepcopy(self.net)
            (net(x) - x[:, :1]).square().mean().backward()
            for own, adapted in zip(self.parameters(), net.parameters()):
                own.grad = adapted.grad
            self.optimizers().step()


def test_a_copy_of_batch_norm_is_its_own_layer_on_a_minibatch_of_one_task():
    tasks = DataLoader(X.view(5, 8, 3), 2)
    fit(plain := Reptile(), tasks, strategy="auto")
    fit(federated := Reptile(), ClientLoaders([tasks, tasks]))
    assert_close(federated.state_dict(), plain.state_dict(), rtol=0, atol=1e-12)


def test_an_optimizer_without_state_may_serve_as_a_template():
    module = Regression()
    module.inner = torch.optim.SGD(module.parameters(), 0.01)
    fit(module)
    fit(expected := Regression())
    assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kind", "options"), [(ScaffoldStrategy, {}), (DFedSAMStrategy, {}), (FedAvgStrategy, {"sample_privacy": PRIVACY})]
)
def test_it_is_refused_if_its_steps_would_miss_noise_or_corrections(kind, options):
    module = Regression()
    module.inner = torch.optim.SGD(module.parameters(), 0.01)
    with pytest.raises(ValueError, match="configure_optimizers has not returned"):
        fit(module, strategy=kind(num_clients=2, **options))


@pytest.mark.parametrize("hook", ["batch_start", "batch_end", "epoch_start", "epoch_end", "on_after_backward"])
@pytest.mark.parametrize("rate", [0, 0.1])
def test_a_hook_that_writes_weights_past_the_noise_gets_a_warning(hook, rate, recwarn):
    def update(self, *args):
        self.net[0].weight.data -= rate * (args[-2] if args else X).sum(dim=0)

    hook = hook if hook.startswith("on_") else f"on_train_{hook}"
    module = type("Updating", (Regression,), {hook: update})()
    fit(module, strategy=FedAvgStrategy(num_clients=2, sample_privacy=PRIVACY), max_epochs=1)
    assert heard(f"{hook} changes trained weights", recwarn) == bool(rate)


@pytest.mark.parametrize("hook", ["on_fit_start", "on_sanity_check_start", "on_validation_end", "on_train_start"])
@pytest.mark.parametrize("own_loaders", [False, True])
def test_a_checkpoint_from_before_the_first_step_resumes_exactly(hook, own_loaders, tmp_path):
    path = tmp_path / "first.ckpt"
    saves = LambdaCallback(**{hook: lambda trainer, _: path.exists() or trainer.save_checkpoint(path)})
    data = ClientLoaders([DataLoader(part, 4, shuffle=True) for part in X.split(24)]) if own_loaders else None
    fit(expected := Regression(), data)
    fit(saving := Regression(), data, callbacks=[saves], num_sanity_val_steps=1)
    fit(resumed := Regression(), data, ckpt_path=path)
    for module in (saving, resumed):
        assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_a_checkpoint_from_within_a_clients_step_says_that_it_resumes_inexactly(tmp_path):
    class Saves(Regression):
        def on_before_zero_grad(self, optimizer):
            if self.global_step == 2:
                self.trainer.save_checkpoint(tmp_path / "step.ckpt")

    with pytest.warns(match="A checkpoint is saved within a client's step"):
        fit(Saves())
    with pytest.warns(match="step.ckpt' was saved within a client's step"):
        fit(Regression(), ckpt_path=tmp_path / "step.ckpt")


def test_a_second_stage_follows_a_resumed_one_that_had_finished(tmp_path):
    class Plateau(Regression):
        def configure_optimizers(self):
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer := super().configure_optimizers())
            return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "score"}

    weights = []
    for path in (None, tmp_path / "epoch=1.ckpt"):
        saves = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        trainer = fit(module := Plateau(), ckpt_path=path, callbacks=[saves], enable_checkpointing=True)
        trainer.fit_loop.max_epochs += 2
        trainer.fit(module, DataLoader(X, 4), DataLoader(X[:8], 4))
        weights.append(module.state_dict())
    assert_close(*weights, rtol=0, atol=0)


@pytest.mark.parametrize("interval", [10, 11])
def test_an_interval_beyond_the_fit_says_that_it_never_validates(interval, recwarn):
    trainer = fit(Regression(), val_check_interval=interval, check_val_every_n_epoch=None)
    assert heard("so it never validates", recwarn) == (interval > 10) == ("score" not in trainer.callback_metrics)


@pytest.mark.parametrize("reaches_loss", [False, True])
def test_a_metric_that_steers_training_every_few_steps_gets_a_warning(reaches_loss, recwarn):
    class Adapts(Regression):
        def training_step(self, x, batch_idx):
            self.mean.update(x.mean())
            if self.global_step % 4 == 3:
                self.strength += self.mean.compute()
                self.mean.reset()
            return super().training_step(x, batch_idx) * (1 + self.strength.tanh() if reaches_loss else 1)

    module = Adapts()
    module.mean, module.strength = MeanMetric(), nn.Buffer(torch.zeros(()))
    fit(module, max_epochs=4)
    assert heard("trains with mean.compute()", recwarn) == reaches_loss


def test_an_iterator_that_the_first_step_creates_gets_a_warning(recwarn):
    class Conditions(Regression):
        def training_step(self, x, batch_idx):
            if not hasattr(self, "points"):
                self.points = iter(DataLoader(X, 2))
            return super().training_step(next(self.points), batch_idx)

    fit(Conditions(), max_epochs=1)
    assert heard("which the clients of a process share", recwarn)


@pytest.mark.parametrize("wrap", [nn.utils.weight_norm, nn.utils.spectral_norm, lambda x: prune.identity(x, "weight")])
def test_a_weight_that_each_call_derives_is_no_state(wrap, recwarn):
    wrap((module := Regression()).net[0])
    fit(module)
    assert not heard("An evaluation step changes", recwarn)


class Scores(Regression):
    def training_step(self, x, batch_idx):
        R2Score()(self.net(x)[:, 0], x[:, 0])
        return super().training_step(x, batch_idx)


class Squeezes(Regression):
    def training_step(self, x, batch_idx):
        return nn.functional.binary_cross_entropy_with_logits(self.net(x).squeeze(), x[:, 0].sigmoid())


class FailsInBackward(Regression):
    """The penalty's gradient is computed before the error."""

    def training_step(self, x, batch_idx):
        logits = self.net(x) * x
        loss = nn.functional.cross_entropy(logits.squeeze(), x.argmax(dim=1))
        return loss + sum(each.square().sum() for each in self.parameters())


@pytest.mark.parametrize("kind", [Scores, Squeezes, FailsInBackward])
@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_a_step_that_fails_on_the_one_sample_that_the_split_leaves_over_is_skipped(kind, strategy, clients_per_step):
    options = {"num_clients": 2, "clients_per_step": clients_per_step}
    with pytest.warns(UserWarning, match="which has one sample"):
        fit(module := kind(), DataLoader(X[:10], 4), strategy=strategy(**options))
    fit(expected := kind(), DataLoader(X[:10], 4, drop_last=True), strategy=strategy(**options))
    assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)


def test_errors_on_other_minibatches_are_raised():
    class FailsLater(Regression):
        def training_step(self, x, batch_idx):
            return super().training_step(x[:, : 3 - self.current_epoch], batch_idx)

    with pytest.raises(RuntimeError, match="cannot be multiplied"):
        fit(FailsLater(), DataLoader(X[:10], 4))


def test_a_metric_that_rejects_the_first_minibatch_names_the_fix():
    with pytest.raises(ValueError, match="Set drop_last=True"):
        fit(Scores(), DataLoader(X[:2], 4))


@pytest.mark.parametrize("samples", [10, 12])
def test_an_error_for_non_finite_weights_mentions_a_minibatch_of_one(samples):
    class NeedsThree(Regression):
        def training_step(self, x, batch_idx):
            return super().training_step(x / (len(x) > 2), batch_idx)

    with pytest.raises(RuntimeError, match="are not finite") as error:
        fit(NeedsThree(), DataLoader(X[:samples], 4))
    assert ("set drop_last=True" in str(error.value)) == (samples == 10)


@pytest.mark.parametrize("rounds", [1, 3])
def test_rounds_of_anchors_alone_leave_the_model_untrained_and_say_so(rounds, recwarn):
    fit(Regression(), strategy=FedAMDStrategy(num_clients=4), max_epochs=rounds)
    assert heard("the model is untrained", recwarn) == (rounds == 1)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy, ScaffoldStrategy])
def test_parameters_may_be_the_logarithm_of_zero(strategy):
    class Transition(Regression):
        def __init__(self, excluded):
            super().__init__()
            self.logits = nn.Parameter(torch.tensor([excluded, 0, 1], dtype=torch.float64))

        def training_step(self, x, batch_idx):
            return super().training_step(x * self.logits.softmax(0), batch_idx)

    with pytest.warns(UserWarning, match="parameters are infinite"):
        fit(module := Transition(-torch.inf), strategy=strategy(num_clients=3))
    fit(expected := Transition(-1e4), strategy=strategy(num_clients=3))
    assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_logged_values_keep_double_precision():
    class Precise(Regression):
        def training_step(self, x, batch_idx):
            self.log("level", torch.tensor(1 + 2**-30), on_step=True, on_epoch=True)
            return super().training_step(x, batch_idx)

    metrics = fit(Precise(), precision="64-true").callback_metrics
    assert metrics["level_step"].item() == metrics["level_epoch"].item() == 1 + 2**-30


@pytest.mark.parametrize("length", [lambda t: t.num_training_batches, lambda t: len(t.train_dataloader)])
@pytest.mark.parametrize("samples", [8, 16])
def test_a_smaller_client_that_reads_the_length_of_the_epoch_gets_a_warning(length, samples, recwarn):
    class WarmsUp(Regression):
        def training_step(self, x, batch_idx):
            return super().training_step(x, batch_idx) * batch_idx / length(self.trainer)

    fit(WarmsUp(), ClientLoaders([DataLoader(X[:samples], 4), DataLoader(X[-16:], 4)]))
    assert heard("that of the largest client", recwarn) == (samples == 8)


def test_a_stream_is_not_said_to_have_a_length(recwarn):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(X)

    assert fit(Regression(), DataLoader(Stream(), 4)).global_step == 10
    assert not heard("__len__", recwarn)


@pytest.mark.parametrize("hook", ["setup", "on_train_start"])
def test_a_buffer_that_comes_too_late_to_be_averaged_gets_a_warning(hook, recwarn):
    class Centers(Regression):
        def training_step(self, x, batch_idx):
            self.center.copy_(x.mean())
            return super().training_step(x, batch_idx)

    setattr(Centers, hook, lambda self, **_: self.register_buffer("center", torch.zeros(())))
    fit(Centers())
    assert heard("'center' was registered", recwarn) == (hook != "setup")


def test_missing_labels_are_not_taken_for_a_new_order():
    labels = torch.tensor([torch.nan, 1.0, torch.nan])
    first, other_floats = keys_of(labels), labels.tolist()
    assert first.tolist() == keys_of(labels).tolist() == keys_of(other_floats).tolist() and first[0] == first[2]


@pytest.mark.parametrize("total_steps", [4, 8])
def test_a_cycle_between_the_steps_of_the_fit_and_those_of_all_clients_gets_a_warning(total_steps, recwarn):
    class Cycles(Regression):
        def configure_optimizers(self):
            scheduler = torch.optim.lr_scheduler.OneCycleLR(
                optimizer := super().configure_optimizers(), 0.1, total_steps
            )
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    assert fit(Cycles(), strategy=FedAvgStrategy(num_clients=5)).global_step == 4
    assert heard("The length of OneCycleLR", recwarn) == (total_steps == 8)


class Optimized(Regression):
    def __init__(self, make, sign=1):
        super().__init__()
        self.make, self.sign = make, sign

    def training_step(self, x, batch_idx):
        return self.sign * super().training_step(x, batch_idx)

    def configure_optimizers(self):
        return self.make([*self.parameters()])


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_a_parameter_that_is_listed_twice_is_stepped_twice(kind):
    ours, plain = (Optimized(lambda weights: kind(weights + weights[:1], 0.05, weight_decay=0.1)) for _ in range(2))
    fit(ours, ClientLoaders([DataLoader(X, 4)] * 2), strategy=FedAvgStrategy(optimizer_state="keep"))
    fit(plain, strategy="auto")
    assert_close(ours.state_dict(), plain.state_dict(), rtol=0, atol=1e-12)


def test_sam_perturbs_a_parameter_that_is_listed_twice_once():
    twice = Optimized(lambda weights: torch.optim.SGD(weights * 2, 0.025))
    for module in (twice, once := Regression()):
        fit(module, strategy="auto", callbacks=[SharpnessAware()])
    assert_close(twice.state_dict(), once.state_dict(), rtol=0, atol=1e-12)


def test_drift_correction_warns_of_a_parameter_that_is_listed_twice():
    with pytest.warns(match="lists a parameter twice"):
        fit(Optimized(lambda weights: torch.optim.SGD(weights * 2, 0.025)), strategy=ScaffoldStrategy(num_clients=2))


@pytest.mark.parametrize("group", [{"maximize": True}, {"lr": -0.05}])
@pytest.mark.parametrize("clients_per_step", [1, 2])
@pytest.mark.parametrize(("kind", "options"), [(FedAvgStrategy, {"mu": 1.0}), (ScaffoldStrategy, {})])
def test_corrections_are_the_same_for_ascent_on_the_negated_loss(kind, options, clients_per_step, group):
    ascent = Optimized(lambda weights: torch.optim.SGD([{"params": weights, **group}], 0.05), sign=-1)
    for module in (ascent, descent := Regression()):
        fit(module, strategy=kind(num_clients=2, clients_per_step=clients_per_step, **options), max_epochs=3)
    assert_close(ascent.state_dict(), descent.state_dict(), rtol=0, atol=1e-12)


class ReadsColumns(Regression):
    def training_step(self, batch, batch_idx):
        columns = next(batch["columns"]), *batch["columns"]
        return super().training_step(torch.stack([*map(torch.stack, columns)], dim=1), batch_idx)


@pytest.mark.parametrize("is_federated", [False, True])
def test_sam_repeats_a_minibatch_with_an_iterator(is_federated):
    loader = DataLoader(X, 4, collate_fn=lambda rows: {"columns": zip(*rows)})
    for module, data in ((columns := ReadsColumns(), loader), (rows := Regression(), None)):
        strategy = FedAvgStrategy(num_clients=2) if is_federated else "auto"
        fit(module, data, strategy=strategy, callbacks=[SharpnessAware()])
    assert_close(columns.state_dict(), rows.state_dict(), rtol=0, atol=1e-12)


def test_the_directory_of_a_checkpoint_is_explained(tmp_path):
    fit(Regression()).save_checkpoint(tmp_path / "last.ckpt")
    with pytest.raises(IsADirectoryError, match="ckpt file beside it"):
        fit(Regression(), ckpt_path=next(tmp_path.glob("*.federation-*")))


@pytest.mark.parametrize("num_clients", [1, 2])
def test_a_batch_hook_gets_the_outputs_of_the_only_client_that_evaluates_a_batch(num_clients):
    class Returns(Regression):
        def validation_step(self, x, batch_idx):
            returned.append(self.net(x))
            return returned[-1]

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            received.append(outputs)

    returned, received, loaders = [], [], [DataLoader(each, 4) for each in X.chunk(num_clients)]
    trainer = silent_trainer(FedAvgStrategy(num_clients=num_clients, evaluate="clients"), max_epochs=1)
    trainer.fit(Returns(), ClientLoaders(loaders), ClientLoaders(loaders) if num_clients > 1 else loaders[0])
    assert len(received) >= 10
    assert_close(received, returned, rtol=0, atol=0)


def test_a_batch_hook_that_reads_missing_outputs_is_told_why():
    reads = LambdaCallback(on_validation_batch_end=lambda trainer, module, outputs, *_: outputs["logits"])
    with pytest.raises(TypeError, match="gets outputs only where the consensus model"):
        fit(Regression(), strategy=FedAvgStrategy(num_clients=2, evaluate="clients"), callbacks=[reads])
