"""Per-step learning rate schedules, compared with loops written by hand."""

import warnings
from functools import partial
from operator import attrgetter
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from ranks import run_ranks
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.data import ClientLoaders, FederatedDataset

SIZES = np.array([2, 3, 5])
GRADIENTS = np.array([1.0, -2.0, 4.0])
RATES = 0.1 * np.arange(100)  # a warm-up from 0


def loader(batch_size=1):
    dataset = TensorDataset(torch.tensor(np.repeat(GRADIENTS, SIZES)))
    return DataLoader(FederatedDataset(dataset, np.split(np.arange(10), SIZES.cumsum()[:-1])), batch_size)


def warm_up(optimizer):
    return lr_scheduler.LambdaLR(optimizer, lambda step: step)


class Slope(pl.LightningModule):
    """Each client's gradient is a constant."""

    def __init__(self, schedule=warm_up, momentum=0.0):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))
        self.schedule, self.momentum = schedule, momentum

    def training_step(self, batch, batch_idx):
        return (self.w * batch[0]).mean()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, self.momentum)
        if self.schedule is None:
            return optimizer
        self.planned = self.trainer.estimated_stepping_batches
        return [optimizer], [{"scheduler": self.schedule(optimizer), "interval": "step"}]


class Manual(Slope):
    def setup(self, stage):
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()
        self.lr_schedulers().step()


class ByHand(Slope):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer.param_groups[0]["lr"] = float(RATES[self.global_step])
        optimizer.step(closure=optimizer_closure)


def fit(strategy, module=None, batch_size=1, ckpt_path=None, **settings):
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    trainer.fit(module or Slope(), loader(batch_size), ckpt_path=ckpt_path)
    return trainer


def weight(trainer):
    return trainer.lightning_module.w.item()


def sums(rates):
    return np.array([rates[:size].sum() for size in SIZES])


@pytest.mark.parametrize(("module", "clients_per_step"), [(Slope, 1), (Slope, 3), (Manual, 1)])
@pytest.mark.parametrize(
    ("schedule_by", "positions"),
    [("trainer_steps", [*range(10)]), ("client_steps", [0, 3, 6, 8, 9, 10, 13, 16, 18, 19])],
)
def test_unequal_clients_share_the_rate_of_each_step(module, clients_per_step, schedule_by, positions):
    strategy = fed.FedAvgStrategy(num_clients=3, schedule_by=schedule_by, clients_per_step=clients_per_step)
    trainer = fit(strategy, module())
    rates = RATES[positions]
    assert weight(trainer) == pytest.approx(-SIZES / 10 @ (GRADIENTS * (sums(rates) + sums(rates[5:]))))
    assert type(trainer) is pl.Trainer


@pytest.mark.parametrize("strategy", [fed.ScaffoldStrategy, fed.ScaffoldMStrategy, fed.FedMoSWAStrategy])
@pytest.mark.parametrize(
    ("module", "settings"),
    [(Slope, {}), (Manual, {}), (partial(ByHand, None), {}), (Slope, {"max_steps": 8})],
)
def test_control_variates_equal_the_gradients(strategy, module, settings):
    trainer = fit(strategy(num_clients=3), module(), **settings)
    assert trainer.strategy.c_i.flatten().tolist() == pytest.approx(GRADIENTS)


def test_fedcm_and_fednova_divide_by_the_sum_of_rates():
    p, total = SIZES / 10, sums(RATES)
    fedcm = fit(fed.FedCMStrategy(num_clients=3, beta=1.0), max_epochs=1).strategy
    assert fedcm.m.item() == pytest.approx(p @ (GRADIENTS * total) / (p @ total))
    fednova = fit(fed.FedAvgStrategy(num_clients=3, weighting=fed.FedNova()), max_epochs=1)
    assert weight(fednova) == pytest.approx(-(p @ total) * (p @ GRADIENTS))


def saving(folder, step):
    callback = pl.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=step, save_top_k=-1)
    return {"enable_checkpointing": True, "callbacks": [callback]}


@pytest.mark.parametrize("schedule_by", ["trainer_steps", "client_steps"])
@pytest.mark.filterwarnings("ignore:Be aware that when using")
@pytest.mark.filterwarnings("ignore:a checkpoint within a round")
def test_resuming_within_a_round_is_exact(tmp_path, schedule_by):
    strategy = partial(fed.ScaffoldStrategy, num_clients=3, schedule_by=schedule_by)
    whole = fit(strategy(), **saving(tmp_path, 3))
    assert weight(fit(strategy(), ckpt_path=tmp_path / "step=3.ckpt")) == weight(whole)


def scaffold_m_weights(devices):
    return [
        weight(fit(fed.ScaffoldMStrategy(num_clients=3, schedule_by=schedule_by), module(), devices=devices))
        for module in (Slope, Manual)
        for schedule_by in ("trainer_steps", "client_steps")
    ]


@pytest.mark.integration
def test_a_rank_that_finishes_early_follows_the_schedule():
    first, second = run_ranks(2, scaffold_m_weights, 2)
    assert first == second == pytest.approx(scaffold_m_weights(1))


@pytest.mark.parametrize(
    "strategy",
    [
        partial(fed.FedAvgStrategy, cohort_size=1),
        partial(fed.FedAvgStrategy, cohort_size=1, rounds_per_epoch=2),
        partial(fed.MoDeSTStrategy, sample_size=2),
        fed.FedAsyncStrategy,
        fed.FedCompassStrategy,
    ],
)
def test_the_estimate_is_exact_with_sampled_cohorts_and_has_no_side_effects(strategy):
    def run(schedule):
        clock = fed.VirtualClock(fed.LogNormal(median=0.1, sigma=0.5))
        return fit(strategy(num_clients=3, clock=clock), Slope(schedule), max_epochs=4, accumulate_grad_batches=2)

    asked, silent = run(partial(lr_scheduler.ExponentialLR, gamma=1.0)), run(None)
    assert asked.lightning_module.planned == asked.global_step
    assert weight(asked) == weight(silent)
    assert asked.strategy.clock.state() == silent.strategy.clock.state()


@pytest.mark.parametrize(
    "schedule",
    [
        lambda steps, optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, steps),
        lambda steps, optimizer: lr_scheduler.CosineAnnealingLR(optimizer, steps),
        lambda steps, optimizer: lr_scheduler.LambdaLR(optimizer, lambda step, end=steps: max(0, 1 - step / end)),
    ],
)
def test_only_a_schedule_of_the_wrong_length_warns(schedule):
    with pytest.warns(UserWarning, match="estimated_stepping_batches.*schedule_by='client_steps'"):
        fit(fed.FedAvgStrategy(num_clients=3), Slope(partial(schedule, 20)))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*estimated_stepping_batches")
        for schedule_by, steps in (("trainer_steps", 10), ("client_steps", 20)):
            trainer = fit(fed.FedAvgStrategy(num_clients=3, schedule_by=schedule_by), Slope(partial(schedule, steps)))
            assert trainer.optimizers[0].param_groups[0]["lr"] < 0.01


class PerEpoch(Slope):
    def configure_optimizers(self):
        optimizers, (config,) = super().configure_optimizers()
        return optimizers, [config["scheduler"]]


class StepsInOptimizerStep(PerEpoch):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer.step(closure=optimizer_closure)
        self.lr_schedulers().step()


class StepsInEndHook(PerEpoch):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.lr_schedulers().step()


@pytest.mark.parametrize("kind", [PerEpoch, StepsInOptimizerStep, StepsInEndHook])
@pytest.mark.parametrize("length, schedule_by", [(20, "trainer_steps"), (10, "trainer_steps"), (20, "client_steps")])
def test_a_hook_that_steps_a_scheduler_declared_per_epoch(kind, length, schedule_by, recwarn):
    warnings.simplefilter("always")
    module = kind(partial(lr_scheduler.CosineAnnealingLR, T_max=length))
    fit(fed.FedAvgStrategy(num_clients=3, schedule_by=schedule_by), module)
    is_too_long = kind is not PerEpoch and (length, schedule_by) == (20, "trainer_steps")
    assert sum("length of CosineAnnealingLR" in str(each.message) for each in recwarn) == is_too_long


@pytest.mark.parametrize("kind", [Slope, Manual, StepsInEndHook, PerEpoch])
@pytest.mark.parametrize("step, is_missed", [(5, False), (12, True), (100, False)])
@pytest.mark.parametrize("has_milestones", [False, True])
def test_a_decay_that_only_the_steps_of_all_clients_would_reach(kind, step, is_missed, has_milestones, recwarn):
    warnings.simplefilter("always")
    schedule = partial(lr_scheduler.StepLR, step_size=step)
    schedule = partial(lr_scheduler.MultiStepLR, milestones=[2, step]) if has_milestones else schedule
    fit(fed.FedAvgStrategy(num_clients=3), kind(schedule))
    assert sum("StepLR does not match" in str(each.message) for each in recwarn) == (is_missed and kind is not PerEpoch)


@pytest.mark.parametrize(
    "factor", [lambda step: 0.835**step, partial(lambda period, step: 0.5 ** (step // period), 15)]
)
def test_a_lambda_without_a_length_does_not_warn(factor, recwarn):
    fit(fed.FedAvgStrategy(num_clients=3), Slope(partial(lr_scheduler.LambdaLR, lr_lambda=factor)))
    assert not [each for each in recwarn if "length of LambdaLR" in str(each.message)]


@pytest.mark.parametrize("schedule_by", ["trainer_steps", "client_steps"])
@pytest.mark.parametrize("interval, hook", [("step", False), ("epoch", True), ("epoch", False)])
def test_a_schedule_without_a_length_is_told_the_number_of_steps(interval, hook, schedule_by, caplog):
    class Decays(StepsInEndHook if hook else Slope):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            return [optimizer], [{"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": interval}]

    with caplog.at_level("INFO"):
        fit(fed.FedAvgStrategy(num_clients=3, schedule_by=schedule_by), Decays())
        fit(fed.FedAvgStrategy(num_clients=3, schedule_by=schedule_by), Slope())  # which reads the estimate
    expected = schedule_by == "trainer_steps" and (interval == "step" or hook)
    assert caplog.text.count("count about 10 steps in this fit, while epochs * len(loader) is about 20") == expected


@pytest.mark.parametrize("frequency, advances", [(5, 2), (6, 0)])
def test_a_frequency_that_no_epoch_reaches(frequency, advances, recwarn):
    class Seldom(Slope):
        def configure_optimizers(self):
            optimizers, (config,) = super().configure_optimizers()
            return optimizers, [config | {"frequency": frequency}]

    trainer = fit(fed.FedAvgStrategy(num_clients=3), Seldom())
    assert trainer.lr_scheduler_configs[0].scheduler.last_epoch == advances
    assert any("never advances: its frequency=6" in str(each.message) for each in recwarn) == (not advances)


def test_the_estimate_is_an_upper_bound_if_cohorts_depend_on_training():
    with pytest.warns(UserWarning, match="upper bound"):
        trainer = fit(fed.FedAvgStrategy(num_clients=3, participation=fed.PowerOfChoice(1, 2)))
    assert 4 <= trainer.global_step <= trainer.lightning_module.planned == 10


def test_one_loader_per_client_follows_the_same_schedule():
    own = [DataLoader(TensorDataset(torch.tensor(np.full(size, g)))) for size, g in zip(SIZES, GRADIENTS)]
    strategy = partial(fed.ScaffoldStrategy, num_clients=3, cohort_size=2, schedule_by="client_steps")
    trainer = silent_trainer(strategy(), max_epochs=2)
    trainer.fit(module := Slope(), ClientLoaders(own))
    assert module.planned == trainer.global_step
    assert weight(trainer) == weight(fit(strategy()))


def test_short_last_minibatches_do_not_overrun_one_cycle():
    module = Slope(partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=2 * len(loader(2))))
    trainer = fit(fed.FedAvgStrategy(num_clients=3, schedule_by="client_steps"), module, batch_size=2)
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(0.1 / 25 / 1e4)


def test_privacy_warns_without_rounds_of_a_fixed_length():
    privacy = fed.UserLevelPrivacy(1.0, noise_multiplier=1.0, delta=1e-5)
    with pytest.warns(UserWarning, match="epsilon does not hold.*Set local_steps"):
        fit(fed.FedAvgStrategy(num_clients=3, weighting="uniform", privacy=privacy))


class OwnSchedule(Slope):
    def configure_optimizers(self):
        self.own = lr_scheduler.LambdaLR(optimizer := torch.optim.SGD(self.parameters(), 0.1), lambda step: 0.5**step)
        return optimizer


class StepsAfterUpdate(OwnSchedule):
    def optimizer_step(self, *args):
        super().optimizer_step(*args)
        self.own.step()


class StepsBeforeUpdate(OwnSchedule):
    def on_before_optimizer_step(self, optimizer):
        self.own.step()


class StepsInOptimizer(OwnSchedule):
    def on_train_start(self):
        self.trainer.optimizers[0].register_step_post_hook(lambda *_: self.own.step())


def check_short_windows(devices):
    for sizes in ((4, 3), (3, 4), (5, 1, 4), (2, 7, 5)):
        for kind, first_rate in ((StepsAfterUpdate, 0.1), (StepsBeforeUpdate, 0.05), (StepsInOptimizer, 0.1)):
            trainer = silent_trainer(fed.FedAvgStrategy(), devices, max_epochs=2, accumulate_grad_batches=3)
            loaders = [DataLoader(TensorDataset(torch.ones(size, dtype=torch.float64))) for size in sizes]
            trainer.fit(module := kind(), ClientLoaders(loaders))
            windows = -(-max(sizes) // 3)
            moves = [sum(first_rate / 3 * 0.5 ** (index // 3) for index in range(size)) for size in sizes]
            assert module.own.last_epoch == trainer.global_step == 2 * windows
            assert module.w.item() == pytest.approx(-np.average(moves, weights=sizes) * (1 + 0.5**windows))


@pytest.mark.parametrize("devices", [1, 2])
def test_a_scheduler_that_the_update_steps_advances_once_per_window_of_unequal_clients(devices):
    check_short_windows(1) if devices == 1 else run_ranks(2, check_short_windows, 2)


class Plateaus(Slope):
    """Every round improves the validation loss."""

    def __init__(self, by_hand):
        super().__init__()
        self.by_hand = by_hand

    def validation_step(self, batch, batch_idx):
        self.log("val", self.w.sum())

    def on_validation_epoch_end(self):
        if self.by_hand and not self.trainer.sanity_checking:
            self.plateau.step(self.w.sum())

    def configure_optimizers(self):
        self.plateau = lr_scheduler.ReduceLROnPlateau(optimizer := torch.optim.SGD(self.parameters(), 0.1), patience=0)
        config = {"scheduler": self.plateau, "monitor": "val", "interval": "step", "strict": False}
        return optimizer if self.by_hand else {"optimizer": optimizer, "lr_scheduler": config}


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize(("strategy", "steps"), [(fed.FedAvgStrategy, 3), (fed.GossipStrategy, 15)])
def test_a_plateau_scheduler_counts_each_validated_model_once(by_hand, strategy, steps):
    trainer = silent_trainer(strategy(num_clients=3), max_epochs=3, val_check_interval=1)
    trainer.fit(module := Plateaus(by_hand), loader(), DataLoader(torch.ones(1)))
    assert (module.plateau.last_epoch, trainer.optimizers[0].param_groups[0]["lr"]) == (steps, 0.1)


@pytest.mark.parametrize("sizes", [(4, 1), (1, 4)])
def test_a_short_window_of_fine_tuning_leaves_the_rate_of_training_alone(sizes):
    data = ClientLoaders([DataLoader(TensorDataset(torch.ones(size, dtype=torch.float64))) for size in sizes])
    trainer = silent_trainer(fed.FineTunedFedAvgStrategy(finetune_lr=0.5), max_epochs=1, accumulate_grad_batches=2)
    trainer.fit(Slope(None), data)
    assert trainer.optimizers[0].param_groups[0]["lr"] == 0.1


def test_an_occasional_read_of_global_step_is_not_taken_for_counting(recwarn):
    def read(trainer, module, outputs, batch, batch_idx):
        return batch_idx == 0 and trainer.global_step

    options = {"accumulate_grad_batches": 2, "callbacks": pl.callbacks.LambdaCallback(on_train_batch_end=read)}
    silent_trainer(fed.FedAvgStrategy(num_clients=2), max_epochs=2, **options).fit(
        FastClassifier(), loaders(clients(2))[0]
    )
    assert not [each for each in recwarn if "was idle" in str(each.message)]


@pytest.mark.parametrize("kind", [Slope, Manual])
def test_base_rates_that_a_hook_scales_in_place(kind):
    class Halves(kind):
        def on_train_batch_end(self, *_):
            self.lr_schedulers().base_lrs[0] *= 0.5

    trainer = fit(fed.FedAvgStrategy(), Halves(), max_epochs=1)
    assert trainer.lr_scheduler_configs[0].scheduler.base_lrs == [0.1 * 0.5**5]


def test_a_batch_hook_saves_the_schedulers_state(tmp_path):
    class Saves(Slope):
        def on_train_batch_end(self, *_):
            torch.save(self.lr_schedulers().state_dict(), tmp_path / "state.pt")

    trainer = fit(fed.FedAvgStrategy(), Saves(), max_epochs=1)
    assert torch.load(tmp_path / "state.pt") == trainer.lr_scheduler_configs[0].scheduler.state_dict()


def test_numpy_rates_that_differ_between_clients_get_a_warning():
    class ByData(Slope):
        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.trainer.optimizers[0].param_groups[0]["lr"] = np.exp(batch[0].item())

    with pytest.warns(UserWarning, match="sets different learning rates"):
        fit(fed.FedAvgStrategy(), ByData(None), max_epochs=1)


class CreatesScheduler(Manual):
    def __init__(self, make):
        super().__init__(None)
        self.make, self.scheduler = make, None

    def lr_schedulers(self):
        self.scheduler = self.scheduler or self.make(self.trainer.optimizers[0])
        return self.scheduler


def test_a_manual_step_may_create_the_scheduler():
    decay = partial(lr_scheduler.ExponentialLR, gamma=0.5)
    late, early = (weight(fit(fed.FedAvgStrategy(), kind(decay))) for kind in (CreatesScheduler, Manual))
    assert late == pytest.approx(early)


def test_such_schedulers_warn_if_they_count_the_steps_of_unequal_clients():
    with pytest.warns(UserWarning, match="sets different learning rates"):
        fit(fed.FedAvgStrategy(), CreatesScheduler(warm_up))


@pytest.mark.parametrize("accumulate", [1, 2])
def test_client_steps_end_an_epoch_once_for_the_modules_scheduler_hook(accumulate):
    class StepsPerEpoch(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(()))

        def training_step(self, x):
            return self.weight * x.mean()

        def lr_scheduler_step(self, scheduler, metric):
            if self.trainer.is_last_batch:
                scheduler.step()

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1.0)
            scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    strategy = fed.FedAvgStrategy(num_clients=3, schedule_by="client_steps")
    trainer = silent_trainer(strategy, max_epochs=2, accumulate_grad_batches=accumulate)
    trainer.fit(StepsPerEpoch(), DataLoader(torch.ones(9)))
    assert trainer.optimizers[0].param_groups[0]["lr"] == 0.25


@pytest.mark.parametrize(("when", "rate"), [("last batch", 2**-6), ("every batch", 2**-18), ("epoch end", 2**-2)])
def test_client_steps_warn_if_they_repeat_a_manual_step_per_epoch(when, rate, recwarn):
    class StepsByHand(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight, self.automatic_optimization = torch.nn.Parameter(torch.zeros(())), False

        def training_step(self, x):
            self.manual_backward(self.weight * x.mean())
            self.optimizers().step()
            if when == "every batch" or (when == "last batch" and self.trainer.is_last_batch):
                self.lr_schedulers().step()

        def on_train_epoch_end(self):
            if when == "epoch end":
                self.lr_schedulers().step()

        def configure_optimizers(self):
            return [optimizer := torch.optim.SGD(self.parameters(), 1.0)], [lr_scheduler.ExponentialLR(optimizer, 0.5)]

    trainer = silent_trainer(fed.FedAvgStrategy(num_clients=3, schedule_by="client_steps"), max_epochs=2)
    trainer.fit(StepsByHand(), DataLoader(torch.ones(9)))
    assert trainer.optimizers[0].param_groups[0]["lr"] == rate
    assert any("only in an epoch's last batch" in str(each.message) for each in recwarn) == (when == "last batch")


def holder_layer(scheduler):
    (layer := type("Holder", (torch.nn.Module,), {"__module__": __name__})()).scheduler = scheduler
    return layer


HOLDERS = {
    "a list of dictionaries": (lambda each: [{"scheduler": each}], lambda held: held[0]["scheduler"]),
    "a helper": (lambda each: SimpleNamespace(scheduler=each), attrgetter("scheduler")),
    "a layer": (holder_layer, attrgetter("scheduler")),
}


@pytest.mark.filterwarnings("error:Each client advances")
@pytest.mark.parametrize("schedule_by", ["trainer_steps", "client_steps"])
@pytest.mark.parametrize("holder", HOLDERS)
def test_a_nested_scheduler_advances_like_a_returned_one(holder, schedule_by):
    hold, scheduler_of = HOLDERS[holder]

    class Holds(Slope):
        def configure_optimizers(self):
            self.held = hold(warm_up(optimizer := super().configure_optimizers()))
            return optimizer

        def optimizer_step(self, *args, **kwargs):
            super().optimizer_step(*args, **kwargs)
            scheduler_of(self.held).step()

    held, returned = (fit(fed.FedAvgStrategy(schedule_by=schedule_by), each) for each in (Holds(None), Slope()))
    assert weight(held) == pytest.approx(weight(returned), abs=1e-12)


def test_a_scheduler_that_only_a_bound_method_holds_advances_like_a_returned_one():
    class Holds(Slope):
        def configure_optimizers(self):
            self.advance = warm_up(optimizer := super().configure_optimizers()).step
            return optimizer

        def optimizer_step(self, *args, **kwargs):
            super().optimizer_step(*args, **kwargs)
            self.advance()

    held, returned = (fit(fed.FedAvgStrategy(), each) for each in (Holds(None), Slope()))
    assert weight(held) == pytest.approx(weight(returned), abs=1e-12)


@pytest.mark.parametrize("hook", ["on_train_batch_start", "on_train_batch_end", "on_before_optimizer_step"])
def test_a_scheduler_outside_the_module_that_each_client_steps_gets_a_warning(hook):
    class Hides(Slope):
        def configure_optimizers(self):
            outside.append(warm_up(optimizer := super().configure_optimizers()))
            return optimizer

    outside, step = [], lr_scheduler.LRScheduler.step
    setattr(Hides, hook, lambda *args: outside[-1].step())
    with pytest.warns(UserWarning, match="Each client advances the same LambdaLR"):
        fit(fed.FedAvgStrategy(), Hides(None))
    assert lr_scheduler.LRScheduler.step is step


def counting_closure():
    calls = 0

    def factor(_):
        nonlocal calls
        return 1 / (calls := calls + 1)

    return factor


class CountingObject:
    calls = 0

    def __call__(self, _):
        self.calls += 1
        return 1 / self.calls


def following_iterator():
    return lambda _, calls=iter(range(1, 100)): 1 / next(calls)  # noqa: B008


@pytest.mark.parametrize("make", [counting_closure, CountingObject, following_iterator])
def test_the_check_of_its_length_does_not_advance_a_function_with_state(make):
    def trained(factor):
        module = Slope(lambda optimizer: lr_scheduler.LambdaLR(optimizer, factor))
        silent_trainer(fed.FedAvgStrategy(), max_epochs=2).fit(module, loader())
        return module.w.item()

    assert trained(make()) == trained(lambda step: 1 / (step + 1))


@pytest.mark.parametrize("factor", [0.9, 1.0])
def test_a_scheduler_that_changes_weights_gets_a_warning(factor, recwarn):
    class Decays(Slope):
        def lr_scheduler_step(self, scheduler, metric):
            scheduler.step()
            self.w.data *= factor

    silent_trainer(fed.FedAvgStrategy(), max_epochs=2).fit(Decays(), loader())
    assert any("lr_scheduler_step changes weights" in str(each.message) for each in recwarn) == (factor != 1)
