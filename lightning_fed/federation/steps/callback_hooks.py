"""Gives minibatches to the batch hooks of callbacks: every client's in its turn, or the first one per Trainer step."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import Callback
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.clients.values import marks_of
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.hooks_in_use import END, START, shows_batches
from lightning_fed.federation.steps.local_step import LocalStep

if TYPE_CHECKING:
    from lightning_fed.federation.steps.rate_callbacks import RateCallback

Hook = tuple[Callback, Callable[..., Any]]


class CallbackHooks:
    """The callbacks' ``on_train_batch_start`` and ``on_train_batch_end`` during one fit.

    Attributes:
        per_client: the hooks that run in each client's turn, by name.
        watched: by the id of a callback, what runs its hooks to see whether they set the learning rate.
        present: the ids of the callbacks that the Trainer had when the joint step began.
        is_calling: a per-client hook is running.
        is_seen: some callback has a batch hook.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local, self._module = local, local.module
        self.per_client: dict[str, list[Hook]] = {START: [], END: []}
        self.watched: dict[int, RateCallback] = {}
        self.present: set[int] = set()
        self.is_calling = False
        self._after_transfer: list[Callable[..., Any]] = []
        self.is_seen = True
        self._shown: Any = ()
        self._marks: list[Any] = []

    # --------------------------------------------------------------------------------------------------- per client

    def call_per_client(self, callback: Callback, name: str, patches: Patches) -> None:
        """Call a hook in each client's turn, instead of once per Trainer step."""
        self.per_client[name].append((callback, getattr(callback, name)))
        self._local.sees_ends |= name == END
        self._intercept(callback, name, patches, is_skipped=True)

    def _intercept(self, callback: Callback, name: str, patches: Patches, is_skipped: bool) -> None:
        """Skip Lightning's own call of a hook, or give it the transferred minibatch."""

        def call(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if self._module._current_fx_name != name:  # by another hook, such as `on_validation_batch_start`
                return hook(*args, **kwargs)
            return None if is_skipped else hook(*args[:3], self._shown, *args[4:], **kwargs)

        patches.hide_from_copies(callback)
        patches.wrap(callback, name, call)

    def call(self, name: str, part: ClientBatch, *outputs: Any) -> None:
        """Call the callbacks' hooks in a client's turn."""
        if part.batch is None or not self.per_client[name]:  # without a batch, Lightning calls no hook either
            return
        module, self.is_calling = self._module, True
        try:
            for callback, hook in self.per_client[name]:
                if id(callback) not in self.present:
                    continue
                run = partial(self.watched[id(callback)].run, hook) if id(callback) in self.watched else hook
                with Patch(callback, "log", module.log):  # which collects the values of all clients
                    run(module.trainer, module, *outputs, part.batch, self._local.batch_idx)
        finally:
            self.is_calling = False
        self._local.bank.clear_probe_gradients()

    # --------------------------------------------------------------------------------------------- per Trainer step

    def call_after_transfer(self, callback: Callback, name: str, patches: Patches) -> None:
        """Let a hook that runs once per Trainer step see minibatches after their transfer hooks."""
        if name == START:
            self._after_transfer.append(getattr(callback, name))
        self._intercept(callback, name, patches, is_skipped=name == START)

    def after_transfer(self, joint: JointBatch) -> None:
        """The transfer hooks have run for all clients."""
        trainer, batch = self._module.trainer, self.show(joint)
        if trainer._results is not None:
            trainer._results.batch = batch  # from which `self.log` infers the batch size
        for hook in self._after_transfer:
            hook(trainer, self._module, batch, self._local.batch_idx)
        self.check_unchanged(joint)

    def show(self, joint: JointBatch) -> Any:
        """The batch that Lightning gets: the first client's minibatch, or on an idle rank the last that there was."""
        if joint.index == 0:
            self.is_seen = shows_batches(self._module)
        if self.is_seen:
            joint.separate()
            self._shown = next((part.batch for part in joint.parts if part.batch is not None), self._shown)
            self._marks = first_marks(joint)
        return self._shown

    def check_unchanged(self, joint: JointBatch) -> None:
        """Raise a ValueError if a hook has changed the minibatch that it was shown, but not the next client's."""
        if len(self._marks) < 2 or not self.is_seen:
            return
        if [before != now for before, now in zip(self._marks, first_marks(joint))] == [True, False]:
            raise ValueError(
                "A callback has changed the batch in an on_train_batch_start that runs once per Trainer step, so only "
                "one client's minibatch was changed. Set `runs_per_client = True` on the callback's class."
            )


def first_marks(joint: JointBatch) -> list[Any]:
    """Values that change with the tensors of the first two minibatches, including those in dataclasses."""
    batches = [part.batch for part in joint.parts[:2] if part.batch is not None]
    return [
        marks_of([leaf if isinstance(leaf, Tensor) else getattr(leaf, "__dict__", None) for leaf in tree_leaves(batch)])
        for batch in (batches if len(batches) == 2 else ())
    ]
