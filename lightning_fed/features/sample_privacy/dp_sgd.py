"""DP-SGD in a federation: Poisson minibatches, private gradients, and each client's budget."""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.direct_logs import LoggingBy
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.checks import check_kinds
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.features.sample_privacy.accountants import Accountants, PerClientAccountants
from lightning_fed.features.sample_privacy.budget import Budget
from lightning_fed.features.sample_privacy.checks import (
    check_layers,
    check_rules,
    check_strategy,
    check_trainer,
    log_with_warning,
    reject,
)
from lightning_fed.features.sample_privacy.gradients import SampleGradients, Step, run_for_side_effects
from lightning_fed.features.sample_privacy.independence import Trial, without_dropout
from lightning_fed.features.sample_privacy.ledger import Ledger
from lightning_fed.features.sample_privacy.mechanism import ClippedSum, LossWithGradients
from lightning_fed.features.sample_privacy.poisson import (
    PoissonBatch,
    PoissonDataset,
    client_data,
    hosted_loaders,
    loader_problem,
    poisson_loader,
)
from lightning_fed.features.sample_privacy.step_state import StepState
from lightning_fed.federation.checks.settings import check_optimizers_are_known
from lightning_fed.federation.clients.values import marks_of
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.data_generators import DataGenerators
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.secret import SECRET_BYTES, Secret
from lightning_fed.federation.privacy_options import SampleLevelPrivacy, SpentByModule, warn_of_new_buffers
from lightning_fed.federation.steps.hooks_in_use import END, IN_A_STEP, START, has_transfer_hooks, is_in_use
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.shared_values import parameters_of
from lightning_fed.module_state.snapshot import Usage, tensors_in
from lightning_fed.second_pass import ignore_log, transferred, untraced

CHECKPOINT = "budget-exhausted.ckpt"
TRIED_CLIENTS = 3  # of a rank, on whose samples the step is tried; one alone may have a single class
MAX_TRIAL_GAP = 64  # local steps of a rank between later trials, which are more frequent at first


class DPSGD(Extension):
    """The :class:`~lightning_fed.federation.plan.local_privacy.LocalPrivacy` of a strategy with ``sample_privacy``.

    Each rank draws a new secret for each fit, and neither sends nor saves it, so a resumed run never repeats noise.

    Raises:
        ValueError: if an option of the strategy would void the guarantee.
    """

    _earlier_steps = 0  # of the module's earlier fits, whose noise a `secret_seed` must not repeat

    def __init__(self, privacy: SampleLevelPrivacy, strategy: FederatedStrategy) -> None:
        check_kinds(SampleLevelPrivacy, sample_privacy=privacy)
        check_strategy(strategy, privacy)
        self.privacy = privacy
        self.federation: Federation = strategy.federation
        kind = PerClientAccountants if privacy.noise_per_client else Accountants
        self.accountants = kind(privacy.noise_multiplier, privacy.delta)
        self._trained: LightningModule | None = None
        self._ledger: Ledger | None = None  # of the last fit at a site

    @cached_property
    def _spent(self) -> SpentByModule:
        """The accountants of earlier fits."""
        return SpentByModule()

    # -------------------------------------------------------------------------------------------------------- set-up

    def connect(self, module: LightningModule) -> None:
        self._secret = Secret.draw(self.privacy.secret_seed)
        self._seed_after(self._earlier_steps)
        self._is_exhausted = False
        self._has_side_effects = self._hooks_keep_state = False
        self._has_nonfinite: Tensor | bool = False
        self._usage = Usage()
        self._tried: set[int] = set()
        self._steps, self._next_trial = 0, float(TRIED_CLIENTS)
        self._stepped: set[int] = set()  # in the present joint step

    def _seed_after(self, steps: int) -> None:
        """Change a seeded secret in place, since a loader may have it already."""
        if self.privacy.secret_seed is not None:
            first, self._earlier_steps = Secret.draw(self.privacy.secret_seed), steps
            self._secret.key = first.generator(Stream.PRIVACY, steps).bytes(SECRET_BYTES) if steps else first.key

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        self._has_clients = False  # a `setup` hook may load the data before they and the checkpoint exist
        self._is_fitting = trainer.state.fn == TrainerFn.FITTING
        if self.federation.ranks.are_sites and self._is_fitting:
            last, self._ledger = self._ledger, Ledger(self.privacy, self.accountants, self.federation, trainer)
            if last is not None and trainer.lightning_module is self._trained:
                self._ledger.account = last.account

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if self._ledger is not None and self._is_fitting:
            self._ledger.on_load_checkpoint(checkpoint)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if self._ledger is not None:
            self._ledger.on_save_checkpoint(checkpoint)

    def reset(self, module: LightningModule) -> None:
        """A module that goes on training keeps what it has spent, also in a new Trainer or from other weights."""
        self._set_aside()
        self.accountants.reset(num_clients := self.federation.num_clients)
        if (earlier := self._spent.get(module)) is not None:
            epsilons, has_limit = earlier.epsilons(), self.privacy.max_epsilon or self.privacy.target_epsilon
            if len(epsilons) == num_clients and (module is self._trained or not has_limit):
                self.accountants.load_state(earlier.state())
            elif epsilons.any() and module.trainer.ckpt_path is None:
                rank_zero_warn(
                    f"Epsilon starts from zero, although this module has spent up to {epsilons.max():.4g} in earlier "
                    "fits. Add that and its delta, or keep one strategy and the same clients for each module."
                )
        self._trained, self._has_clients = module, True
        self._seed_after(self.accountants.total_steps())

    def _set_aside(self) -> None:
        if self._trained is not None:
            self._spent[self._trained] = deepcopy(self.accountants)

    def continue_with(self, accountants: Accountants, module: LightningModule) -> None:
        """Take over what other processes have spent on training a module."""
        self._set_aside()
        self.accountants, self._trained = accountants, module

    @property
    def seed(self) -> int:
        """Secret, like all randomness that acts on samples."""
        return self._secret.seed(Stream.LOCAL_STEP)

    def training_loader(self, data: Any, plan_rounds: Callable[[], object]) -> object:
        """Plan the rounds as without privacy, and return a loader of Poisson samples; a collective call."""
        federation = self.federation
        is_parallel = federation.ranks.world_size > federation.layout.num_hosts
        reject((is_parallel, "several ranks per site", "Start one rank at each site"))
        self._raise_on_all("" if isinstance(data, ClientLoaders) else loader_problem(data))
        if self._ledger is not None and self._has_clients:
            self._ledger.announce()
        plan_rounds()
        loaders = hosted_loaders(data, federation)
        self._raise_on_all(next(filter(None, map(loader_problem, loaders.values())), ""))
        self._budget = Budget(self.privacy, self.accountants, federation)
        self._data = client_data(loaders, federation, self._budget.per_pass)
        self._raise_on_all(self._samples_problem())
        return poisson_loader(data, PoissonDataset(self._data, self._secret), loaders[min(loaders)], federation)

    def before_sampler(self) -> None:
        if self._ledger is not None and self._has_clients:
            self._ledger.open()

    def _samples_problem(self) -> str:
        largest = max(len(data.indices) for data in self._data.values())
        if self.privacy.delta >= 1 / largest:
            return (
                f"delta={self.privacy.delta} is not below 1/{largest}, so it would permit publishing one of a client's "
                f"{largest} samples. Lower delta."
            )
        if self.federation.sources is None and np.bincount(np.concatenate(self.federation.shards)).max() > 1:
            return "sample_privacy accounts for each sample once, but the partition repeats some. Use disjoint shards."
        return ""

    def _raise_on_all(self, problem: str) -> None:
        if problem := next(filter(None, self.federation.ranks.gather_plain(problem)), ""):
            raise ValueError(problem)

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        module, privacy = local.module, self.privacy
        check_trainer(module, privacy)
        check_layers(module, local.bank.parameters)
        is_frozen = not all(parameter.requires_grad for parameter in local.bank.parameters)
        reject((is_frozen, "unfreezing parameters during a fit", "Unfreeze them before it"))
        parameters = parameters_of(module.trainer.optimizers[0])
        self._local, self._gradients = local, SampleGradients(module, parameters, privacy.loss_reduction == "sum")
        owners = filter(has_transfer_hooks, [getattr(module.trainer, "datamodule", None)])
        self._transfer_generators = DataGenerators(*owners, skip=(Dataset, DataLoader))
        rank_zero_info(
            f"Sample-level differential privacy: fed/sample_epsilon is the largest epsilon of a client at delta="
            f"{privacy.delta}. Training metrics are not private, so they are not logged (docs/guides/privacy.md)."
        )
        if privacy.secret_seed is not None:
            rank_zero_info("Noise and minibatches are a function of secret_seed: do not release this model.")
        self._has_clients = True
        if self._ledger is not None and module.trainer.train_dataloader is not None:
            self._ledger.open()
        for hook in (*IN_A_STEP, "on_train_epoch_start", "on_train_epoch_end"):
            if is_in_use(hook, module):
                stack.enter_context(Patch(module, hook, partial(self._warn_of_writes, hook, getattr(module, hook))))
        end_epoch = partial(self._end_epoch, module, module.on_train_epoch_end)
        stack.enter_context(Patch(module, "on_train_epoch_end", end_epoch))
        loop = module.trainer.fit_loop
        stack.enter_context(Patch(loop, "on_run_start", partial(self._start_run, loop.on_run_start)))
        hooks = cast(FederatedStrategy, module.trainer.strategy).fit.joint_step.hooks
        self._start_hooks: Callable[[ClientBatch], bool] = hooks.call_start
        for hook, name, call in ((START, "call_start", self._watch_start_hooks), (END, "call_end", hooks.call_end)):
            stack.enter_context(Patch(hooks, name, partial(self._warn_of_writes, hook, call)))

    def check_training(self, trainer: Trainer) -> None:
        check_optimizers_are_known(self.federation, trainer.lightning_module, accepts_sgd=False)

    # --------------------------------------------------------------------------------------------------------- steps

    def begin_step(self, joint: JointBatch) -> None:
        """Charge the step to the accountants of all clients that take it, on any rank."""
        federation = self.federation
        check_rules(federation.rules)  # callbacks may have added some
        self._budget.charge(joint, self._local.module.trainer)
        self._stepped.clear()
        for part in joint.parts:
            self._check_unchanged(part)
        self._buffers = [(rows, rows.matrix.clone()) for rows in federation.bank.matrices[1:] if rows.width]

    def record_minibatches(self, joint: JointBatch) -> None:
        """Remember the minibatches, to find out whether a later hook changes them."""
        self._marks = {part.client: marks_of(tensors_in(part.batch)) for part in joint.parts}

    def _check_unchanged(self, part: ClientBatch) -> None:
        is_changed = self._marks[part.client] != marks_of(tensors_in(part.batch))  # it would not reach the gradient
        reject((is_changed, "changing the minibatch in on_train_batch_start", "Use on_after_batch_transfer"))

    def training_step(self, part: ClientBatch, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """The output of the user's step, with a loss whose gradient is that of DP-SGD."""
        assert isinstance(part, PoissonBatch)
        reject((part.client in self._stepped, "evaluating a minibatch twice", "Call the optimizer's closure once"))
        self._check_unchanged(part)
        self._stepped.add(part.client)
        local, gradients, output = self._local, self._gradients, None
        new_step = partial(self._step_of, part, lambda batch: step(batch, *args, **kwargs))
        local.bank.rows.align()
        gradients.select(parameters_of(local.module.trainer.optimizers[0]))  # a hook may have added some
        with gradients.guarded():
            if is_tried := self._needs_trial(part):
                self._try_step(part, new_step)
            elif self._steps >= self._next_trial:
                self._try_again(part, new_step)
            self._steps += 1
            private = self._private_gradient(part, own := new_step())
            self._has_side_effects |= own.state.was_changed
            seed_generators(local.seed_of(part), local.device)
            if self._has_side_effects or is_tried:
                with nullcontext() if part.size else untraced(local.module):
                    output = run_for_side_effects(own, batch)
                seed_generators(local.seed_of(part), local.device)  # a resumed fit has its trials in other steps
        loss = LossWithGradients.apply(private, *gradients.parameters).requires_grad_()  # also if all are frozen
        return {**output, "loss": loss} if isinstance(output, Mapping) else loss

    def _step_of(self, part: ClientBatch, run: Callable[[Any], Any]) -> Step:
        local, module, data = self._local, self._local.module, self._data[part.client]
        seed, round = local.seed_of(replace(part, index=part.index // data.accumulate)), self.federation.round

        def collate(indices: list[int]) -> Any:
            own_seed = derive_seed(Stream.DATA, seed, *indices)
            return data.dataset.collated_with_seed(torch.tensor(indices), own_seed, round)

        state = StepState(module, self._usage, self._transfer_generators.current(round))
        # Without accumulation, most Poisson samples then take one pass.
        slack = 3 * math.isqrt(data.batch_size) if data.accumulate == 1 else 0
        return Step(partial(transferred, module), run, collate, state, seed, data.batch_size + slack)

    def _private_gradient(self, part: PoissonBatch, step: Step) -> list[Tensor]:
        """The gradient of a whole optimizer step in its last minibatch, and zero in the others."""
        summed, data = ClippedSum(self._gradients.parameters, self.privacy.clip), self._data[part.client]
        for gradients in self._gradients.of_samples(step, part.samples) if part.samples else ():
            summed.add(gradients)
        self._has_nonfinite = summed.has_nonfinite | self._has_nonfinite
        if part.steps_optimizer:
            noise = self.accountants.noise_of(part.client)
            assert noise is not None
            generator = self._noise_generator(part.client, part.index // data.accumulate)
            summed.add_noise(noise, generator)
            if self.privacy.loss_reduction == "mean":
                torch._foreach_div_(summed.totals, data.expected_size)
        return summed.totals

    def _noise_generator(self, client: int, step: int) -> torch.Generator:
        """With ``secret_seed`` it is on the CPU, so that all devices get the same numbers."""
        key, device = (Stream.PRIVACY, self.federation.round, client, step), self._local.device
        if device.type == "cuda" and self.privacy.secret_seed is None:
            return self._secret.cuda_generator(device, *key)
        return self._secret.torch_generator(*key)

    def _needs_trial(self, part: ClientBatch) -> bool:
        return len(self._tried) < TRIED_CLIENTS and part.client not in self._tried

    def _warn_of_writes(self, hook: str, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A hook can read the minibatch, or what steps have collected."""
        before, result = self._gradients.weights(), call(*args, **kwargs)
        if not torch.equal(before, self._gradients.weights()):
            warnings.warn(
                f"{hook} changes trained weights, and that change gets no noise. Epsilon holds only if it does not "
                "depend on training data, as with clamping or decay. Otherwise make it part of the loss.",
                stacklevel=1,
            )
        return result

    def _watch_start_hooks(self, part: ClientBatch) -> bool:
        """Run a client's ``on_train_batch_start`` hooks. The trial repeats them only if they keep state."""
        before = StepState(self._local.module, self._usage) if self._needs_trial(part) else None
        ends_epoch = self._start_hooks(part)
        self._hooks_keep_state = before is not None and before.differs()
        return ends_epoch

    def _try_step(self, part: ClientBatch, new_step: Callable[[], Step]) -> None:
        self._tried.add(part.client)

        def start_hooks(batch: Any) -> None:
            if self._hooks_keep_state:
                self._start_hooks(replace(part, batch=batch))

        with without_dropout(self._local.module):
            Trial(self._gradients, step := new_step(), self._data[part.client], self._report_coupling).run(start_hooks)
        self._has_side_effects |= step.state.was_changed

    def _try_again(self, part: ClientBatch, new_step: Callable[[], Step]) -> None:
        """A loss may begin to couple samples later, as after a warm-up."""
        self._next_trial = self._steps + min(self._steps / 2, MAX_TRIAL_GAP)
        with without_dropout(self._local.module):
            Trial(self._gradients, new_step(), self._data[part.client], self._report_coupling).repeat(self._steps)

    def _report_coupling(self, message: str) -> None:
        """An error before the run's first step. Later one warning, since epsilon holds either way."""
        if not self.federation.position.previous_step:
            raise ValueError(message)
        if self._next_trial < math.inf:
            self._next_trial = math.inf
            warnings.warn(f"{message} The fit goes on with each sample's loss alone.", stacklevel=1)

    def end_step(self) -> None:
        """Raise a ValueError if the step has changed a part of the model that gets no noise."""
        bank = self.federation.bank
        if self._buffers or self.federation.position.joint_batch.is_last_of_round:
            bank.put_away()
        changed = any(not torch.allclose(rows.matrix, old, 0, 0, equal_nan=True) for rows, old in self._buffers)
        reject(
            (
                changed or bank.own.frozen(),
                "training steps that change buffers or frozen parameters, which get no noise",
                "Keep them constant",
            )
        )

    # -------------------------------------------------------------------------------------------------------- budget

    def _start_run(self, start: Callable[[], None]) -> None:
        """Stop at once if the rounds lost in a crash have used up the budget."""
        start()
        federation = self.federation
        if self._ledger and self._ledger.has_lost_steps and not (federation.ranks.is_elastic or federation.joint_index):
            self._budget.check_target(self._local.module.trainer)
            self.between_rounds()

    def before_release(self) -> None:
        """Write the spent budget to the site's disk."""
        if self._ledger is not None:
            self._ledger.record()

    def end_local_training(self) -> None:
        self.before_release()

    def end_epoch(self, trainer: Trainer) -> None:
        if self._ledger is not None and self.federation.ranks.is_elastic:
            self._ledger.update()

    def between_rounds(self) -> None:
        """Stop the fit if the next round would exceed a client's budget; all ranks find the same."""
        federation, excess = self.federation, self._budget.excess()
        if federation.round < federation.position.first_round:
            return
        if federation.ranks.is_elastic and (self.privacy.max_epsilon or self.privacy.target_epsilon):
            excess = next(filter(None, federation.ranks.gather_sites("budget", excess).values()), excess)
        if excess:
            self._is_exhausted = self._local.module.trainer.should_stop = True
            rank_zero_info(f"{excess}, so the fit stops.")

    def finish(self, trainer: Trainer) -> None:
        if self._ledger is not None:
            self._ledger.close()
        if self._is_exhausted:
            folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
            trainer.save_checkpoint(path := os.path.join(folder, CHECKPOINT), weights_only=False)
            rank_zero_info(f"The privacy budget is exhausted. Saved {path}")

    def _end_epoch(self, module: LightningModule, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with LoggingBy(module, ignore_log, direct=log_with_warning):  # it usually logs what the steps have collected
            result = hook(*args, **kwargs)
        if self._has_nonfinite:
            warnings.warn(
                "Some samples had non-finite gradients, which sample_privacy counts as zero. Check the data for "
                "missing values, and the learning rate.",
                stacklevel=1,
            )
        warn_of_new_buffers(self.federation.bank)
        module.log("fed/sample_epsilon", float(self.accountants.epsilons().max()), batch_size=1)
        return result

    def epsilons(self) -> np.ndarray:
        return self.accountants.epsilons()

    def state(self) -> dict[str, Any]:
        """The accountants."""
        return self.accountants.state() | ({"earlier_steps": self._earlier_steps} if self._earlier_steps else {})

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`, but evaluating an older checkpoint does not undo what the module has spent."""
        state, saved = dict(state), deepcopy(self.accountants)
        earlier_steps = state.pop("earlier_steps", 0)
        saved.load_state(state)
        if not self._is_fitting and saved.total_steps() < self.accountants.total_steps():
            if not (self.privacy.max_epsilon or self.privacy.target_epsilon):  # else the next fit might not start
                return
            rank_zero_warn(
                f"Epsilon goes back to this checkpoint's, although the module has spent {self.epsilons().max():.4g}. "
                "Report that value, or evaluate with another strategy object."
            )
        self._seed_after(earlier_steps)
        self.accountants.load_state(state)
