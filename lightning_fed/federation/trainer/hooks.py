"""What Lightning calls during a run, once the federation is set up: data, local steps and evaluation."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from typing_extensions import override

from lightning_fed._lightning import Trainer, TrainerFn, _augment_message, move_data_to_device
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checkpoints.settings import require_equal
from lightning_fed.federation.checkpoints.unfinished_epoch import finish_epoch
from lightning_fed.federation.checks.out_of_memory import explain_out_of_memory
from lightning_fed.federation.data.data_checks import require_common_dataset, require_same_classes, require_same_plan
from lightning_fed.federation.data.own_splits import own_split_loaders
from lightning_fed.federation.data.training_data import SourceSetup, unwrap, uses_indices
from lightning_fed.federation.elastic.store import expect_return
from lightning_fed.federation.extensions.sharding.module import sharded_state, whole_state
from lightning_fed.federation.extensions.sites.data import site_loaders
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.loader import (
    batching_of,
    check_shards,
    client_shards,
    federated_loader,
    order_of,
)
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.numbering import apply_numbering, check_files, client_ids_of
from lightning_fed.federation.plan.pacing import PacedSampler, Pacing
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.client_sources import PlanLoader
from lightning_fed.federation.plan.sources.loaders import nominal_size
from lightning_fed.federation.rounds.consensus import consensus_distance, refresh_consensus, warn_of_last_model
from lightning_fed.federation.rounds.evaluation import shard_for_evaluation
from lightning_fed.federation.rounds.evaluation_data import (
    HostedLoaders,
    divide_minibatches,
    has_plain_order,
)
from lightning_fed.federation.steps.replicas import weigh_loss
from lightning_fed.federation.trainer.callback_roles import assign_roles
from lightning_fed.federation.trainer.checkpoint_hooks import CheckpointHooks


class FederationHooks(CheckpointHooks):
    """Lightning's hooks of a strategy, each handed on to the room that does the work."""

    # ------------------------------------------------------------------------------------------------------------- data

    @override
    def process_dataloader(self, dataloader: object) -> object:
        """Give a training loader the client-aware sampler, and let ranks share an evaluation loader's samples."""
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        if trainer.predicting and not (self.evaluate == "personal" and isinstance(dataloader, ClientLoaders)):
            return dataloader
        ranks, has_own_data = self.federation.ranks, self.federation.policy.data == "own"
        if trainer.training:
            data = unwrap(dataloader, self.num_clients, joins=not has_own_data)
            return self._training_loader(site_loaders(data, self.federation) if has_own_data else data, trainer)
        if isinstance(dataloader, ClientLoaders):
            return HostedLoaders(dataloader, self.federation)
        if self.evaluate == "personal" and not has_own_data:
            return own_split_loaders(dataloader, self._training_data, trainer, self.federation)
        if isinstance(dataloader, DataLoader) and has_plain_order(dataloader):
            if len({*ranks.site.gather_plain(len(dataloader.dataset))}) > 1:  # type: ignore[arg-type]
                return dataloader  # the user has divided the samples
            return shard_for_evaluation(dataloader, ranks.site.world_size, ranks.site.global_rank, self.evaluate)
        return divide_minibatches(dataloader, self.federation)

    def _training_loader(self, dataloader: Any, trainer: Trainer) -> object:
        """Plan the rounds for the user's data, and return the loader of joint steps."""
        apply_numbering(dataloader, self.federation.numbers_by_size)
        self.federation.client_ids = None if self.federation.ranks.are_sites else client_ids_of(dataloader)
        check_files(self, self.federation.client_ids)
        indexed = uses_indices(dataloader, self._resumed)
        batch_size, shuffle, drop_last = (
            batching_of(dataloader) if indexed else (nominal_size(dataloader), False, False)
        )
        self._order = order_of(dataloader) if indexed else ""
        work = LocalWork(
            batch_size=batch_size,
            local_epochs=self.federation.epochs_per_turn,
            local_steps=self.federation.steps_per_turn,
            accumulate=trainer.accumulate_grad_batches,
            shuffle=shuffle,
            drop_last=drop_last,
            ranks_per_client=len(self.layout.ranks_of(self.exchange.host)),
            replica=self.layout.replica_of_rank(self.global_rank),
            phases=len(self.federation.algorithm.phases),
            turns=self.federation.whole_turns,
        )
        legacy_order = self.federation.legacy_data_order
        planned: list[Any]  # for each client, a sequence of as many samples as its minibatches are planned for
        if indexed:
            require_common_dataset(self.federation, dataloader.dataset)
            require_same_classes(self.federation, dataloader)
            planned = client_shards(dataloader.dataset, self.num_clients, self.seed, sort=not legacy_order)
            check_shards(planned, work)
            sources, self.shards = None, planned
        else:
            setup = SourceSetup(self.federation, trainer, work, self.fit.epoch_limit.of_user(trainer), self._resumed)
            sources, self.shards = setup.open(dataloader)
            planned = [range(batches * work.client_batch_size) for batches in sources.batches]
            self.exchange.deals_evenly = False  # a client stays on the rank that has its source
        self.federation.sources = sources
        rounds = self.rounds_per_epoch if isinstance(self.rounds_per_epoch, int) else work.rounds_per_pass(planned)
        work, rounds = self.fit.epoch_limit.apply(trainer, work, rounds, max(map(len, planned)))
        mine = self._data_settings(work, rounds)
        require_same_plan(self.federation, {name: mine[name] for name in mine if not name.startswith("minibatches")})
        if self._resumed is not None:
            require_equal(self._resumed.header["settings"], mine, str(self._resumed.path))
            self.federation.epoch_start = self._resumed.epoch_start(rounds)
            self._resumed = None
        for extension in self.federation.extensions:
            extension.before_sampler()
        self.sampler = self.make_sampler(
            dataloader,
            shards=planned,
            clients=self.exchange.clients,
            work=work,
            cohorts_of=self.federation.cohorts_of,
            seed=self.seed,
            rounds_per_epoch=rounds,
            next_position=self.next_position,
            takes_part=self.federation.takes_part,
            share_of=self.exchange.share_of,
            foresees=not self.participation.looks,
            epoch_start=partial(getattr, self.federation, "epoch_start"),
            turns=partial(getattr, self.federation, "turns"),
            turns_in=None if self.federation.has_even_turns else self.federation.turns_in,
            counted=self.federation.counted_turns,
            order=getattr(dataloader.sampler, "order", None) if indexed else None,
            indexed=indexed,
        )
        self.sampler.advances_idle_clients = legacy_order
        self.sampler.pads_rounds = self.participation.may_be_empty
        self.fit.epoch_limit.cap_validation_interval(trainer, self.sampler.max_steps_per_epoch)
        if sources is not None:
            self._training_data, self._labels = sources.dataset, None
            return PlanLoader(dataloader, sources, self.sampler)
        loader = federated_loader(dataloader, self.sampler, self.seed)
        self._training_data, self._labels = loader.dataset, None
        return loader

    def make_sampler(self, loader: DataLoader[Any], **plan: Any) -> ClientBatchSampler:
        """What draws the clients' minibatches, instead of the sampler of the user's loader."""
        if isinstance(self.participation, Pacing):
            return PacedSampler(self.participation, [not phase.after_mix for phase in self.federation.phases], **plan)
        return ClientBatchSampler(**plan)

    def next_position(self) -> tuple[int, int]:
        """The round that the federation has reached, and how many of its joint steps are done."""
        return self.round, self.joint_index

    @override
    def batch_to_device(self, batch: Any, device: torch.device | None = None, dataloader_idx: int = 0) -> Any:
        transfer = super().batch_to_device
        if not isinstance(batch, JointBatch) or not self.fit.has_joint_step:
            return transfer(batch, device, dataloader_idx)
        federation, hooks, device = self.federation, self.fit.joint_step.hooks, device or self.root_device
        if federation.sources is not None and federation.local_privacy is None:
            federation.sources.load(batch, federation.sampler)
            batch.replace(self.precision_plugin.convert_input, one_by_one=True)
        if device.type != "cpu" and not hooks.transfer.are_in_use:  # else each client's turn moves its minibatch
            batch.replace(lambda data: move_data_to_device(data, device), one_by_one=False)
        federation.joint_batch = batch
        return hooks.callbacks.show(batch)

    # -------------------------------------------------------------------------------------------------- local steps

    @property
    @override
    def handles_gradient_accumulation(self) -> bool:
        """Clients accumulate one by one, so every joint step has to come by :meth:`optimizer_step`.

        It does if this is True, and at the end of an epoch if it is False, where Lightning then counts a step.
        """
        return self.lightning_module is None or not self.lightning_module.trainer.is_last_batch

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """A joint step: the closure and the optimizer's step for each client that has work."""
        assert self.lightning_module is not None
        plain_step = super().optimizer_step

        def step(optimizer: Optimizer, *arguments: Any, **kwargs: Any) -> Any:
            with self.bank.training.entries.watch(optimizer), self.fit.joint_step.local.by_lightning():
                return plain_step(optimizer, *arguments, **kwargs)

        if not self.lightning_module.automatic_optimization or self.fit.joint_step.hooks.is_stepping:
            return step(optimizer, closure, model, **kwargs)
        if self.fit.joint_step.runs_clients:
            self.fit.joint_step.check_nested_step()
            return step(optimizer, closure, model, **kwargs)

        def lightning(closure: Callable[[], Any]) -> None:
            step(optimizer, closure, model, **kwargs)

        return self.fit.joint_step.run_automatic(optimizer, closure, super().training_step, lightning)

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        assert self.lightning_module is not None
        step = super().training_step
        if self.lightning_module.automatic_optimization:
            return self.fit.joint_step.local.training_step(step, *args[1:], **kwargs)
        return self.fit.joint_step.run_manual(step, *args[1:], **kwargs)

    @override
    def backward(self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any) -> Tensor:
        backward = super().backward
        local, sharding = self.fit.joint_step.local, self.federation.sharding
        if sharding is not None and local.part is not None and not local.module.automatic_optimization:
            weigh_loss(closure_loss, local.part.weight, sharding)
        return local.backward(lambda: backward(closure_loss, optimizer, *args, **kwargs))

    @override
    def on_exception(self, exception: BaseException) -> None:
        self.fit.patches.close()  # those for the callbacks' `on_exception`, which Lightning has called by now
        if self.lightning_module is not None:
            explain_out_of_memory(exception, self.federation, self.lightning_module)
        if isinstance(exception, (SystemExit, KeyboardInterrupt)):  # Lightning's SIGTERMException is the former
            expect_return()
        for extension in self.federation.extensions:
            extension.on_exception(exception)
        _augment_message(
            exception,
            pattern="Expected more than 1 value per channel when training",
            new_message="BatchNorm cannot train on one sample, and a client has a minibatch of one: set drop_last=True "
            "in the training loader, which leaves out the last, smaller minibatch of a pass, or use GroupNorm.",
        )

    # ------------------------------------------------------------------------------------- evaluation and the export

    def refresh_consensus(self) -> None:
        """Make the module the consensus model of the rows as they are now; a collective call."""
        refresh_consensus(self.federation)

    def consensus_distance(self) -> float:
        """``sqrt(mean_i ||x_i - x_bar||^2)`` over all clients' parameters, x_bar their mean; a collective call.

        Of clients that keep no rows: over the last cohort, as it was when its round ended. In an elastic federation:
        over this rank's clients, around the consensus model that this rank has.
        """
        return consensus_distance(self.federation)

    @override
    def on_train_start(self) -> None:
        assign_roles(self.fit, self.fit.joint_step.module)
        finish_epoch(self.fit.running)

    @override
    def on_train_end(self) -> None:
        self.refresh_consensus()  # an elastic fit may end in the middle of a round

    @override
    def on_validation_start(self) -> None:
        assert self.lightning_module is not None
        if self.lightning_module.trainer.state.fn == TrainerFn.FITTING:
            self.refresh_consensus()

    @override
    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.step(self._gathering(super().validation_step), *args, **kwargs)

    @override
    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.step(self._gathering(super().test_step), *args, **kwargs)

    @override
    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.predict(self._gathering(super().predict_step), *args, **kwargs)

    def _gathering(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The step, with the weights of a sharded client gathered as it needs them."""
        sharding = self.federation.sharding
        return step if sharding is None else lambda *args, **kwargs: sharding.run(partial(step, *args, **kwargs))

    @override
    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        if (sharding := self.federation.sharding) is not None:
            assert self.lightning_module is not None
            checkpoint = {"state_dict": sharded_state(checkpoint["state_dict"], self.lightning_module, sharding)}
        super().load_model_state_dict(checkpoint, strict)

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        state = self._state_of_consensus()
        for name in [name for name in state if name.startswith(f"{AUXILIARY}.")]:
            del state[name]
        return (
            state
            if self.federation.sharding is None
            else whole_state(state, self.federation.sharding, self.is_global_zero)
        )

    def _state_of_consensus(self) -> dict[str, Any]:
        assert self.lightning_module is not None
        if self.federation.has_bank and self.lightning_module.trainer.state.fn == TrainerFn.FITTING:
            bound = self.bank.bound
            way_out = "save with every_n_epochs (resuming is exact in both cases)"
            warn_of_last_model(self.federation, "a checkpoint", way_out)
            with self.fit.between_steps.engine_at_work():
                with self.bank.keeping_edits() if self.lightning_module.trainer.state.finished else nullcontext():
                    self.refresh_consensus()
                state = self.bank.state_dict()
                if bound is not None:
                    self.bank.bind_client(bound)
            return state
        return self.lightning_module.state_dict()

    @override
    def teardown(self) -> None:
        """Leave an ordinary module with the consensus weights; the rows stay, for a later fit or evaluation."""
        if self.federation.has_bank:
            if self.federation.consensus_is_stale and self.world_size == 1:
                self.refresh_consensus()
            self.bank.export()
            self.bank.to(torch.device("cpu"))
        if self.federation.sources is not None:
            self.federation.sources.close(*self.next_position())
        self.fit.epoch_limit.give_back()
        self.fit.folders.release()
        super().teardown()
