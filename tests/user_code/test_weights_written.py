"""Whatever user code writes into the module counts: in a step, in a hook, before the first batch, between rounds."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from ranks import run_ranks
from torch import Tensor, nn

from lightning_fed import (
    ADPSGDStrategy,
    ChocoStrategy,
    DFedSAMStrategy,
    DSGTStrategy,
    EControlStrategy,
    FedAsyncStrategy,
    FedAvgStrategy,
    FedInitStrategy,
    GossipStrategy,
    IFCAStrategy,
    LogNormal,
    MoDeSTStrategy,
    VirtualClock,
)
from lightning_fed.compression import TopK

N = 4


def fit(strategy: Any, module: pl.LightningModule, epochs: int = 2, **settings: Any) -> pl.LightningModule:
    trainer = silent_trainer(strategy, max_epochs=epochs, **settings)
    trainer.fit(module, *loaders(clients(N), shuffle=False))
    return module


def seeded(kind: Callable[[], Any]) -> Any:
    torch.manual_seed(0)
    return kind()


def vector(module: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(module.parameters()).detach()


class Plain(Classifier):
    def __init__(self) -> None:
        super().__init__(norm=False, dropout=0.0)


# ------------------------------------------------------------------------------------------------------- in a step


class Reassigns(Plain):
    """Puts every weight in another storage, with the same numbers."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        for parameter in self.parameters():
            parameter.data = parameter.data.clone()
        return super().training_step(batch, batch_idx)


class Rebuilds(Plain):
    """The same by torch's own helper, when the minibatch is over."""

    def on_train_batch_end(self, *_: Any) -> None:
        nn.utils.vector_to_parameters(vector(self).clone(), self.parameters())


class ReassigningSGD(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        loss = super().step(closure)
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data.clone()
        return loss


class SteppedSo(Plain):
    def configure_optimizers(self) -> Any:
        return ReassigningSGD(self.parameters(), lr=0.1)


STRATEGIES = {
    "fedavg": lambda: FedAvgStrategy(num_clients=N),
    "fedprox": lambda: FedAvgStrategy(num_clients=N, mu=0.1),
    "gossip": lambda: GossipStrategy(num_clients=N),
    "econtrol": lambda: EControlStrategy(TopK(0.5), num_clients=N),
    "modest": lambda: MoDeSTStrategy(num_clients=N, sample_size=2),
}


@cache
def final_weights(kind: type[Plain], name: str) -> Tensor:
    return vector(fit(STRATEGIES[name](), seeded(kind)))


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("kind", [Reassigns, Rebuilds, SteppedSo])
def test_other_storage_with_the_same_numbers_changes_nothing(kind: type[Plain], name: str) -> None:
    torch.testing.assert_close(final_weights(kind, name), final_weights(Plain, name), rtol=0, atol=1e-6)


class Clipped(Plain):
    """Weights are clipped after each step of a client, in whichever hook."""

    largest = 0.0

    def clip(self) -> None:
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.clamp_(-0.1, 0.1)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if self.trainer.global_step > 0:
            self.largest = max(self.largest, float(vector(self).abs().max()))
        return super().training_step(batch, batch_idx)


class ClippedInHook(Clipped):
    def on_train_batch_end(self, *_: Any) -> None:
        self.clip()


class ClippedInStep(Clipped):
    def optimizer_step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
        optimizer.step(closure=closure)
        self.clip()


class ClippedByAssignment(ClippedInHook):
    def clip(self) -> None:
        for parameter in self.parameters():
            parameter.data = parameter.data.clamp(-0.1, 0.1)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("kind", [ClippedByAssignment, ClippedInHook, ClippedInStep])
def test_every_clients_weights_are_clipped(kind: type[Clipped], accumulate: int) -> None:
    looks = LambdaCallback(on_train_batch_end=lambda *_: None)  # with callbacks the engine watches what they write
    settings: dict[str, Any] = {"accumulate_grad_batches": accumulate, "callbacks": [looks]}
    module = fit(GossipStrategy(num_clients=N), seeded(kind), **settings)
    assert module.largest <= 0.1 + 1e-6
    assert vector(module).abs().max() <= 0.1 + 1e-6


class RunsClosure(Plain):
    """Calls its closure by itself, and steps on even batches only."""

    steps = 0

    def optimizer_step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
        closure()
        if batch_idx % 2 == 0:
            optimizer.step()
            self.steps += 1


def test_the_modules_own_optimizer_step_runs_for_each_client() -> None:
    alone, module = seeded(RunsClosure), seeded(RunsClosure)
    silent_trainer("auto", max_epochs=2).fit(alone, *loaders(clients(1), shuffle=False))
    silent_trainer(FedAvgStrategy(num_clients=1), max_epochs=2).fit(module, *loaders(clients(1), shuffle=False))
    assert alone.steps == module.steps > 0
    torch.testing.assert_close(vector(module), vector(alone), rtol=0, atol=1e-6)


# ------------------------------------------------------------------------------------------- before the first batch

HOOKS = ["on_fit_start", "on_train_start", "on_train_epoch_start", "on_sanity_check_start", "on_sanity_check_end"]


class LoadsWeights(pl.Callback):
    """Sets all weights to 1/4 in one of the hooks before the first batch."""

    def __init__(self, hook: str) -> None:
        setattr(self, hook, self.load)

    def load(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        if trainer.global_step == 0:
            module.load_state_dict({name: torch.full_like(value, 0.25) for name, value in module.state_dict().items()})


class Still(Plain):
    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.0)


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("hook", HOOKS)
def test_clients_start_from_weights_that_a_hook_has_loaded(hook: str, name: str) -> None:
    module = fit(STRATEGIES[name](), seeded(Still), callbacks=[LoadsWeights(hook)], num_sanity_val_steps=1)
    assert (vector(module) == 0.25).all()


class LoadsOnRankZero(LoadsWeights):
    def load(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        if trainer.is_global_zero:
            super().load(trainer, module)


def load_on_rank_zero() -> Any:
    strategy = FedAvgStrategy(num_clients=N)
    return vector(fit(strategy, seeded(Still), callbacks=[LoadsOnRankZero("on_fit_start")], devices=2)).tolist()


@pytest.mark.integration
def test_weights_that_rank_zero_has_loaded_are_everybodys() -> None:
    for found in run_ranks(2, load_on_rank_zero):
        assert set(found) == {0.25}


def load_on_rank_one() -> Any:
    def load(trainer: pl.Trainer, module: pl.LightningModule) -> None:
        if trainer.global_rank == 1:
            nn.utils.vector_to_parameters(torch.full_like(vector(module), 0.25), module.parameters())

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        callbacks = [LambdaCallback(on_train_epoch_end=load)]
        module = fit(FedAvgStrategy(num_clients=N), seeded(Still), callbacks=callbacks, devices=2)
    return vector(module).tolist(), any("all clients get those of rank 0" in str(each.message) for each in caught)


@pytest.mark.integration
def test_a_write_that_changes_only_another_ranks_weights_is_dropped_with_a_warning() -> None:
    (weights, has_warned), (_, other_has_warned) = run_ranks(2, load_on_rank_one)
    assert weights == pytest.approx(vector(seeded(Still)).tolist())
    assert other_has_warned and not has_warned


# --------------------------------------------------------------------------------------------------- between rounds


class Zeroes(pl.Callback):
    """Prunes the first weight matrix by hand after the first epoch."""

    def on_train_epoch_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        if trainer.current_epoch == 0:
            with torch.no_grad():
                module.net[0].weight[:2] = 0


@pytest.mark.parametrize("name", ["fedavg", "gossip"])
def test_what_is_written_between_rounds_is_every_clients(name: str) -> None:
    strategy = STRATEGIES[name]()

    class Look(pl.Callback):
        seen: list[Tensor]

        def on_before_optimizer_step(self, trainer: pl.Trainer, *_: Any) -> None:
            if trainer.current_epoch == 1 and not self.seen:
                self.seen = [strategy.federation.rows[:, : 2 * 12].clone()]

    look = Look()
    look.seen = []
    fit(strategy, seeded(Plain), callbacks=[Zeroes(), look])
    assert len(look.seen[0]) == N and (look.seen[0] == 0).all()


KEEP_COPIES = {
    "choco": lambda: ChocoStrategy(num_clients=N, compressor=TopK(0.5)),
    "dsgt": lambda: DSGTStrategy(num_clients=N),
    "ad-psgd": lambda: ADPSGDStrategy(num_clients=N, clock=VirtualClock(LogNormal(0.1, 0.5))),
    "fedasync": lambda: FedAsyncStrategy(num_clients=N, clock=VirtualClock(LogNormal(0.1, 1.0))),
    "fedinit": lambda: FedInitStrategy(num_clients=N, cohort_size=1),
}


@pytest.mark.parametrize("name", KEEP_COPIES)
def test_what_is_written_between_rounds_also_reaches_an_algorithms_copies_of_idle_clients(name: str) -> None:
    class Masked(Plain):
        """Only a stale copy can move the pruned weights."""

        def on_after_backward(self) -> None:
            self.net[0].weight.grad[:2] = 0

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    strategy = KEEP_COPIES[name]()
    assert float(fit(strategy, seeded(Masked), 5, callbacks=[Zeroes()]).net[0].weight.detach()[:2].abs().max()) < 1e-6


def test_a_clustered_strategy_refuses_what_is_written_between_rounds() -> None:
    with pytest.raises(ValueError, match="weights were written between two rounds, which IFCAStrat"):
        fit(IFCAStrategy(num_clients=N, num_clusters=2, evaluate="clients"), seeded(Plain), callbacks=[Zeroes()])


class Stages(Plain):
    """An integer buffer says how far a curriculum is."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("stage", torch.tensor(0))
        self.seen: list[int] = []

    def on_fit_start(self) -> None:
        self.stage += 5

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.seen.append(int(self.stage))
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self) -> None:
        self.stage += 1


@pytest.mark.parametrize("strategy", [FedAvgStrategy(num_clients=N, cohort_size=2), GossipStrategy(num_clients=N)])
def test_integer_buffers_that_hooks_write_are_every_clients(strategy: Any) -> None:
    module = fit(strategy, Stages(), epochs=3)
    assert list(dict.fromkeys(module.seen)) == [5, 6, 7] and int(module.stage) == 8


def fill_once(trainer: pl.Trainer, module: Any) -> None:
    if trainer.current_epoch == 0:
        nn.init.ones_(module.net[0].weight)


def test_all_aggregators_of_modest_have_what_is_written() -> None:
    settings = {"sample_size": 8, "num_aggregators": 3, "success_fraction": 0.6, "clock": VirtualClock()}
    callbacks = [LambdaCallback(on_train_epoch_end=fill_once)]
    trainer = silent_trainer(MoDeSTStrategy(num_clients=12, **settings), callbacks=callbacks)
    trainer.fit(module := Classifier(lr=0.0), *loaders(clients(12, 8, 0)))
    torch.testing.assert_close(module.net[0].weight, torch.ones_like(module.net[0].weight))


class Shrinks(Plain):
    def on_train_epoch_end(self) -> None:
        self.net[0].weight.data *= 0.5


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize("precision", ["32-true", "64-true"])
@pytest.mark.parametrize("algorithm", [FedAvgStrategy, GossipStrategy, partial(MoDeSTStrategy, sample_size=3)])
def test_what_was_written_last_counts_when_a_run_goes_on(algorithm: Any, precision: str, tmp_path: Path) -> None:
    def trainer_of(epochs: int, **settings: Any) -> pl.Trainer:
        strategy = algorithm(num_clients=N, seed=0)
        return silent_trainer(strategy, max_epochs=epochs, precision=precision, num_sanity_val_steps=1, **settings)

    data, (whole, twice, resumed) = loaders(clients(N)), (seeded(Shrinks) for _ in range(3))
    trainer_of(2).fit(whole, *data)
    save = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)
    trainer = trainer_of(1, callbacks=[save], enable_checkpointing=True)
    for epochs in (1, 2):
        trainer.fit_loop.max_epochs = epochs
        trainer.fit(twice, *data)
    trainer_of(2).fit(resumed, *data, ckpt_path=tmp_path / "epoch=0.ckpt")
    assert torch.equal(vector(twice), vector(whole)) and torch.equal(vector(resumed), vector(whole))


# --------------------------------------------------------------------------------------------- freezing and snapshots


class FreezesLater(Plain):
    def on_train_epoch_start(self) -> None:
        if self.current_epoch == 1:
            self.at_freezing = vector(self.net[0].requires_grad_(False))

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=0.05)


def test_econtrol_leaves_a_layer_alone_once_it_is_frozen() -> None:
    module = fit(EControlStrategy(TopK(0.1), num_clients=N), seeded(FreezesLater), epochs=3)
    assert torch.equal(vector(module.net[0]), module.at_freezing)


class UnfreezesLater(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.net[0].requires_grad_(False)

    def on_train_epoch_start(self) -> None:
        self.net[0].requires_grad_(self.current_epoch >= 1)


class KeepsSnapshot(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.on_train_epoch_end()

    def on_train_epoch_end(self) -> None:
        self.old = copy.deepcopy(self.net[0]).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step(batch, batch_idx) + (self.net[0].weight - self.old.weight).square().sum()


@pytest.mark.parametrize(("kind", "limit"), [(UnfreezesLater, {"epochs": 2}), (KeepsSnapshot, {"max_steps": 1})])
def test_a_checkpoint_that_is_saved_after_the_fit_resumes_exactly(kind: Any, limit: Any, tmp_path: Path) -> None:
    fit(FedAvgStrategy(num_clients=N), seeded(kind), **limit).trainer.save_checkpoint(path := tmp_path / "end.ckpt")
    module, trainer = seeded(kind), silent_trainer(FedAvgStrategy(num_clients=N), max_epochs=3)
    trainer.fit(module, *loaders(clients(N), shuffle=False), ckpt_path=path)
    assert torch.equal(vector(module), vector(fit(FedAvgStrategy(num_clients=N), seeded(kind), 3)))


def test_the_epoch_hook_sees_the_global_model_if_max_steps_falls_between_two_rounds() -> None:
    class Looks(Plain):
        def on_train_epoch_end(self) -> None:
            self.seen = vector(self)

    module = fit(FedAvgStrategy(num_clients=N, local_steps=1, rounds_per_epoch=3), seeded(Looks), max_steps=2)
    assert torch.equal(module.seen, vector(module))


class Noisy(Plain):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("noise", torch.rand(()))

    def on_validation_end(self) -> None:
        NOISE[self.global_step] = float(self.trainer.callback_metrics["noise"])


NOISE: dict[int, float] = {}


def test_validation_after_resuming_draws_the_same_numbers(tmp_path: Path) -> None:
    def validated(**resume: Any) -> dict[int, float]:
        NOISE.clear()
        saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
        strategy = FedAvgStrategy(num_clients=N, local_steps=2)
        trainer = silent_trainer(strategy, max_epochs=2, callbacks=[saves], enable_checkpointing=True)
        trainer.fit(seeded(Noisy), *loaders(clients(N)), **resume)
        return {step: NOISE[step] for step in (2, 4)}

    assert validated() == validated(ckpt_path=tmp_path / "step=2.ckpt")


def test_a_replaced_layer_is_frozen_with_a_warning_only_if_no_optimizer_gets_it(tmp_path: Path) -> None:
    class Replaces(Plain):
        def on_train_epoch_end(self) -> None:
            self.net[0] = copy.deepcopy(self.net[0]).requires_grad_(True)

    class Retrains(Replaces):
        def on_train_epoch_start(self) -> None:
            self.trainer.optimizers = [torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.1)]

    with pytest.warns(UserWarning, match="no optimizer holds, so it is frozen"):
        fit(FedAvgStrategy(num_clients=N), Replaces())
    saves = {"callbacks": [ModelCheckpoint(tmp_path, save_on_train_epoch_end=True)], "enable_checkpointing": True}
    with pytest.raises(ValueError, match="were created during the fit"):
        fit(FedAvgStrategy(num_clients=N), Retrains(), **saves)


def test_a_replaced_snapshot_may_keep_dropout_layers_in_a_plain_list() -> None:
    class WithBaseline(Plain):
        def setup(self, stage: str) -> None:
            self.net.dropouts = [torch.nn.Dropout(0.1)]
            self.baseline = copy.deepcopy(self.net)

        def on_train_epoch_end(self) -> None:
            self.baseline = copy.deepcopy(self.net)

    with pytest.warns(UserWarning, match="no optimizer holds, so it is frozen"):
        module = fit(FedAvgStrategy(num_clients=N), WithBaseline())
    assert torch.equal(vector(module.baseline), vector(module.net))


def test_an_epoch_hook_may_replace_a_parameter_that_no_optimizer_holds() -> None:
    seen = set()

    class Standardized(Plain):
        def __init__(self) -> None:
            super().__init__()
            self.statistics = nn.ParameterDict({"mean": torch.zeros(())})

        def on_train_epoch_start(self) -> None:
            self.statistics.update({"mean": torch.tensor(self.current_epoch + 1.0)})

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            seen.add((self.current_epoch, self.statistics["mean"].item()))
            return super().training_step(batch, batch_idx)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.net.parameters(), lr=0.1)

    module = fit(FedAvgStrategy(num_clients=N), seeded(Standardized))
    assert seen == {(0, 1.0), (1, 2.0)} and module.statistics["mean"].item() == 2


class WithTeacher(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) + (self.net(batch[0]) - self.teacher(batch[0])).square().mean()


class UpdatesTeacher(pl.Callback):
    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        for slow, fast in zip(module.teacher.parameters(), module.net.parameters()):
            slow.data.lerp_(fast.data, 0.5)


class UpdatesItself(WithTeacher):
    def on_train_batch_end(self, *_: Any) -> None:
        UpdatesTeacher().on_train_batch_end(None, self)


class CallsHelper(pl.Callback):
    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        module.helper.on_train_batch_end(None, module)


class CallsMethod(pl.Callback):
    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        module.update_teacher()
        trainer.should_stop |= bool(outputs["loss"] == 0)  # true only in a trial


class HasHelper(WithTeacher):
    helper = UpdatesTeacher()

    def update_teacher(self) -> None:
        self.helper.on_train_batch_end(None, self)


@pytest.mark.parametrize("callback", [UpdatesTeacher, CallsHelper, CallsMethod])
@pytest.mark.parametrize("name", ["fedavg", "gossip"])
def test_a_callback_updates_each_clients_teacher_as_the_module_would(name: str, callback: type) -> None:
    found = fit(STRATEGIES[name](), seeded(HasHelper), callbacks=[callback()])
    assert torch.equal(vector(found), vector(fit(STRATEGIES[name](), seeded(UpdatesItself))))


def test_a_callback_that_only_reads_a_teacher_runs_once_per_trainer_step() -> None:
    class Sums(pl.Callback):
        def __init__(self) -> None:
            self.calls = torch.zeros(())

        def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
            self.calls.add_(bool([*module.teacher.parameters()]))

    module = fit(STRATEGIES["gossip"](), seeded(WithTeacher), callbacks=[sums := Sums()])
    assert sums.calls == module.global_step


@pytest.mark.parametrize(("interval", "warns"), [(2, True), (1.0, False)])
def test_a_validation_that_writes_into_the_last_rounds_model_warns(interval: Any, warns: bool, recwarn: Any) -> None:
    class Writes(Plain):
        def validation_step(self, batch: Any, batch_idx: int) -> None:
            next(self.parameters()).data.mul_(0.5)

    fit(STRATEGIES["fedavg"](), seeded(Writes), val_check_interval=interval)
    assert any("replace what clients have trained" in str(each.message) for each in recwarn) == warns


def test_trying_out_a_hook_leaves_no_trace_in_the_callbacks_own_average() -> None:
    class Averages(pl.Callback):
        def __init__(self, module: nn.Module) -> None:
            self.average = copy.deepcopy(module).requires_grad_(False)

        def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
            for slow, fast in zip(self.average.parameters(), module.parameters()):
                slow.data.lerp_(fast.data, 0.1)

    callback = Averages(module := seeded(WithTeacher))
    fit(STRATEGIES["gossip"](), module, callbacks=[callback])
    assert torch.equal(vector(callback.average.teacher), vector(module.teacher))


def test_nor_in_an_average_that_a_closure_keeps() -> None:
    module = seeded(WithTeacher)
    average = {name: each.detach().clone() for name, each in module.named_parameters()}

    class Averages(pl.Callback):
        def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
            for name, fast in module.named_parameters():
                average[name].lerp_(fast.data, 0.1)

    fit(STRATEGIES["gossip"](), module, callbacks=[Averages()])
    assert all(torch.equal(average[name], each) for name, each in module.teacher.named_parameters("teacher"))


class UpdatesInStep(WithTeacher):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        UpdatesTeacher().on_train_batch_end(None, self)
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("kind", [WithTeacher, UpdatesItself, UpdatesInStep])
def test_a_large_frozen_base_does_not_affect_a_teacher(kind: type) -> None:
    small, large = seeded(kind), seeded(kind)
    large.base = nn.Linear(200, 200).requires_grad_(False)
    for module in (small, large):
        fit(DFedSAMStrategy(num_clients=N), module, callbacks=[UpdatesTeacher()] * (kind is WithTeacher))
    del large.base
    assert torch.equal(vector(large), vector(small))


FLAGS = {
    "bool": lambda: False,
    "integer buffer": lambda: nn.Buffer(torch.tensor(0)),
    "parameter": lambda: nn.Parameter(torch.tensor(0), requires_grad=False),
    "float buffer": lambda: nn.Buffer(torch.tensor(0.0)),
}


@pytest.mark.parametrize("cohort_size", [1, N])
@pytest.mark.parametrize("flag", FLAGS)
def test_a_late_client_that_initializes_trained_weights_warns(flag: str, cohort_size: int, recwarn: Any) -> None:
    class Initializes(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            if not self.is_ready:
                next(self.net.parameters()).data.fill_(batch[0].mean())
                self.is_ready = flag == "bool" or self.is_ready.fill_(1)
            return super().training_step(batch, batch_idx)

    (module := seeded(Initializes)).is_ready = FLAGS[flag]()
    fit(FedAvgStrategy(num_clients=N, cohort_size=cohort_size, seed=0), module)
    heard = " ".join(str(each.message) for each in recwarn)
    assert ("has set its own 'is_ready'" in heard) == (cohort_size < N and flag != "float buffer")
    assert "lags behind" not in heard


@pytest.mark.parametrize(("cohort_size", "averages"), [(1, True), (N, True), (1, False)])
def test_so_does_one_whose_hook_restarts_an_average(cohort_size: int, averages: bool, recwarn: Any) -> None:
    class Averages(Plain):
        def on_train_batch_end(self, *_: Any) -> None:
            self.average.update_parameters(self.net) if averages else self.average.n_averaged.add_(1)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.net.parameters(), 0.1)

    module = seeded(Averages)
    module.average = torch.optim.swa_utils.AveragedModel(module.net)
    fit(FedAvgStrategy(num_clients=N, cohort_size=cohort_size, seed=0), module)
    heard = " ".join(str(each.message) for each in recwarn)
    assert ("has set its own 'n_averaged'" in heard) == (cohort_size < N and averages)


def test_a_counter_of_the_step_beside_an_ordinary_average_does_not(recwarn: Any) -> None:
    class Averages(Plain):
        steps = 0

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            self.steps += 1
            return super().training_step(batch, batch_idx)

        def on_train_batch_end(self, *_: Any) -> None:
            self.average.lerp_(next(self.net.parameters()).detach().norm(), 0.1)

    (module := seeded(Averages)).register_buffer("average", torch.zeros(()))
    fit(FedAvgStrategy(num_clients=N, cohort_size=1, seed=0), module)
    assert module.average > 0 and not any("not sampled before" in str(each.message) for each in recwarn)
