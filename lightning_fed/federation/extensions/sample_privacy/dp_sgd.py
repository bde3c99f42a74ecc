"""DP-SGD in a federation: Poisson minibatches, private gradients, and each client's budget.

Shapes: N = clients.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.checks import check_kinds
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.clients.values import marks_of
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.extensions.sample_privacy.accountants import Accountants
from lightning_fed.federation.extensions.sample_privacy.checks import (
    check_layers,
    check_rules,
    check_strategy,
    check_trainer,
    reject,
)
from lightning_fed.federation.extensions.sample_privacy.gradients import LossWithGradients, PrivateGradients
from lightning_fed.federation.extensions.sample_privacy.independence import check_independence
from lightning_fed.federation.extensions.sample_privacy.poisson import (
    PoissonBatch,
    PoissonDataset,
    client_data,
    hosted_loaders,
    loader_problem,
    poisson_loader,
)
from lightning_fed.federation.extensions.sample_privacy.setting import SampleLevelPrivacy
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, seed_generators
from lightning_fed.federation.plan.secret import Secret
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.second_pass import unlogged, untraced

CHECKPOINT = "budget-exhausted.ckpt"
TRIED_CLIENTS = 3  # of a rank, on whose samples the step is tried; one alone may have a single class


class DPSGD(Extension):
    """The :class:`~lightning_fed.federation.plan.local_privacy.LocalPrivacy` of a strategy with ``sample_privacy``.

    Each rank draws a new secret for each fit, and neither sends nor saves it, so a resumed run never repeats noise.

    Raises:
        ValueError: if an option of the strategy would void the guarantee.
    """

    def __init__(self, privacy: SampleLevelPrivacy, strategy: Any) -> None:
        check_kinds(SampleLevelPrivacy, sample_privacy=privacy)
        check_strategy(strategy, privacy)
        self.privacy = privacy
        self.federation: Federation = strategy.federation
        self.accountants = Accountants(privacy.noise_multiplier, privacy.delta)
        self._trained: LightningModule | None = None

    # -------------------------------------------------------------------------------------------------------- set-up

    def connect(self, module: LightningModule) -> None:
        self._secret = Secret.draw(self.privacy.secret_seed)
        self._is_exhausted = False
        self._planned: tuple[int, np.ndarray] | None = None  # a round, and each client's steps in it
        self._tried: set[int] = set()
        self._stepped: set[int] = set()  # in the present joint step

    def reset(self, module: LightningModule) -> None:
        """A module that goes on training keeps what it has spent, also in a new Trainer or from other weights."""
        if module is not self._trained:
            self.accountants.reset(self.federation.num_clients)
        self._trained = module

    def continue_with(self, accountants: Accountants, module: LightningModule) -> None:
        """Take over what other processes have spent on training a module."""
        self.accountants, self._trained = accountants, module

    def saving(self) -> AbstractContextManager[None]:
        return self._gradients.unhooked() if hasattr(self, "_gradients") else nullcontext()

    @property
    def seed(self) -> int:
        """With known dropout masks, one more sample would change the gradients of all that follow it in a minibatch."""
        return self._secret.seed(Stream.LOCAL_STEP)

    def training_loader(self, data: Any, plan_rounds: Callable[[], object]) -> object:
        """Plan the rounds as without privacy, and return a loader of Poisson samples; a collective call."""
        federation = self.federation
        self._raise_on_all("" if isinstance(data, ClientLoaders) else loader_problem(data))
        plan_rounds()
        work, loaders = federation.sampler.work, hosted_loaders(data, federation)
        reject((work.ranks_per_client > 1, "several ranks per site", "Start one rank at each site"))
        self._raise_on_all(next(filter(None, map(loader_problem, loaders.values())), ""))
        self._per_pass = np.array([*map(work.batches_per_pass, federation.sampler.sizes)])
        self._data = client_data(loaders, federation, self._per_pass)
        self._raise_on_all(self._samples_problem())
        return poisson_loader(data, PoissonDataset(self._data, self._secret), loaders[min(loaders)], federation)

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
        groups = module.trainer.optimizers[0].param_groups
        parameters = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
        self._local, self._gradients = local, PrivateGradients(module, parameters, privacy)
        rank_zero_info(
            f"Sample-level differential privacy: fed/sample_epsilon is the largest epsilon of a client at delta="
            f"{privacy.delta}. Training metrics are not private, so they are not logged (docs/guides/privacy.md)."
        )
        if privacy.secret_seed is not None:
            rank_zero_info("Noise and minibatches are a function of secret_seed: do not release this model.")
        elif self.accountants.epsilons().any() and self.federation.ranks.are_sites:
            rank_zero_warn(
                "Epsilon continues from the checkpoint. It omits any later rounds that other sites have already seen."
            )
        end_epoch = partial(self._end_epoch, module, module.on_train_epoch_end)
        stack.enter_context(Patch(module, "on_train_epoch_end", end_epoch))
        stack.enter_context(self._gradients.attached())

    # --------------------------------------------------------------------------------------------------------- steps

    def begin_step(self, joint: JointBatch) -> None:
        """Charge the step to the accountants of all clients that take it, on any rank."""
        federation = self.federation
        if self._planned is None or self._planned[0] != joint.round:
            self._planned = joint.round, self._steps_in(joint.round)
            if excess := self._excess(np.maximum(self._planned[1] - joint.index, 0)):
                raise ValueError(f"{excess}. Raise max_epsilon, or take fewer local steps per round.")
        check_rules(federation.rules)  # callbacks may have added some
        self.accountants.add(self._per_pass, self._planned[1] > joint.index)
        self._stepped.clear()
        self._buffers = [(rows, rows.matrix.clone()) for rows in federation.bank.matrices[1:] if rows.width]

    def record_minibatches(self, joint: JointBatch) -> None:
        """Remember the minibatches, to find out whether a later hook changes them."""
        self._marks = {part.client: marks_of(part.batch) for part in joint.parts}

    def training_step(self, part: ClientBatch, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """The output of the user's step, with a loss whose gradient is that of DP-SGD."""
        assert isinstance(part, PoissonBatch)
        reject((part.client in self._stepped, "evaluating a minibatch twice", "Call the optimizer's closure once"))
        is_changed = self._marks[part.client] != marks_of(part.batch)  # the trial does not run that hook
        reject((is_changed, "changing the minibatch in on_train_batch_start", "Use on_after_batch_transfer"))
        self._stepped.add(part.client)
        if len(self._tried) < TRIED_CLIENTS and part.client not in self._tried:
            self._try_step(part, lambda batch: step(batch, *args, **kwargs))
        gradients = self._gradients
        with nullcontext() if part.size else untraced(self._local.module):
            output = gradients.per_sample(partial(step, batch, *args, **kwargs), max(part.size, 1))
        noisy = gradients.noisy_sum(self._noise_generator(part), is_empty=not part.size)
        if self.privacy.loss_reduction == "mean":
            torch._foreach_div_(noisy, self._data[part.client].expected_size)
        loss = LossWithGradients.apply(noisy, *gradients.parameters)
        return {**output, "loss": loss} if isinstance(output, Mapping) else loss

    def _noise_generator(self, part: ClientBatch) -> torch.Generator:
        key, device = (Stream.PRIVACY, self.federation.round, part.client, part.index), self._gradients.noise_device
        if device.type == "cuda":
            return self._secret.cuda_generator(device, *key)
        return self._secret.torch_generator(*key)

    def _try_step(self, part: ClientBatch, step: Callable[[Any], Any]) -> None:
        local, module = self._local, self._local.module
        self._tried.add(part.client)

        def transferred_step(batch: Any) -> Any:
            batch = module._on_before_batch_transfer(local.precision.convert_input(batch))
            return step(module.trainer.strategy.batch_to_device(batch))

        before = local.bank.rows.bound.clone()
        try:
            with untraced(module):
                check_independence(self._gradients, self._data[part.client], transferred_step)
        except RuntimeError as error:
            if "BackwardHookFunction" not in str(error):
                raise
            raise ValueError(
                "The module changes the output of a layer in place, which Opacus's hooks do not allow. Replace "
                "operations such as `x += y` with `x = x + y`."
            ) from None
        is_written = not torch.allclose(before, local.bank.rows.bound, rtol=0, atol=0, equal_nan=True)
        reject((is_written, "a training_step that writes parameters", "Leave that to the optimizer"))
        seed_generators(local.seed_of(part), local.device)

    def end_step(self) -> None:
        """Raise a ValueError if the step has changed a part of the model that gets no noise."""
        bank = self.federation.bank
        if self._buffers or self.federation.joint_batch.is_last_of_round:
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

    def _steps_in(self, round: int) -> np.ndarray:
        """Each client's local steps, ``[N]``."""
        sampler = self.federation.sampler
        return sampler.turns_in(round).sum(axis=0) * [*map(sampler.work.batches_per_phase, sampler.sizes)]

    def _excess(self, steps_N: np.ndarray) -> str:
        """Who would exceed the budget with these further steps, in words; empty if nobody would."""
        if self.privacy.max_epsilon is None:
            return ""
        epsilons = self.accountants.epsilons(after=(self._per_pass, steps_N))
        if epsilons.max() <= self.privacy.max_epsilon:
            return ""
        return (
            f"Round {self.federation.round} would take client {epsilons.argmax()} to epsilon={epsilons.max():.4g}, "
            f"above max_epsilon={self.privacy.max_epsilon}"
        )

    def between_rounds(self) -> None:
        """Stop the fit if the next round would exceed a client's budget; all ranks find the same."""
        if self.privacy.max_epsilon is not None and (excess := self._excess(self._steps_in(self.federation.round))):
            self._is_exhausted = self._local.module.trainer.should_stop = True
            rank_zero_info(f"{excess}, so the fit stops.")

    def finish(self, trainer: Trainer) -> None:
        if self._is_exhausted:
            folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
            trainer.save_checkpoint(path := os.path.join(folder, CHECKPOINT), weights_only=False)
            rank_zero_info(f"The privacy budget is exhausted. Saved {path}")

    def _end_epoch(self, module: LightningModule, hook: Callable[[], None]) -> None:
        with unlogged(module):  # it usually logs what the steps have collected
            hook()
        module.log("fed/sample_epsilon", float(self.accountants.epsilons().max()), batch_size=1)

    def state(self) -> dict[str, Any]:
        """The accountants."""
        return self.accountants.state()

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        self.accountants.load_state(state)
