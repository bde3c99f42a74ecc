"""Steps that train differently from what their author expects get one warning, and correct ones get none."""

import math
import warnings
from collections import deque
from random import uniform

import pytest
import pytorch_optimizer
import torch
from federations import silent_trainer
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy

CLIENTS, STEPS = 4, 8  # Trainer steps in two epochs


def count_warnings(words, module, callbacks=(), **options):
    x = torch.randn(CLIENTS * STEPS, FEATURES, generator=torch.Generator().manual_seed(0))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=CLIENTS, **options), max_epochs=2, callbacks=[*callbacks])
        trainer.fit(module, DataLoader(TensorDataset(x, x[:, :1]), 2))
    assert "training_step" not in vars(module)
    return sum(words in str(each.message) for each in caught)


class Running(Net):
    def __init__(self, use):
        super().__init__()
        self.mean, self.use = MeanMetric(), use

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.mean.update(loss.detach())
        return self.use(self, loss)


def logged(self, loss):
    self.log_dict({"tensor": self.mean.compute(), "number": self.mean.compute().item()})
    return loss * (0.5 + self.global_step / 10)


def of_this_minibatch(self, loss):
    value = self.mean.compute()
    self.mean.reset()
    return loss / value


@pytest.mark.parametrize(
    ("use", "expected"),
    [
        (lambda self, loss: loss / (1 + self.mean.compute()), 1),
        (lambda self, loss: loss / (1 + self.mean.compute().item()), 1),
        (lambda self, loss: loss if self.mean.compute() > 0.1 else 2 * loss, 1),
        (lambda self, loss: loss / self.mean(loss.detach()), 0),
        (lambda self, loss: loss / self.mean.compute() if self.global_step > 5 else logged(self, loss), 1),
        (logged, 0),
        (of_this_minibatch, 0),
    ],
)
def test_a_loss_that_reads_a_metric(use, expected):
    assert count_warnings("mean.compute()", Running(use)) == expected


@pytest.mark.parametrize("hook", ["on_train_batch_start", "on_train_batch_end"])
@pytest.mark.parametrize(("keep", "expected"), [(torch.exp, 1), (torch.Tensor.item, 1), (lambda x: 1 + bool(x < 0), 0)])
def test_a_loss_that_reads_a_metric_through_a_hook(hook, keep, expected):
    def read(self, *_):
        self.scale = keep(self.mean.compute()) if self.mean.update_count else 1.0

    module = type("Hooked", (Running,), {hook: read, "scale": 1.0})(lambda self, loss: loss / self.scale)
    assert count_warnings("mean.compute()", module) == expected


class WithSAM(Net):
    def configure_optimizers(self):
        return pytorch_optimizer.SAM(self.parameters(), torch.optim.SGD, lr=0.01)


class GradientFirst(WithSAM):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer_closure()
        optimizer.step(closure=optimizer_closure)


@pytest.mark.parametrize(("module", "expected"), [(WithSAM, 1), (GradientFirst, 0)])
def test_an_optimizer_that_perturbs_before_the_closure(module, expected):
    assert count_warnings("SharpnessAware", module()) == expected


class Formula(Net):
    def __init__(self, factor, length):
        super().__init__()
        self.factor, self.length = factor, length

    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer.param_groups[0]["lr"] = 0.01 * self.factor(self.global_step / self.length)
        optimizer.step(closure=optimizer_closure)


FORMULAS = {
    "linear": lambda done: 1 - 0.9 * done,
    "cosine": lambda done: (1 + math.cos(math.pi * done)) / 2,
    "warm-up": lambda done: min(1.0, 3 * done),
}


@pytest.mark.parametrize("name", FORMULAS)
def test_a_rate_formula_for_the_steps_of_all_clients(name):
    assert count_warnings("warm-up or early decay", Formula(FORMULAS[name], CLIENTS * STEPS)) == 1
    assert count_warnings("warm-up or early decay", Formula(FORMULAS[name], STEPS)) == 0


@pytest.mark.parametrize("factor", [lambda step: 0.95**step, lambda step: (1 + step) ** -0.5])
def test_a_rate_formula_without_a_length(factor):
    assert count_warnings("warm-up or early decay", Formula(factor, 1)) == 0


class Anneals(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        module.factor = 1 / (2 + trainer.global_step)


class AnnealsPerClient(Anneals):
    runs_per_client = True


class Scales(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        batch[0].mul_(module.factor)


class Flips(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        batch[0].neg_()


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [((Scales, Anneals), 1), ((Anneals, Scales), 0), ((Scales, AnnealsPerClient), 0), ((Flips, Anneals), 0)],
)
def test_callbacks_that_share_a_number_and_change_their_order(kinds, expected):
    (module := Net()).factor = 1.0
    assert count_warnings("both use 'factor'", module, [kind() for kind in kinds]) == expected


class ByFractionalEpoch(Formula):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer.param_groups[0]["lr"] = 0.01 * self.factor((epoch + batch_idx / self.length) / 4)
        optimizer.step(closure=optimizer_closure)


@pytest.mark.parametrize("factor", [FORMULAS["linear"], FORMULAS["cosine"], lambda done: done])
@pytest.mark.parametrize("clients", [1, CLIENTS])
def test_a_rate_by_the_fraction_of_an_epoch_of_all_clients(factor, clients):
    assert count_warnings("skips a part", ByFractionalEpoch(factor, clients * STEPS // 2)) == (clients > 1)


def test_a_scheduler_sized_for_a_loader_that_drops_fewer_samples_than_the_clients():
    class Decays(Net):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.01)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(data))
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    data = DataLoader(TensorDataset(x := torch.randn(60, FEATURES), x[:, :1]), 8, drop_last=True)
    with pytest.warns(match="length of CosineAnnealingLR does not match the 6 Trainer steps"):
        silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=3).fit(Decays(), data)


class WarmingUp(Net):
    def __init__(self, length):
        super().__init__()
        self.length = length

    def configure_optimizers(self):
        optimizer, length = torch.optim.SGD(self.parameters(), 0.01), self.length(self.trainer)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / length))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def test_a_warm_up_that_takes_most_of_the_fit():
    words = "warm-up or early decay"
    assert count_warnings(words, WarmingUp(lambda _: CLIENTS * STEPS // 4)) == 1
    assert count_warnings(words, WarmingUp(lambda _: CLIENTS * STEPS // 4), schedule_by="client_steps") == 0
    assert count_warnings(words, WarmingUp(lambda _: STEPS // 4)) == 0
    assert count_warnings(words, WarmingUp(lambda _: 6), local_epochs=2) == 0
    assert count_warnings(words, WarmingUp(lambda trainer: trainer.estimated_stepping_batches)) == 0


class Ramp(Net):
    def __init__(self, length):
        super().__init__()
        self.length = length

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) * min(1, self.global_step / self.length(self.trainer))


@pytest.mark.parametrize("clients_per_step", [1, CLIENTS])
def test_a_step_that_reads_global_step_without_the_length_of_the_fit(clients_per_step):
    words, options = "training_step reads global_step", {"clients_per_step": clients_per_step}
    assert count_warnings(words, Ramp(lambda _: 30), **options) == 1
    assert count_warnings(words, Ramp(lambda trainer: trainer.estimated_stepping_batches), **options) == 0


@pytest.mark.parametrize(("hook", "expected"), [("on_train_batch_start", 1), ("on_train_epoch_end", 0)])
def test_a_callback_that_reads_global_step(hook, expected):
    callback = LambdaCallback(**{hook: lambda trainer, *_: trainer.global_step})
    assert count_warnings("reads global_step", Net(), [callback]) == expected


class Viewing(Net):
    def __init__(self, hook, keep):
        super().__init__()
        self.hook, self.keep = hook, keep
        self.look("__init__")

    def look(self, hook):
        if hook == self.hook and not hasattr(self, "kept"):
            self.kept = [self.keep(next(self.parameters()))]

    def on_train_start(self):
        self.look("on_train_start")

    def on_train_epoch_start(self):
        self.look(f"start of epoch {self.current_epoch}")

    def on_train_epoch_end(self):
        self.look("end of epoch")

    def training_step(self, batch, batch_idx):
        self.look("training_step")
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("hook", ["__init__", "on_train_start", "start of epoch 1", "end of epoch", "training_step"])
def test_an_attribute_that_is_a_view_of_a_weight(hook):
    assert count_warnings("'kept' keeps a view", Viewing(hook, torch.detach)) == 1
    assert count_warnings("keeps a view", Viewing(hook, lambda weight: weight.detach().clone())) == 0


class Cache:
    def __init__(self, tensors):
        self.tensors = tensors


@pytest.mark.parametrize("hook", ["__init__", "on_train_start", "start of epoch 1", "training_step"])
def test_a_helper_that_keeps_views_of_weights(hook):
    assert count_warnings("keeps a view", Viewing(hook, lambda weight: Cache(40 * [weight.detach()]))) == 1
    for keep in (lambda weight: Cache([weight]), lambda weight: Cache([weight.detach().clone()])):
        assert count_warnings("keeps a view", Viewing(hook, keep)) == 0


@pytest.mark.parametrize("keep, expected", [(torch.detach, 1), (lambda weight: weight.detach().clone(), 0)])
def test_a_callback_that_keeps_views_of_weights_from_its_setup(keep, expected):
    class Averages(Callback):
        def setup(self, trainer, pl_module, stage):
            self.cache = Cache([*map(keep, pl_module.parameters())])

    assert count_warnings("'Averages.cache.tensors' keeps a view", Net(), [Averages()]) == expected


class ReturnsInputs(Net):
    def training_step(self, batch, batch_idx):
        return {"loss": super().training_step(batch, batch_idx), "inputs": batch[0]}


@pytest.mark.parametrize(
    ("read", "choice", "warnings", "calls"),
    [
        (lambda outputs: outputs["inputs"], None, 1, STEPS),
        (lambda outputs: outputs.get("inputs"), None, 1, STEPS),
        (lambda outputs: [*outputs.values()], None, 1, STEPS),
        (lambda outputs: outputs["loss"], None, 0, STEPS),
        (lambda outputs: outputs["inputs"], False, 0, STEPS),
        (lambda outputs: outputs["inputs"], True, 0, STEPS * CLIENTS),
    ],
)
def test_a_callback_is_told_that_it_collects_the_outputs_of_one_client(read, choice, warnings, calls):
    class Collects(Callback):
        runs_per_client = choice

        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            collected.append(read(outputs))

    collected = []
    assert count_warnings("outputs are one client's", ReturnsInputs(), [Collects()]) == warnings
    assert len(collected) == calls and all(each is not None for each in collected)


@pytest.mark.parametrize(("name", "cohort_size", "warns"), [("loss", 2, True), ("loss", 4, False), ("mark", 2, False)])
def test_a_step_that_reads_the_value_of_other_clients(name, cohort_size, warns):
    def use(self, loss):
        previous = self.trainer.callback_metrics.get(name, 0)
        self.log("loss", loss)
        self.trainer.callback_metrics["mark"] = torch.tensor(float(self.global_step))
        return loss / (1 + previous)

    assert bool(count_warnings("before logging it", module := Running(use), cohort_size=cohort_size)) == warns
    assert module.trainer.callback_metrics["mark"] == STEPS - 1


class Clipping(Callback):
    def __init__(self, limit, history):
        self.limit, self.norms = limit, history

    def on_before_optimizer_step(self, trainer, module, optimizer):
        norm = float(torch.nn.utils.clip_grad_norm_(module.parameters(), self.limit(self.norms)))
        if self.norms is not None:
            self.norms += norm if isinstance(self.norms, float) else [norm]


@pytest.mark.parametrize(
    ("limit", "history", "expected"),
    [
        (lambda norms: min(norms) if len(norms) > 12 else math.inf, list, 1),
        (lambda norms: min(norms, default=1), lambda: deque(maxlen=100), 1),
        (lambda total: 1e-3 * total, float, 1),
        (lambda norms: math.inf, list, 0),
        (lambda norms: 1e-3, lambda: None, 0),
    ],
)
def test_a_callback_that_clips_by_the_norms_of_all_clients(limit, history, expected):
    assert count_warnings("updates Clipping.norms", Net(), [Clipping(limit, history())]) == expected


@pytest.mark.parametrize(
    "owner", [lambda self: self.trainer, lambda self: next(self.parameters()), lambda self: self.prior]
)
@pytest.mark.parametrize("increment", [0, 1])
def test_a_count_on_an_object_of_a_library(owner, increment):
    def use(self, loss):
        owner(self).seen = getattr(owner(self), "seen", 1) + increment
        return loss / owner(self).seen

    (module := Running(use)).prior = torch.distributions.Normal(0, 1)
    assert count_warnings(".seen, which the clients of a process share", module) == increment


class SchedulesAfterStep(Net):
    def __init__(self, schedule, by_loss):
        super().__init__()
        self.schedule, self.by_loss, self.automatic_optimization = schedule, by_loss, False

    def on_train_start(self):
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(self.trainer.optimizers[0])

    def training_step(self, batch, batch_idx):
        self.manual_backward(loss := super().training_step(batch, batch_idx))
        self.optimizers().step()
        self.schedule(self, loss.item() if self.by_loss else batch_idx)


@pytest.mark.parametrize("by_loss", [False, True])
@pytest.mark.parametrize(
    ("schedule", "words"),
    [
        (lambda self, value: self.plateau.step(value), "with different metrics"),
        (lambda self, value: self.optimizers().param_groups[0].update(lr=1e-3 / (1 + value)), "training_step sets"),
    ],
)
def test_a_schedule_that_follows_each_clients_step(schedule, words, by_loss):
    assert bool(count_warnings(words, SchedulesAfterStep(schedule, by_loss))) == by_loss


@pytest.mark.parametrize(("length", "expected"), [(CLIENTS * STEPS // 2, 1), (STEPS // 2, 0), (17, 0)])
def test_a_stored_length_of_the_whole_loader(length, expected):
    (module := Net()).steps_per_epoch = length
    assert count_warnings("equals the minibatches of all clients", module) == expected


def test_a_stored_length_of_a_loader_without_a_batch_size():
    (module := Net()).steps_per_epoch = 30
    with pytest.warns(UserWarning, match="steps_per_epoch=30 equals the minibatches"):
        silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=2).fit(module, Minibatches())


class Minibatches:
    def __len__(self):
        return 30

    def __iter__(self):
        return iter([[torch.ones(2, FEATURES), torch.zeros(2, dtype=torch.int64)]] * 30)


@pytest.mark.parametrize(("window", "expected"), [(3, 0), (5, 1)])
def test_an_accumulation_window_that_is_longer_than_a_round(window, expected):
    class Accumulating(Net):
        automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(super().training_step(batch, batch_idx))
            if (batch_idx + 1) % window == 0:
                self.optimizers().step()

    assert count_warnings("have not changed their weights", Accumulating()) == expected


def test_the_global_generator_is_seeded_for_each_client_and_needs_no_warning():
    assert not count_warnings("clients of a process share", Running(lambda self, loss: loss * uniform(0.5, 1)))


@pytest.mark.parametrize("reads", [False, True])
def test_gradients_that_a_hook_expects_before_they_are_zeroed(reads):
    class Logs(Net):
        def on_before_zero_grad(self, optimizer):
            self.log("found", float(sum(reads and each.grad is not None for each in self.parameters())))

    assert count_warnings("on_before_zero_grad reads parameters' gradients", Logs()) == reads
