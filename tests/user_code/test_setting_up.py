"""A module may set itself up while it trains: hooks, shapes of buffers, unfrozen layers, counters in its optimizer."""

import warnings
from functools import cached_property

import numpy as np
import pandas as pd
import pytest
import torch
from federations import CLASSES, FEATURES, clients, samples, silent_trainer
from gpu.training import BY_FAMILY, Net, SaveAfter, strategy
from lightning.pytorch.callbacks import BaseFinetuning, LambdaCallback, ModelCheckpoint
from ranks import run_ranks
from torch import nn
from torch.ao import quantization
from torch.utils.data import DataLoader, random_split

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.callbacks import SharpnessAware

pytestmark = pytest.mark.filterwarnings("ignore:.*within a round uses the previous round's model")


def fit(make, chosen, data=None, resume=None, **settings):
    torch.manual_seed(0)
    module = make().double()
    trainer = silent_trainer(chosen, **{"precision": "64-true", "max_epochs": 3, **settings})
    trainer.fit(module, DataLoader(samples(32), 4) if data is None else data, ckpt_path=resume)
    return module


def assert_same(one, other, tolerance=1e-12):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=tolerance)


# ---------------------------------------------------------------------------------------------------------------- hooks


class Hooked(Net):
    """Has two hooks with the same code on a layer, and one on a parameter."""

    def __init__(self, guard=None):
        super().__init__(norm=False)
        self.guard, self.is_installed = guard, False
        if guard is None:
            self.install()

    def install(self):
        self.handles = [self.net[0].register_forward_hook(lambda _, __, y, by=by: by * y) for by in (0.5, 1.5)]
        self.net[4].weight.register_hook(lambda gradient: 0.5 * gradient)

    def training_step(self, batch, batch_idx):
        if (self.guard == "flag" and not self.is_installed) or (self.guard == "step" and self.global_step == 0):
            self.is_installed = True
            self.install()
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("guard", ["flag", "step"])
@pytest.mark.parametrize(
    "make", [lambda: FedAvgStrategy(num_clients=4, cohort_size=2), lambda: DFedSAMStrategy(num_clients=4)]
)
def test_hooks_that_the_first_step_installs_exist_once(guard, make):
    module = fit(lambda: Hooked(guard), make())
    assert_same(module, fit(Hooked, make()))
    assert len(module.net[0]._forward_hooks) == 2
    for handle in module.handles:
        handle.remove()
    assert not module.net[0]._forward_hooks


class SetsUp(Net):
    """Installs a hook and takes the mean of its first minibatch, once; ``guard`` is how it tells."""

    def __init__(self, guard, in_buffer=False):
        super().__init__(norm=False)
        self.guard, self.is_set_up, self.handle, self.handles = guard, False, None, []
        if in_buffer:
            self.register_buffer("center", torch.zeros(FEATURES))

    def training_step(self, batch, batch_idx):
        if not getattr(self, self.guard):
            handle = self.net[0].register_forward_hook(lambda _, __, y: 0.5 * y)
            self.center = batch[0].mean(dim=0)
            if self.guard == "handles":
                self.handles.append(handle)
            else:
                setattr(self, self.guard, handle if self.guard == "handle" else True)
        return super().training_step([batch[0] - getattr(self, "center", 0), batch[1]], batch_idx)


@pytest.mark.filterwarnings("error:Only (some clients|the first client)")
@pytest.mark.parametrize("in_buffer", [False, True])
@pytest.mark.parametrize("guard", ["handle", "handles"])
@pytest.mark.parametrize("kind", [FedAvgStrategy, DFedSAMStrategy])
def test_a_handle_guards_the_set_up_like_a_flag(kind, guard, in_buffer):
    module = fit(lambda: SetsUp(guard, in_buffer), kind(num_clients=4))
    assert_same(module, fit(lambda: SetsUp("is_set_up", in_buffer), kind(num_clients=4)), 0)
    [handle] = module.handles or [module.handle]
    assert [*module.net[0]._forward_hooks] == [handle.id]


def test_a_handle_that_hides_the_set_up_from_later_clients_gets_a_warning():
    with pytest.warns(UserWarning, match=r"Only some clients have set \['center'\].* all now see 'handle'"):
        fit(lambda: SetsUp("handle"), FedAvgStrategy(num_clients=4, cohort_size=2))


@pytest.mark.filterwarnings("error:Only some clients")
def test_a_client_that_is_sampled_later_can_remove_a_hook():
    class WarmsUp(Net):
        def training_step(self, batch, batch_idx):
            if self.global_step == 0:
                self.handle = self.net[0].register_forward_hook(lambda _, __, y: 0.5 * y)
            if self.current_epoch == 1:
                self.handle.remove()
            return super().training_step(batch, batch_idx)

    assert not fit(WarmsUp, FedAvgStrategy(num_clients=8, cohort_size=2)).net[0]._forward_hooks


@pytest.mark.parametrize("name", ["fedavg", "dfedsam", "fedrep"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_hook_that_removes_itself_gets_a_warning(name, is_removed, recwarn):
    def make():
        def initialize(layer, inputs):
            if is_removed:
                layer.weight.data /= inputs[0].std()
                handle.remove()

        module = Net()
        handle = module.net[0].register_forward_pre_hook(initialize)
        return module

    fit(make, strategy(name))
    assert any("removed a hook of 'net.0'" in str(each.message) for each in recwarn) == is_removed


class GuardsByLoss(Net):
    @cached_property
    def penalty(self):
        self.factor = 2.0
        return lambda loss: loss.square()

    def training_step(self, batch, batch_idx):
        return self.penalty(super().training_step(batch, batch_idx)) * self.factor


def test_set_up_that_only_the_first_client_runs_gets_a_warning():
    with pytest.warns(UserWarning, match=r"Only the first client's first step has set \['factor'\]"):
        fit(type("WithDefault", (GuardsByLoss,), {"factor": 1.0}), FedAvgStrategy(num_clients=4))


@pytest.mark.filterwarnings("error:Only the first client")
def test_counts_per_class_are_not_taken_for_skipped_set_up():
    class Counts(Net):
        def __init__(self):
            super().__init__()
            self.counts = [{"count": 0} for _ in range(4)]

        def training_step(self, batch, batch_idx):
            seen.append(entry := self.counts[len(seen) % 4])
            entry["count"] += 1
            return super().training_step(batch, batch_idx)

    seen = []
    fit(Counts, FedAvgStrategy(num_clients=4))
    assert len({*map(id, seen)}) >= 4


@pytest.mark.filterwarnings("error:Only the first client")
def test_nor_is_a_value_that_every_step_assigns():
    class Assigns(Net):
        def __init__(self):
            super().__init__()
            self.tasks = []

        def validation_step(self, batch, batch_idx):
            self.tasks = ["a"]

        def training_step(self, batch, batch_idx):
            self.tasks = ["a"]
            return super().training_step(batch, batch_idx)

    assert fit_after_a_sanity_check(Assigns, FedAvgStrategy(num_clients=4)).tasks == ["a"]


def test_the_error_of_a_client_that_has_skipped_the_set_up_names_the_fix():
    with pytest.raises(AttributeError, match=r"no attribute 'factor'.*Guard it with a bool"):
        fit(GuardsByLoss, FedAvgStrategy(num_clients=4))


def test_a_restarted_client_does_not_double_the_hooks():
    class Diverges(Hooked):
        def training_step(self, batch, batch_idx):
            is_diverging = self.current_epoch == 0 and len(batch[0]) == 3  # the second client's last minibatch
            return super().training_step(batch, batch_idx) * (torch.nan if is_diverging else 1)

    with pytest.warns(UserWarning, match="restart from the others"):
        module = fit(lambda: Diverges("flag"), FedAvgStrategy(on_nonfinite="drop"), DataLoader(clients(2, 8, 3), 4))
    assert len(module.net[0]._forward_hooks) == 2


def test_a_resumed_fit_installs_the_hooks_again(tmp_path):
    def run(**settings):
        return fit(lambda: Hooked("flag"), GossipStrategy(num_clients=2), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "a.ckpt")])
    assert_same(run(resume=tmp_path / "a.ckpt"), whole, 0)


class ScalesBesideHook(Net):
    """Installs a hook in each epoch, or once, and scales a layer once."""

    def __init__(self, in_each_epoch):
        super().__init__(norm=False)
        self.in_each_epoch, self.handle, self.is_scaled = in_each_epoch, None, False

    def training_step(self, batch, batch_idx):
        if batch_idx == 0 if self.in_each_epoch else self.handle is None:
            self.handle = self.net[0].register_forward_hook(lambda _, __, y: 0.5 * y)
        if not self.is_scaled:
            self.is_scaled = True
            self.net[0].weight.data.mul_(0.5)
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        if self.in_each_epoch:
            self.handle.remove()


@pytest.mark.filterwarnings("error:.*checkpoints cannot hold")
@pytest.mark.parametrize("num_clients", [1, 2])
def test_a_flag_is_saved_once_the_hook_beside_it_is_removed(num_clients, tmp_path):
    def run(**settings):
        return fit(lambda: ScalesBesideHook(True), FedAvgStrategy(num_clients=num_clients), **settings)

    run(max_epochs=1).trainer.save_checkpoint(tmp_path / "a.ckpt")
    assert_same(run(resume=tmp_path / "a.ckpt"), run(), 0)


@pytest.mark.parametrize("num_clients", [1, 2])
def test_a_flag_is_saved_beside_a_hook_that_every_step_adds(num_clients, tmp_path):
    class ClipsGradients(ScalesBesideHook):
        def training_step(self, batch, batch_idx):
            self.handle = "unused"
            self.net[0].weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
            return super().training_step(batch, batch_idx)

    def run(**settings):
        return fit(lambda: ClipsGradients(False), FedAvgStrategy(num_clients=num_clients), **settings)

    run(max_epochs=1).trainer.save_checkpoint(tmp_path / "a.ckpt")
    assert_same(run(resume=tmp_path / "a.ckpt"), run(), 0)


def test_a_checkpoint_warns_of_a_flag_that_it_omits(tmp_path):
    module = fit(lambda: ScalesBesideHook(False), FedAvgStrategy(num_clients=2), max_epochs=1)
    with pytest.warns(UserWarning, match=r"and so resets \['is_scaled'\]"):
        module.trainer.save_checkpoint(tmp_path / "a.ckpt")


@pytest.mark.filterwarnings("ignore:.*and so resets")
def test_a_fit_that_resumes_within_an_epoch_installs_that_epochs_hook(tmp_path):
    class Reinstalls(Hooked):
        def install(self):
            self.handle = self.net[0].register_forward_hook(lambda _, __, y: 0.5 * y)

        def on_train_epoch_end(self):
            self.handle.remove()
            self.is_installed = False

    def run(**settings):
        return fit(lambda: Reinstalls("flag"), GossipStrategy(num_clients=2), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "a.ckpt", 6)])
    assert_same(run(resume=tmp_path / "a.ckpt"), whole, 0)


UNSET = object()


class MarksFirstStep(Net):
    def __init__(self, how):
        super().__init__(norm=False)
        self.how, self.mark = how, UNSET

    def training_step(self, batch, batch_idx):
        factor = 3 if getattr(self, "mark", None) is UNSET else 1
        if factor == 3 and self.how == "deletes":
            del self.mark
        elif factor == 3:
            self.mark = 1.0
        return factor * super().training_step(batch, batch_idx)


@pytest.mark.parametrize("how", ["deletes", "replaces"])
def test_a_resumed_fit_does_not_bring_back_a_sentinel(how, tmp_path):
    def run(**settings):
        return fit(lambda: MarksFirstStep(how), GossipStrategy(num_clients=2), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "a.ckpt")])
    assert_same(run(resume=tmp_path / "a.ckpt"), whole, 0)


class BuildsLoss(Net):
    """Builds it once, which it tells by a flag or by the loss itself. Another flag marks the first step."""

    def __init__(self, build, by_flag, has_placeholder=False):
        super().__init__(norm=False)
        self.build, self.by_flag, self.is_built, self.has_begun = build, by_flag, False, by_flag
        if has_placeholder:
            self.penalty = None

    def training_step(self, batch, batch_idx):
        if (not self.is_built) if self.by_flag else getattr(self, "penalty", None) is None:
            self.is_built, self.penalty = self.by_flag, self.build()
        factor, self.has_begun = 1 if self.has_begun else 3, True
        return factor * self.penalty(super().training_step(batch, batch_idx))


LOSSES = [nn.Softplus, lambda: lambda loss: 2 * loss]


@pytest.mark.parametrize("has_placeholder", [False, True])
@pytest.mark.parametrize("build", LOSSES)
def test_a_resumed_fit_builds_a_loss_again(build, has_placeholder, tmp_path):
    def run(**settings):
        return fit(lambda: BuildsLoss(build, False, has_placeholder), GossipStrategy(num_clients=2), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "a.ckpt")])
    assert_same(run(resume=tmp_path / "a.ckpt"), whole, 0)


@pytest.mark.parametrize("build", LOSSES)
@pytest.mark.parametrize(("num_clients", "has_placeholder"), [(1, False), (2, False), (2, True)])
def test_a_flag_that_may_guard_a_loss_gets_a_warning(num_clients, has_placeholder, build):
    with pytest.warns(UserWarning, match=r"If \['is_built'\] records that, a resumed fit lacks 'penalty'"):
        fit(lambda: BuildsLoss(build, True, has_placeholder), FedAvgStrategy(num_clients=num_clients))


@pytest.mark.filterwarnings("ignore:.*records that")
def test_a_flag_beside_a_function_that_each_epoch_creates_is_saved(tmp_path):
    class ScalesOnce(Net):
        is_scaled = False

        def training_step(self, batch, batch_idx):
            if batch_idx == 0:
                self.penalty = lambda loss, factor=1 + self.current_epoch: factor * loss
            if not self.is_scaled:
                self.is_scaled = True
                self.net[0].weight.data.mul_(0.5)
            return self.penalty(super().training_step(batch, batch_idx))

    def run(**settings):
        return fit(ScalesOnce, FedAvgStrategy(num_clients=2), **settings)

    run(max_epochs=1).trainer.save_checkpoint(tmp_path / "a.ckpt")
    assert_same(run(resume=tmp_path / "a.ckpt"), run(), 0)


class WeighsClasses(Net):
    def __init__(self, how):
        super().__init__(norm=False)
        self.how = how

    def training_step(self, batch, batch_idx):
        scores, labels = self(batch[0]), batch[1]
        weight = 1 / (1 + labels.bincount(minlength=CLASSES)).double()
        if self.how == "function":
            return nn.functional.cross_entropy(scores, labels, weight)
        if self.how == "each step" or not hasattr(self, "criterion"):
            self.criterion = nn.CrossEntropyLoss(weight)
        return self.criterion(scores, labels)


@pytest.mark.filterwarnings("error:A training step has created")
@pytest.mark.parametrize("name", BY_FAMILY)
def test_each_step_may_create_a_loss_with_class_weights(name):
    ours, expected = (fit(lambda how=how: WeighsClasses(how), strategy(name)) for how in ("each step", "function"))
    del ours.criterion
    assert_same(ours, expected, 0)


def test_class_weights_that_clients_share_get_a_warning():
    with pytest.warns(UserWarning, match="has created 'criterion', which holds computed numbers or class weights"):
        fit(lambda: WeighsClasses("once"), FedAvgStrategy(num_clients=2))


def fit_with_one_client_a_round(how, devices):
    chosen = FedAvgStrategy(num_clients=4, cohort_size=1)
    module = fit(lambda: WeighsClasses(how), chosen, devices=devices, max_epochs=5)
    return {name: value.numpy() for name, value in module.net.state_dict().items()}


@pytest.mark.integration
def test_an_idle_rank_may_lack_the_class_weights():
    for weights in run_ranks(2, fit_with_one_client_a_round, "each step", 2):
        torch.testing.assert_close(weights, fit_with_one_client_a_round("function", 1), rtol=0, atol=1e-12)


def test_a_checkpoint_warns_of_a_hooks_object_that_it_omits(tmp_path):
    class Records(Net):
        def training_step(self, batch, batch_idx):
            if not hasattr(self, "peak"):
                self.peak = peak = {"top": 0.0}
                self.net[0].register_forward_hook(lambda _, __, y: peak.update(top=max(peak["top"], y.max().item())))
            return super().training_step(batch, batch_idx)

    with pytest.warns(UserWarning, match=r"A resumed fit installs it again, and so resets \['peak'\]"):
        fit(Records, GossipStrategy(num_clients=2), callbacks=[SaveAfter(tmp_path / "a.ckpt")])


class Halves(Net):
    is_wrapped = False

    def factor(self):
        return 1.0

    def wrap(self):
        if not self.is_wrapped:
            self.is_wrapped, self.factor = True, lambda inner=self.factor: inner() / 2
        return self

    def training_step(self, batch, batch_idx):
        return self.wrap().factor() * super().training_step(batch, batch_idx)


def test_a_method_that_the_first_step_wraps_is_wrapped_once():
    assert_same(*(fit(make, FedAvgStrategy(num_clients=4)) for make in (Halves, lambda: Halves().wrap())))


def fit_with_moving_clients(kind, arguments, devices=2):
    chosen, data = FedAvgStrategy(num_clients=5, cohort_size=2), DataLoader(clients(5), 4)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        module = fit(lambda: kind(*arguments), chosen, data, max_epochs=12, devices=devices)
    texts = {str(each.message) for each in caught if "cannot move" in str(each.message)}
    return {name: value.numpy() for name, value in module.state_dict().items()}, texts


@pytest.mark.integration
@pytest.mark.parametrize(("kind", "how"), [(Hooked, "flag"), (MarksFirstStep, "deletes"), (MarksFirstStep, "replaces")])
def test_a_client_that_moves_between_ranks_is_set_up_once(kind, how):
    alone, _ = fit_with_moving_clients(kind, [how], devices=1)
    for weights, texts in run_ranks(2, fit_with_moving_clients, kind, [how]):
        torch.testing.assert_close(weights, alone, rtol=0, atol=1e-12)
        assert not texts


@pytest.mark.integration
def test_a_wrapped_method_that_cannot_move_with_its_client_gets_a_warning():
    (_, [text]), _ = run_ranks(2, fit_with_moving_clients, Halves, [False])  # BatchNorm keeps clients in place
    assert "['factor'] cannot move" in text


def test_the_second_pass_of_sam_alone_installs_no_further_hook():
    module = fit(lambda: Hooked("flag"), "auto", callbacks=[SharpnessAware()], max_epochs=1)
    assert len(module.net[0]._forward_hooks) == 2


# -------------------------------------------------------------------------------------------------------------- buffers


class Centered(Net):
    def __init__(self, size=0, in_place=False):
        super().__init__()
        self.in_place = in_place
        self.register_buffer("center", torch.zeros(size))

    def forward(self, features):
        if not self.center.numel() and self.in_place:
            self.center.resize_(FEATURES).zero_()
        elif not self.center.numel():
            self.center = features.new_zeros(FEATURES)
        self.center.lerp_(features.mean(dim=0), 0.3)
        return self.net(features - self.center)


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("name", ["fedavg", "dfedsam", "econtrol"])
def test_a_buffer_that_the_first_step_shapes_is_averaged(name, in_place):
    assert_same(fit(lambda: Centered(0, in_place), strategy(name)), fit(lambda: Centered(FEATURES), strategy(name)))


def fit_after_a_sanity_check(make, chosen, devices=1, resume=None, **settings):
    torch.manual_seed(0)
    trainer = silent_trainer(chosen, devices, precision="64-true", max_epochs=3, num_sanity_val_steps=2, **settings)
    trainer.fit(module := make().double(), DataLoader(samples(32), 4), DataLoader(samples(8), 4), ckpt_path=resume)
    return module


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("name", ["fedavg", "dfedsam", "econtrol"])
def test_so_is_one_that_the_sanity_check_shapes(name, in_place):
    makers = lambda: Centered(0, in_place), lambda: Centered(FEATURES)
    assert_same(*(fit_after_a_sanity_check(make, strategy(name)) for make in makers))


def test_that_fit_resumes_within_its_first_round(tmp_path):
    class Loads(Centered):
        def on_load_checkpoint(self, checkpoint):
            self.center = torch.empty_like(checkpoint["state_dict"]["center"])

    saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    whole = fit_after_a_sanity_check(Loads, FedAvgStrategy(num_clients=2), callbacks=[saves], enable_checkpointing=True)
    assert_same(whole, fit_after_a_sanity_check(Loads, FedAvgStrategy(num_clients=2), resume=tmp_path / "step=1.ckpt"))


@pytest.mark.parametrize("write", [lambda buffer: buffer, lambda buffer: buffer.data], ids=["in place", "data"])
def test_a_buffer_that_an_epoch_hook_has_resized_is_each_clients_own_once_steps_change_it(write, tmp_path):
    class Counts(Net):
        def __init__(self, persistent=True):
            super().__init__()
            self.register_buffer("counts", torch.zeros(0), persistent)

        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                self.counts = torch.ones(2, dtype=torch.float64)

        def on_load_checkpoint(self, checkpoint):
            self.counts = torch.zeros_like(checkpoint["state_dict"]["counts"])

        def training_step(self, batch, batch_idx):
            write(self.counts).add_(batch[0][0, 0].abs())
            return super().training_step(batch, batch_idx) / (1 + self.counts.sum())

    with pytest.warns(match="'counts' was registered, replaced or reshaped"):
        whole = fit(Counts, strategy("fedavg"))
        fit(Counts, strategy("fedavg"), max_epochs=2).trainer.save_checkpoint(tmp_path / "a.ckpt")
        assert_same(whole, fit(Counts, strategy("fedavg"), resume=tmp_path / "a.ckpt"))
    assert_same(whole.net, fit(lambda: Counts(False), strategy("fedavg")).net)


def test_an_unused_empty_buffer_keeps_its_shape_after_a_failed_vectorized_step(recwarn):
    def make():
        (module := Net(norm=False)).register_buffer("empty", torch.zeros(0))
        module.net.register_forward_hook(lambda _, __, y: y * (1 + y.sum().item() * 0))  # which cannot be vectorized
        return module

    assert fit(make, FedAvgStrategy(num_clients=3, clients_per_step=3)).empty.shape == (0,)
    assert not [each for each in recwarn if "'empty'" in str(each.message)]


def warnings_of_a_sanity_check_on_two_ranks():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit_after_a_sanity_check(Centered, strategy("fedavg"), 2)
    return [str(each.message) for each in caught]


@pytest.mark.integration
def test_ranks_that_shape_it_from_their_own_samples_get_a_warning():
    first, _ = run_ranks(2, warnings_of_a_sanity_check_on_two_ranks)
    assert sum("has shaped the buffer 'center'" in text for text in first) == 1
    assert not [text for text in first if "each client keeps its own instead" in text]


@pytest.mark.filterwarnings("ignore:torch.ao.quantization is deprecated", "ignore:Please use quant_min")
@pytest.mark.parametrize("version", [0, 1], ids=["observer", "fused"])
def test_quantization_aware_training_with_a_sanity_check_equals_plain_lightning(version):
    def fitted(chosen):
        torch.manual_seed(0)
        (module := Net(norm=False)).net.qconfig = quantization.get_default_qat_qconfig("fbgemm", version)
        quantization.prepare_qat(module.net, inplace=True)
        trainer = silent_trainer(chosen, max_epochs=2, num_sanity_val_steps=2)
        trainer.fit(module, DataLoader(samples(16), 4), DataLoader(samples(8), 4))
        return module

    assert_same(fitted(FedAvgStrategy(num_clients=1, optimizer_state="keep")), fitted("auto"), 1e-6)


def test_a_resumed_fit_computes_with_buffers_at_the_same_alignment(tmp_path):
    class Records(Net):
        def __init__(self):
            super().__init__(norm=False)
            self.register_buffer("odd", torch.zeros(1))
            self.register_buffer("vector", torch.zeros(8))

        def training_step(self, batch, batch_idx):
            offsets.append(self.vector.data_ptr() % 16)
            return super().training_step(batch, batch_idx)

    offsets = []
    fit(Records, GossipStrategy(num_clients=2), callbacks=[SaveAfter(tmp_path / "a.ckpt")])
    whole, offsets = offsets, []
    fit(Records, GossipStrategy(num_clients=2), resume=tmp_path / "a.ckpt")
    assert offsets == whole[-len(offsets) :]


def test_a_buffer_that_only_some_clients_have_shaped_is_per_client_with_a_warning():
    with pytest.warns(UserWarning, match="shape of the buffer 'center', so each client keeps its own"):
        fit(Centered, strategy("modest"))


def test_a_buffer_that_keeps_growing_is_per_client_with_a_warning():
    class Remembers(Net):
        def __init__(self):
            super().__init__()
            self.register_buffer("seen", torch.zeros(0))

        def training_step(self, batch, batch_idx):
            self.seen = torch.cat([self.seen, batch[0][:, 0]])
            return super().training_step(batch, batch_idx)

    with pytest.warns(UserWarning, match="shape of the buffer 'seen', so each client keeps its own"):
        module = fit(Remembers, GossipStrategy(num_clients=2), DataLoader(clients(2), 4))
    assert len(module.seen) == 3 * 10


# ----------------------------------------------------------------------------------------------------------- unfreezing


class Thaws(Net):
    """Unfreezes its first layer in a hook, for the step with a given number."""

    def __init__(self, hook="on_train_epoch_start", step=2, optimizer=torch.optim.SGD):
        super().__init__(optimizer=optimizer)
        self.hook, self.step = hook, step
        self.net[0].requires_grad_(False)

    def thaw(self, hook):
        if hook == self.hook and self.global_step >= self.step:
            self.net[0].requires_grad_(True)

    def on_train_epoch_start(self):
        self.thaw("on_train_epoch_start")

    def on_train_batch_start(self, *_):
        self.thaw("on_train_batch_start")

    def training_step(self, batch, batch_idx):
        self.thaw("training_step")
        return super().training_step(batch, batch_idx)

    def on_train_batch_end(self, *_):
        self.thaw("on_train_batch_end")


class KeepsFrozenColumns(BaseFinetuning):
    """With such a callback, rows hold the frozen parameters from the start."""

    def freeze_before_training(self, module):
        pass

    def finetune_function(self, *_):
        pass


HOOKS = ["on_train_epoch_start", "on_train_batch_start", "training_step", "on_train_batch_end"]


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("settings", [{}, {"accumulate_grad_batches": 2}, {"callbacks": [SharpnessAware()]}])
def test_one_client_that_unfreezes_equals_plain_lightning(hook, settings):
    def make():
        return Thaws(hook, 3, torch.optim.Adam)

    ours = fit(make, FedAvgStrategy(num_clients=1, optimizer_state="keep"), **settings)
    if not (hook == "training_step" and "callbacks" in settings):  # the callback alone leaves it out for that step
        assert_same(ours, fit(make, "auto", **settings), 1e-9)
    assert not torch.equal(ours.net[0].weight, fit(lambda: Thaws(step=99), "auto", max_epochs=1).net[0].weight)


def test_clients_unfreeze_after_the_same_step_in_any_hook():
    first, *others = (fit(lambda hook=hook: Thaws(hook, 3), GossipStrategy(num_clients=4)) for hook in HOOKS[1:])
    for other in others:
        assert_same(other, first)


def test_a_frozen_layer_costs_no_memory_or_bytes_until_it_is_unfrozen():
    widths, chosen = [], GossipStrategy(num_clients=4)
    fit(Thaws, chosen, callbacks=[LambdaCallback(on_train_epoch_end=lambda *_: widths.append(chosen.bank.rows.width))])
    head = 2 * 16 + 17 * CLASSES
    assert widths == [head, head + 16 * FEATURES, head + 16 * FEATURES]


# These compress, perturb, count or number all columns of a row, also frozen ones.
DEPEND_ON_WIDTH = ["beer", "cdproxsgt", "choco", "econtrol", "fedecontrol", "ferret", "pfedgate"]
DEPEND_ON_WIDTH += ["dadao", "dynamic-reduction", "fa-ld", "fedem", "fedftg", "fedgmm", "fedlama", "fedrc", "ifca"]
NEED_FIXED_LAYERS = ["dimat", "fedex-lora", "flexlora"]


@pytest.mark.parametrize("name", BY_FAMILY)
def test_strategies_train_an_unfrozen_layer_as_if_their_rows_had_held_it(name):
    if name in NEED_FIXED_LAYERS:
        with pytest.raises(ValueError, match=r"became trainable|two trainable layers"):
            fit(Thaws, strategy(name))
        return
    module = fit(Thaws, strategy(name))
    if name not in DEPEND_ON_WIDTH:
        assert_same(module, fit(Thaws, strategy(name), callbacks=[KeepsFrozenColumns()]), 1e-9)
    elif name != "fa-ld":  # whose noise is larger
        frozen = fit(lambda: Thaws(step=99), "auto", max_epochs=1).net[0].weight
        assert 0 < (module.net[0].weight - frozen).abs().max() < 0.1


@pytest.mark.parametrize("batches", [1, 2, 4])
def test_resuming_before_and_after_unfreezing(batches, tmp_path):
    def run(**settings):
        return fit(lambda: Thaws("training_step", 3, torch.optim.Adam), GossipStrategy(num_clients=2), **settings)

    whole = run(callbacks=[SaveAfter(tmp_path / "a.ckpt", batches + 1)])
    assert_same(run(resume=tmp_path / "a.ckpt"), whole, 0)


def test_an_unfrozen_layer_that_no_phase_trains_gets_a_warning():
    with pytest.warns(UserWarning, match="no phase trains them"):
        fit(Thaws, strategy("hyperfl"))


def set_up_on_ranks(devices):
    class Both(Centered):
        def training_step(self, batch, batch_idx):
            if self.global_step == 4:  # the smaller client is done by then
                self.net[0].requires_grad_(True)
            return super().training_step(batch, batch_idx)

    def make():
        module = Both()
        module.net[0].requires_grad_(False)
        return module

    module = fit(make, FedAvgStrategy(num_clients=2), DataLoader(clients(2, 8, 12), 4), devices=devices)
    return {name: value.numpy() for name, value in module.state_dict().items()}


@pytest.mark.integration
def test_an_idle_rank_follows_the_others():
    alone = set_up_on_ranks(1)
    for of_rank in run_ranks(2, set_up_on_ranks, 2):
        torch.testing.assert_close(of_rank, alone, rtol=0, atol=1e-12)


# ----------------------------------------------------------------------------------------------- optimizers and Trainer


class WarmsUp(Net):
    """Counts its steps in the module, in the optimizer or in Lightning's wrapper of it."""

    def __init__(self, place, optimizer):
        super().__init__(norm=False, optimizer=optimizer)
        self.place = place

    def counter(self):
        return {"module": self, "optimizer": self.trainer.optimizers[0], "wrapper": self.optimizers()}[self.place]

    def on_train_epoch_start(self):
        if self.current_epoch % 2 == 0:
            self.counter().calls = 0

    def training_step(self, batch, batch_idx):
        self.counter().calls += 1
        self.trainer.optimizers[0].param_groups[0]["lr"] = 0.002 * self.counter().calls
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("place", ["optimizer", "wrapper"])
@pytest.mark.parametrize(
    ("kind", "optimizer"), [(FedAvgStrategy, torch.optim.SGD), (DFedSAMStrategy, torch.optim.Adam)]
)
def test_a_counter_in_the_optimizer_is_the_clients_own(place, kind, optimizer, tmp_path):
    def run(place, **settings):
        return fit(lambda: WarmsUp(place, optimizer), kind(num_clients=3), DataLoader(clients(3), 4), **settings)

    whole = run(place, callbacks=[SaveAfter(tmp_path / "a.ckpt", 5)])
    assert_same(whole, run("module"), 0)
    assert_same(run(place, resume=tmp_path / "a.ckpt"), whole, 0)


@pytest.mark.parametrize("hook", ["on_before_optimizer_step", "on_after_backward"])
def test_a_rate_that_a_hook_sets_inside_the_step_outlasts_the_round(hook):
    def decay(trainer, *_):
        trainer.optimizers[0].param_groups[0]["lr"] *= 0.9

    module = fit(Net, FedAvgStrategy(num_clients=2), callbacks=[LambdaCallback(**{hook: decay})])
    assert module.trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(0.05 * 0.9**12)


def test_accumulation_that_a_hook_changes_is_refused_before_the_step():
    class Changes(Net):
        def on_train_batch_start(self, batch, batch_idx):
            self.trainer.accumulate_grad_batches = 1 + batch_idx

    trainer = silent_trainer(FedAvgStrategy(num_clients=2))
    with pytest.raises(ValueError, match="accumulate_grad_batches changed from 1 to 2"):
        trainer.fit(Changes(), DataLoader(samples(32), 4))
    assert trainer.global_step == 1


@pytest.mark.filterwarnings("ignore:.*one by one")
@pytest.mark.parametrize("clients_per_step", [1, 2])
def test_a_callback_that_a_hook_adds_sees_each_later_step(clients_per_step):
    epochs = []
    added = LambdaCallback(on_after_backward=lambda trainer, _: epochs.append(trainer.current_epoch))
    add = LambdaCallback(on_train_epoch_end=lambda t, _: t.current_epoch == 1 and t.callbacks.append(added))
    fit(Net, FedAvgStrategy(num_clients=2, clients_per_step=clients_per_step), callbacks=[add])
    assert epochs == [2] * 8


def test_a_layer_that_a_hook_creates_is_refused_if_it_would_be_trained():
    def add(trainer, module):
        module.late = nn.Linear(1, 1)
        trainer.optimizers[0].add_param_group({"params": [*module.late.parameters()]})

    with pytest.raises(ValueError, match=r"'late\.weight', 'late\.bias'\] were created during the fit"):
        fit(Net, FedAvgStrategy(num_clients=2), callbacks=[LambdaCallback(on_train_epoch_end=add)])


def test_a_layer_that_a_hook_creates_for_no_optimizer_is_frozen():
    add = LambdaCallback(on_train_epoch_end=lambda _, module: module.add_module("late", nn.Linear(1, 1)))
    with pytest.warns(UserWarning, match=r"'late\.weight', 'late\.bias'\], which no optimizer holds"):
        module = fit(Net, FedAvgStrategy(num_clients=2), callbacks=[add])
    del module.late
    assert_same(module, fit(Net, FedAvgStrategy(num_clients=2)), 0)


@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_split_that_differs_from_that_of_plain_lightning_gets_a_warning(is_seeded, recwarn, monkeypatch):
    class Splits(Net):
        def setup(self, stage):
            options = {"generator": torch.Generator().manual_seed(0)} if is_seeded else {}
            self.held_out = random_split(range(20), [15, 5], **options)[1].indices

    monkeypatch.setenv("PL_GLOBAL_SEED", "0")
    plain, federated = (fit(Splits, each, max_epochs=1).held_out for each in ("auto", FedAvgStrategy(num_clients=2)))
    assert (plain != federated) == any("another split" in str(each.message) for each in recwarn) == (not is_seeded)
    assert torch.utils.data.dataset.randperm is torch.randperm


class Reordered(torch.utils.data.Dataset):
    def __init__(self, kind):
        self.data, self.order = samples(32), kind(range(32))

    def __len__(self):
        return 32

    def __getitem__(self, index):
        return self.data[int(self.order[index]) % 32]


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor, pd.Index, pd.Series])
@pytest.mark.parametrize("order", [range(32), range(31, -1, -1), range(32, 64)], ids=["same", "reversed", "changed"])
def test_a_dataset_that_moves_samples_between_clients_gets_a_warning(kind, order, recwarn):
    data = Reordered(kind)
    reorder = LambdaCallback(on_train_epoch_end=lambda *_: setattr(data, "order", kind(order)))
    fit(Net, FedAvgStrategy(num_clients=2), DataLoader(data, 4), callbacks=[reorder], max_epochs=2)
    assert any("Reordered.order was reordered" in str(each.message) for each in recwarn) == (order.step < 0)
