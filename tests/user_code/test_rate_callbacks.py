"""A callback that sets the learning rate keeps its numbers per client; one that observes counts over all clients."""

import warnings
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, samples, silent_trainer
from lightning.pytorch.demos.boring_classes import BoringModel
from marks import ignore_checkpoint_notices
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.data import ClientLoaders, FederatedDataset

CLIENTS, BATCH = 4, 4


def set_rate(trainer, seen):
    trainer.optimizers[0].param_groups[0]["lr"] = 0.5 * (1 - seen / 50)


class BySteps(pl.Callback):
    """The reference for equally large clients."""

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        set_rate(trainer, BATCH * trainer.global_step)


class AtTheEnd(pl.Callback):
    seen = 0

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.seen += len(batch[0])
        set_rate(trainer, self.seen)


class AtTheStart(pl.Callback):
    def __init__(self):
        self.seen = 0

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        set_rate(trainer, self.seen)
        self.seen += len(batch[0])

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


class Observer(pl.Callback):
    seen = 0

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.seen += len(batch[0])
        self.rate = trainer.optimizers[0].param_groups[0]["lr"]


class OncePerStep(Observer):
    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        set_rate(trainer, self.seen)


class BeforeTheUpdate(Observer):
    def on_before_optimizer_step(self, trainer, pl_module, optimizer):
        set_rate(trainer, self.seen)


class CountsFirst(pl.Callback):
    seen = 0

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.seen += len(batch[0])

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        set_rate(trainer, self.seen + 0 * len(batch[0]))


class Nested(pl.Callback):
    def __init__(self):
        self.state = SimpleNamespace(counts={"train.samples": torch.zeros(())})

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.state.counts["train.samples"] += len(batch[0])
        set_rate(trainer, float(self.state.counts["train.samples"]))


class InAList(pl.Callback):
    def __init__(self):
        self.counts, self.log_of_rates = [0, np.zeros(1)], []

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.counts[0] += len(batch[0])
        self.counts[1] += len(batch[0])
        set_rate(trainer, (self.counts[0] + self.counts[1].item()) / 2)
        self.log_of_rates.append(trainer.optimizers[0].param_groups[0]["lr"])


class OwnScheduler(pl.Callback):
    def on_train_start(self, trainer, pl_module):
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(trainer.optimizers[0], lambda step: 1 - BATCH * step / 50)

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        if len(batch[0]):
            self.scheduler.step()


class InTheModule(pl.Callback):
    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        set_rate(trainer, getattr(pl_module, "seen", 0))
        pl_module.seen = getattr(pl_module, "seen", 0) + len(batch[0])


def fit(*callbacks, sizes=(8,) * CLIENTS, resume=None, save=None, epochs=3, devices=1, **options):
    torch.manual_seed(0)
    module = FastClassifier(norm=False, dropout=0.0, lr=0.5)
    shards = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    strategy = FedAvgStrategy(num_clients=len(sizes), seed=1, **options)
    trainer = silent_trainer(strategy, devices, max_epochs=epochs, callbacks=[*callbacks])
    trainer.fit(module, DataLoader(FederatedDataset(samples(sum(sizes)), shards), BATCH), ckpt_path=resume)
    if save is not None:
        trainer.save_checkpoint(save)
    return torch.nn.utils.parameters_to_vector(module.parameters()).detach()


@pytest.mark.filterwarnings("error:.*counts over all clients", "error:.*different learning rates")
@pytest.mark.parametrize(
    "kind", [AtTheEnd, AtTheStart, OncePerStep, BeforeTheUpdate, CountsFirst, Nested, InAList, OwnScheduler]
)
def test_a_schedule_by_samples_is_that_of_one_client(kind):
    assert torch.equal(fit(kind()), fit(BySteps()))


@pytest.mark.parametrize("kind", [AtTheEnd, CountsFirst])
def test_also_with_vectorized_clients(kind):
    torch.testing.assert_close(fit(kind(), clients_per_step=CLIENTS), fit(BySteps()))


def test_assigning_the_same_rate_counts_as_setting_it():
    class Drops(Observer):
        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            trainer.optimizers[0].param_groups[0]["lr"] = pl_module.hparams.lr if self.count(trainer) < 12 else 0.0

        def count(self, trainer):
            return self.seen

    class DropsBySteps(Drops):
        def count(self, trainer):
            return BATCH * trainer.global_step

    assert torch.equal(fit(Drops()), fit(DropsBySteps()))


def test_a_schedule_by_epoch_reads_the_mean():
    class ByEpoch(Observer):
        def on_train_epoch_start(self, trainer, pl_module):
            set_rate(trainer, self.seen)
            rates.append(trainer.optimizers[0].param_groups[0]["lr"])

    rates = []
    fit(ByEpoch())
    assert rates == pytest.approx([0.5, 0.42, 0.34])


def test_an_observer_counts_over_all_clients_and_a_schedule_ends_with_one_clients_count():
    class Running(Observer):
        def on_train_epoch_end(self, trainer, pl_module):
            totals.append(self.seen)

    totals, schedule = [], AtTheEnd()
    fit(Running(), schedule)
    assert (totals, schedule.seen) == ([32, 64, 96], 24)


def test_a_growing_list_logs_all_clients():
    fit(schedule := InAList())
    assert len(schedule.log_of_rates) == 6 * CLIENTS


def test_a_replaced_dictionary_counts_per_client_again():
    class Restarts(pl.Callback):
        def on_train_epoch_start(self, trainer, pl_module):
            self.state = {"seen": 8 * trainer.current_epoch}

        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            set_rate(trainer, self.state["seen"])
            self.state["seen"] += len(batch[0])

    assert torch.equal(fit(Restarts()), fit(BySteps()))


def test_a_count_in_a_closure_gets_a_warning():
    def hook(trainer, pl_module, outputs, batch, batch_idx):
        sizes.append(len(batch[0]))
        set_rate(trainer, sum(sizes))

    sizes = []
    with pytest.warns(UserWarning, match="LambdaCallback has set different learning rates"):
        fit(pl.callbacks.LambdaCallback(on_train_batch_end=hook), epochs=1)


UNEQUAL = {"sizes": (4, 12, 8, 6, 10, 8), "cohort_size": 2, "epochs": 4}


def test_unequal_sampled_clients_count_as_in_the_module():
    assert torch.equal(fit(AtTheStart(), **UNEQUAL), fit(InTheModule(), **UNEQUAL))


@ignore_checkpoint_notices
@pytest.mark.parametrize("kind", [AtTheStart, AtTheEnd, Nested, InAList])
def test_a_resumed_schedule_continues_for_trained_and_untrained_clients(kind, tmp_path):
    fit(kind(), save=tmp_path / "last.ckpt", **UNEQUAL | {"epochs": 1})
    assert torch.equal(fit(kind(), resume=tmp_path / "last.ckpt", **UNEQUAL), fit(kind(), **UNEQUAL))


def test_a_callback_that_sets_the_rate_only_later_is_named_once():
    class Late(Observer):
        def on_train_epoch_end(self, trainer, pl_module):
            set_rate(trainer, self.seen / 10)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit(Late())
    assert sum("Late.seen counts over all clients" in str(each.message) for each in caught) == 1


@pytest.mark.integration
def test_the_isolation_check_finds_no_leak():
    check = IsolationCheck(2, timeout=60)
    fit(AtTheStart(), check, epochs=1)
    assert len(check.compared) == 2


def on_two_ranks():
    return fit(AtTheStart(), devices=2, **UNEQUAL)


@pytest.mark.integration
def test_two_ranks_equal_one():
    torch.testing.assert_close(run_ranks(2, on_two_ranks)[0], fit(AtTheStart(), **UNEQUAL))


@pytest.mark.parametrize("sizes", [(2, 5), (3, 3)])
def test_a_rate_that_unequal_clients_set_after_their_step_warns(sizes, recwarn):
    class Decays(BoringModel):
        steps = 0

        def on_train_batch_end(self, *_):
            self.steps += 1
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 / self.steps

    data = ClientLoaders([DataLoader(torch.ones(size, 32)) for size in sizes])
    silent_trainer(FedAvgStrategy(), max_epochs=2).fit(Decays(), data)
    assert any("at the last one's" in str(each.message) for each in recwarn) == (sizes[0] != sizes[1])
