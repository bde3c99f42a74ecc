"""A callback that updates a teacher keeps its numbers per client; other state that affects training gets a warning."""

import copy

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from torch.testing import assert_close
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

SAMPLES = [*torch.randn(16, 3, generator=torch.Generator().manual_seed(0))]


class Student(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.register_buffer("center", torch.zeros(1))
        self.net = torch.nn.Linear(3, 1)
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)

    def training_step(self, x, batch_idx):
        return (self.net(x) - self.teacher(x) - 1).square().mean()

    def follow(self, weight):
        for slow, fast in zip(self.teacher.parameters(), self.net.parameters()):
            slow.data.lerp_(fast.data, weight)

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), 0.1)


class OncePerUpdate(Callback):
    runs_per_client, last = True, -1

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step != self.last:
            self.last = trainer.global_step
            self.write(module)

    def write(self, module):
        module.follow(0.5)


class WarmsUp(Callback):
    updates = 0

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.updates += 1
        module.teacher.bias.data.lerp_(module.net.bias.data, 1 / (1 + self.updates))


class EveryFourth(Callback):
    runs_per_client, calls = True, 0

    def on_train_batch_end(self, trainer, module, *_):
        self.calls = (self.calls + 1) % 4
        if not self.calls:
            module.follow(0.5)


class Shrinks(OncePerUpdate):
    def write(self, module):
        module.net.bias.data.mul_(0.9)


def fit(callback, clients, max_epochs=2, ckpt_path=None, **flags):
    """All clients have the same data; none means plain Lightning."""
    strategy = FedAvgStrategy(num_clients=clients) if clients else "auto"
    data = ClientLoaders([SAMPLES] * clients, batch_size=4) if clients else DataLoader(SAMPLES, 4)
    trainer = silent_trainer(strategy, max_epochs=max_epochs, callbacks=[callback()], **flags)
    trainer.fit(Student(), data, ckpt_path=ckpt_path)
    return trainer


def assert_same_weights(*trainers):
    assert_close(*(trainer.lightning_module.state_dict() for trainer in trainers))


@pytest.mark.filterwarnings("error:.*all clients of a process")
@pytest.mark.parametrize(("callback", "window"), [(OncePerUpdate, 1), (OncePerUpdate, 2), (WarmsUp, 1)])
def test_equal_clients_equal_plain_lightning(callback, window):
    assert_same_weights(*(fit(callback, clients, accumulate_grad_batches=window) for clients in (3, 0)))


def test_its_numbers_are_resumed(tmp_path):
    fit(WarmsUp, 3, max_epochs=1).save_checkpoint(tmp_path / "first.ckpt")
    assert_same_weights(fit(WarmsUp, 3, ckpt_path=tmp_path / "first.ckpt"), fit(WarmsUp, 0))


@pytest.mark.parametrize("callback", [EveryFourth, Shrinks])
def test_a_shared_number_that_times_writes_gets_a_warning(callback):
    with pytest.warns(UserWarning, match="A callback changes weights and updates"):
        fit(callback, 3)


@pytest.mark.parametrize(("counter", "warns"), [("calls", True), ("global_step", False)])
def test_a_shared_number_that_times_logs_gets_a_warning(counter, warns, recwarn):
    class LogsEveryFourth(Callback):
        calls = 0

        def on_after_backward(self, trainer, module):
            self.calls += 1
            if (self.calls if counter == "calls" else trainer.global_step) % 4 == 0:
                module.log("norm", module.net.bias.grad.norm())

    fit(LogsEveryFourth, 3)
    text = "A callback logs for only some clients of a step and updates LogsEveryFourth.calls"
    assert sum(str(each.message).startswith(text) for each in recwarn) == warns


class AddsNoise(Callback):
    def __init__(self):
        self.source = torch.Generator().manual_seed(0)

    def on_after_backward(self, trainer, module):
        module.net.bias.grad += torch.randn(1, generator=self.source)


class FollowsIterator(Callback):
    def __init__(self):
        self.source = iter(range(1, 100))

    def on_after_backward(self, trainer, module):
        module.net.bias.grad /= next(self.source)


class Counts(Callback):
    calls = 0

    def on_after_backward(self, trainer, module):
        self.calls += 1


class Stops(Callback):
    left = 20

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.left -= 1
        trainer.should_stop |= not self.left


class Anneals(Counts):
    def on_train_epoch_end(self, trainer, module):
        module.beta = 1 / self.calls


@pytest.mark.parametrize(
    ("callback", "text"),
    [
        (AddsNoise, "changes gradients and updates AddsNoise.source"),
        (FollowsIterator, "changes gradients and updates FollowsIterator.source"),
        (Stops, "stops the fit and updates Stops.left"),
        (Anneals, "changes a setting between epochs and updates Anneals.calls"),
        (Counts, None),
    ],
)
def test_other_shared_state_that_steers_training_gets_a_warning(callback, text, recwarn):
    fit(callback, 3)
    found = [str(each.message).partition(",")[0] for each in recwarn if str(each.message).startswith("A callback")]
    assert found == ([f"A callback {text}"] if text else [])


EFFECTS = {
    "buffers": lambda module, batch, value: module.center.fill_(value),
    "buffers, by assignment": lambda module, batch, value: setattr(module, "center", module.center * 0 + value),
    "the module, by a tensor": lambda module, batch, value: setattr(module, "beta", torch.full((2,), value)),
    "the minibatch": lambda module, batch, value: batch.mul_(value),
    "the optimizer's settings": lambda module, batch, value: module.optimizers().param_groups[0].update(eps=value),
    "the module": lambda module, batch, value: setattr(module, "beta", value),
    "": lambda module, batch, value: module.log("value", value),
}


@pytest.mark.parametrize("effect", EFFECTS)
def test_the_warning_names_the_effect_of_shared_state(effect, recwarn):
    class Decays(Callback):
        runs_per_client, value = True, 1.0

        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            self.value *= 0.9
            EFFECTS[effect](module, batch, self.value)

    fit(Decays, 3)
    found = [str(each.message).partition(",")[0] for each in recwarn if "A callback changes" in str(each.message)]
    assert found == [f"A callback changes {effect.partition(',')[0]} and updates Decays.value"] * bool(effect)


@pytest.mark.parametrize("of_optimizer", [False, True])
def test_state_in_a_hook_of_a_parameter_or_an_optimizer_gets_a_warning(of_optimizer):
    class Hooks(Callback):
        def on_train_start(self, trainer, module):
            state = {"scale": 1.0}

            def decay(*_):
                state["scale"] *= 0.9

            (trainer.optimizers[0].register_step_post_hook if of_optimizer else module.net.bias.register_hook)(decay)

    with pytest.warns(UserWarning, match="Training steps change the closure variable decay.state"):
        fit(Hooks, 3)


def test_an_epoch_hook_can_still_index_by_the_count_of_unequal_clients():
    class Indexes(WarmsUp):
        def on_train_epoch_end(self, trainer, module):
            seen.append(range(100)[self.updates])

    seen, data = [], ClientLoaders([SAMPLES, SAMPLES, SAMPLES[:8]], batch_size=4)
    silent_trainer(FedAvgStrategy(), max_epochs=2, callbacks=[Indexes()]).fit(Student(), data)
    assert seen == [3, 7]
