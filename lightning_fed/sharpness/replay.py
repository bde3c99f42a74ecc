"""SAM's second pass: repeats a training step from the state that it first saw, and discards the side effects.

Call :meth:`Replay.record` before the first pass, run that inside ``logs.first_pass()``, and call :meth:`Replay.settle`
after its backward pass. Then perturb the weights, and repeat the step inside :meth:`Replay.rewound`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import Callback, LightningModule, is_overridden, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.frozen_parameters import MAX_FROZEN_RATIO, copied_frozen
from lightning_fed.module_state.interception import skip_torch_save
from lightning_fed.module_state.objects import added_attributes
from lightning_fed.module_state.snapshot import Snapshot, Usage, is_writable, untracked
from lightning_fed.second_pass import frozen, muted_loggers, random_state, restore_random_state
from lightning_fed.sharpness.log_overrides import LogOverride
from lightning_fed.sharpness.saved_files import is_saved, save_missing_checkpoint

BACKWARD_HOOKS = "on_before_backward", "on_after_backward"


@dataclass
class Recording:
    """The state before a first pass.

    Attributes:
        batch: the step's input.
        state: of the module and the batch, without the trainable weights.
        weights: a copy of these, kept only if the step has written them.
        random: of the global generators, unless the caller seeds them.
        updates: the update count of each non-differentiable metric.
        trainable: each weight's ``requires_grad``.
    """

    batch: Any
    state: Snapshot
    weights: list[Tensor] | None
    random: dict[str, Any] | None
    updates: list[int]
    trainable: dict[Tensor, bool]


class Replay:
    """Records and repeats the training steps of a module.

    Args:
        module: the user's module, in a Trainer.
        weights: the parameters that the caller may perturb.
    """

    def __init__(self, module: LightningModule, weights: Sequence[Tensor]) -> None:
        self.module, self.weights, self._trainer = module, weights, module.trainer
        parts, self.logs = [*module.modules()], LogOverride(module)
        self._loggers = [part for part in parts if isinstance(part, LightningModule)]
        # Accuracy and its like cost more than a small model's step, so they are frozen instead of evaluated again.
        self._scores = [part for part in parts if isinstance(part, Metric) and part.is_differentiable is False]
        callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
        self._callbacks = [
            callback
            for callback in callbacks
            if any(hook in vars(callback) or is_overridden(hook, callback, Callback) for hook in BACKWARD_HOOKS)
        ]
        self._skip, self._usage = {*map(id, weights), *map(id, self._scores)}, Usage()
        self._dense = [*filter(is_writable, weights)]
        size = sum(weight.numel() for weight in self._dense)
        self._max_frozen, self._copied = MAX_FROZEN_RATIO * size, copied_frozen(module, weights, size)
        self._writes_weights: bool | None = None if module.automatic_optimization else True  # None: not known yet
        self._unsettled: tuple[Recording, list[tuple[int, ...]]] | None = None
        self._compares_values = True
        self._unperturbed: list[Tensor] = []
        self._found: Snapshot | None = None  # the module's objects, while steps replace none of them

    def record(self, batch: Any, *, with_random: bool = True, is_first: bool = False) -> Recording:
        """Save what a step is about to see. A client's first one may initialize weights, although others write none."""
        self.learn()
        self._compares_values = is_first or self._writes_weights is not False
        recording = Recording(
            batch,
            self._snapshot(batch),
            self.copy_weights(),
            random_state(self.module) if with_random else None,
            [metric._update_count for metric in self._scores],
            {weight: weight.requires_grad for weight in self.weights},
        )
        self._unsettled = recording, [*map(mark, self._dense)]
        return recording

    def adopt(self, recording: Recording, earlier: Replay) -> None:
        """Take over a recording from before other weights became trainable."""
        earlier.learn()  # only it can still tell whether the step has replaced a weight's data
        self._writes_weights, self.logs = earlier._writes_weights, earlier.logs
        copies = dict(zip(earlier._dense, recording.weights or ()))
        recording.weights = [copies.get(weight, now) for weight, now in zip(self._dense, self.copy_weights())]
        recording.state.discard(self._skip)
        recording.trainable = dict.fromkeys(self.weights, False) | recording.trainable
        self._unsettled = recording, [*map(mark, self._dense)]

    def settle(self) -> None:
        """The first pass is over, and the weights are not yet perturbed."""
        self.learn()
        self._unperturbed = self.copy_weights() if self._writes_weights else []

    def copy_weights(self) -> list[Tensor]:
        """The present values of the weights."""
        return [weight.detach().clone() for weight in self._dense]

    @contextmanager
    def rewound(self, recording: Recording) -> Iterator[Callable[[list[Tensor]], None]]:
        """Inside, everything is as recorded, except that the weights keep their perturbation.

        Yields:
            A function that sets the weights to an earlier :meth:`copy_weights` plus the perturbation.
        """
        present = self._snapshot(recording.batch)
        perturbed = self.copy_weights() if self._writes_weights else []
        for weight in self._dense if self._writes_weights else ():
            present.add_tensor(weight)
        present.add_memory_of(recording.state)

        def set_weights(earlier: list[Tensor]) -> None:
            for weight, then, now, moved in zip(self._dense, earlier, self._unperturbed, perturbed):
                untracked(weight).copy_(torch.where(then == now, moved, then + (moved - now)))
            torch.clear_autocast_cache()

        with Patches() as stack:
            stack.callback(present.restore)
            recording.state.restore()
            stack.callback(set_trainable, [(weight, weight.requires_grad) for weight in recording.trainable])
            set_trainable(recording.trainable.items())
            if recording.weights is not None:
                set_weights(recording.weights)
            if recording.random is not None:
                stack.callback(restore_random_state, random_state(self.module))
                restore_random_state(recording.random)
            for part in self._loggers:
                stack.enter_context(self.logs.second_pass(part))
            stack.enter_context(muted_loggers(self.module, save_missing_checkpoint))
            skip_torch_save(stack, is_saved)
            has_one_value = [each._update_count == count + 1 for each, count in zip(self._scores, recording.updates)]
            stack.enter_context(frozen(*self._scores, reuse=has_one_value))
            yield set_weights

    def _snapshot(self, batch: Any) -> Snapshot:
        if self._found is None or not self._found.is_current():
            self._found = Snapshot(self._skip, self._usage, copies=False)
            self._found.add(self.module)
            for callback in self._callbacks:
                self._found.add_attributes(callback)
        snapshot = self._found.again()
        snapshot.add(batch)
        for owner in (*self._trainer.strategy._lightning_optimizers, *self._trainer.optimizers):
            snapshot.add_dict(vars(owner))
            for name, value in added_attributes(owner).items():
                snapshot.add(value, ("optimizer", name))
        for optimizer in self._trainer.optimizers:
            for group in optimizer.param_groups:
                snapshot.add_dict(group)
        for config in self._trainer.lr_scheduler_configs:
            snapshot.add_dict(vars(config.scheduler))
        snapshot.spare(self._dense)
        is_large = sum(map(Tensor.numel, filter(is_writable, snapshot.parameters))) > self._max_frozen
        for parameter in snapshot.parameters:
            is_base = is_large and parameter not in self._copied
            snapshot.add_tensor(parameter, id(parameter) if is_base else None, expect_constant=is_base)
        return snapshot

    def learn(self) -> None:
        """Find out what the last recorded step has written."""
        if self._unsettled is None:
            return
        (recording, marks), self._unsettled = self._unsettled, None
        if missed := recording.state.learn():
            rank_zero_warn(
                f"A training step has written a tensor of shape {list(missed[0].shape)} that was assumed constant, so "
                "SAM's second pass repeats the write in this one step. Register the tensor as a buffer to avoid this."
            )
        has_written = not self.module.automatic_optimization or marks != [*map(mark, self._dense)]
        if self._compares_values and not has_written:  # only values show writes through `.data`, but this syncs a GPU
            has_written = not all(map(torch.equal, self._dense, recording.weights or ()))
        self._writes_weights = self._writes_weights or has_written
        if not has_written:
            recording.weights = None


def set_trainable(flags: Iterable[tuple[Tensor, bool]]) -> None:
    for weight, flag in flags:
        if weight.requires_grad != flag:
            weight.requires_grad_(flag)


def backward_with_hooks(module: LightningModule, loss: Tensor) -> None:
    """Scale and backpropagate a loss as Lightning does, with the hooks that may change its gradients."""
    precision = module.trainer.precision_plugin
    loss = precision.pre_backward(loss, module)
    precision.backward(loss, module, module.trainer.optimizers[0])
    precision.post_backward(loss, module)
