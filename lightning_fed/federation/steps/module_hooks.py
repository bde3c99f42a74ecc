"""The module's own hooks around a batch, called for each client: with its minibatch, while the module is this client.

Lightning calls them once a batch, which is a joint step here. Whatever they write into the module (clipped weights, a
projection) then belongs to the client whose step it was.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.patching import Patches

HOOKS = "on_train_batch_start", "on_train_batch_end", "optimizer_step"
Turn = Callable[[ClientBatch], AbstractContextManager[Any]]


class ModuleHooks:
    """Stands between Lightning and the hooks that a module overrides, during one fit.

    Args:
        module: the user's.
        turn: makes the module the client whose minibatch it is, inside a context.
        settle: called when a hook has run for all clients: rates that it has changed are everybody's.

    Attributes:
        see_ends: the module wants to know when a client's minibatch is over.
        is_stepping: the module's own ``optimizer_step`` runs, for one client.
    """

    def __init__(self, module: LightningModule, turn: Turn, settle: Callable[[], None]) -> None:
        self.module, self._turn, self._settle = module, turn, settle
        self._own = {hook: getattr(module, hook) for hook in HOOKS if is_in_use(hook, module)}
        self.see_ends = "on_train_batch_end" in self._own
        self._arguments: tuple[Any, ...] = ()
        self.is_stepping = False

    def install(self, begin: Callable[[int], JointBatch], patches: Patches) -> None:
        """Replace the module's hooks.

        Args:
            begin: begins a joint step and returns its batch; called after the callbacks' ``on_train_batch_start``.
            patches: of the Trainer call.
        """
        module = self.module
        patches.set(module, "on_train_batch_start", lambda batch, batch_idx: self._start(begin(batch_idx), batch_idx))
        if "on_train_batch_end" in self._own:  # Lightning calls too late: clients have communicated. See `end`
            patches.set(module, "on_train_batch_end", lambda *arguments: None)
        if "optimizer_step" in self._own:
            patches.set(module, "optimizer_step", lambda *arguments: self._step(*arguments))

    # ------------------------------------------------------------------------------------------- around a minibatch

    def _start(self, joint: JointBatch, batch_idx: int) -> int | None:
        if "on_train_batch_start" not in self._own:
            return None
        joint.unstack()
        answers = []
        for part in joint.parts:
            with self._turn(part):
                answers.append(self._own["on_train_batch_start"](part.batch, batch_idx) == -1)
        self._settle()
        if any(answers) and not all(answers):
            raise ValueError(
                f"{type(self.module).__name__}.on_train_batch_start returns -1 for some clients only, but an epoch "
                "ends for all clients of a rank: return None from training_step to leave out a minibatch."
            )
        return -1 if any(answers) else None

    def end(self, outputs: Any, part: ClientBatch, batch_idx: int) -> None:
        """A client has taken its step; before it communicates."""
        if self.see_ends:
            with self.named("on_train_batch_end"), self._counted():
                self._own["on_train_batch_end"](outputs, part.batch, batch_idx)

    @contextmanager
    def named(self, hook: str) -> Iterator[None]:
        """As Lightning calls hooks: ``self.log`` asks in which one it is."""
        before, self.module._current_fx_name = self.module._current_fx_name, hook
        try:
            yield
        finally:
            self.module._current_fx_name = before

    @contextmanager
    def _counted(self) -> Iterator[None]:
        """``global_step`` counts the step that was just taken, which Lightning does after the last client's."""
        steps = self.module.trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        before, steps.completed = steps.completed, steps.ready
        try:
            yield
        finally:
            steps.completed = before

    # --------------------------------------------------------------------------------------------- around a step

    def _step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
        """Lightning asks for one step, which is one of each client: :meth:`of_client` is how each is taken."""
        self._arguments = epoch, batch_idx, optimizer
        LightningModule.optimizer_step(self.module, epoch, batch_idx, optimizer, closure)

    def of_client(self, lightning: Callable[[Callable[[], Any]], None]) -> Callable[[Callable[[], Any]], None]:
        """How a client's optimizer steps with a closure: as the module says, or as Lightning does."""
        return self._step_client if "optimizer_step" in self._own else lightning

    def _step_client(self, closure: Callable[[], Any]) -> None:
        self.is_stepping = True
        try:
            self._own["optimizer_step"](*self._arguments, closure)
        finally:
            self.is_stepping = False
