"""The hooks around a minibatch, called for each client: with its minibatch, while the module is this client.

Lightning calls them once a batch, which is a joint step here. Whatever they write into the module (clipped weights, a
projection) then belongs to the client whose step it was.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from numbers import Real
from typing import Any

from torch import Tensor

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches, is_patched
from lightning_fed.federation.clients.values import marks_of
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.steps.callback_hooks import CallbackHooks
from lightning_fed.federation.steps.hooks_in_use import END, START, TRANSFER, is_in_use
from lightning_fed.federation.steps.last_batches import ends_window
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.scheduler_update import SchedulerUpdate
from lightning_fed.federation.steps.transfer_hooks import TransferHooks

HOOKS = START, END, "optimizer_step"


class ModuleHooks:
    """Stands between Lightning and the hooks that a module overrides, during one fit.

    Attributes:
        transfer: the hooks that come first.
        callbacks: their hooks precede the module's, as in Lightning.
        is_stepping: the module's own ``optimizer_step`` runs, for one client.
        are_bypassed: the strategy has read training data outside of a step since the hooks were last compared.
    """

    def __init__(self, local: LocalStep) -> None:
        self.module, self.local = local.module, local
        self._own = {hook: getattr(self.module, hook) for hook in HOOKS if is_in_use(hook, self.module)}
        local.sees_ends = END in self._own
        self.transfer, self.callbacks = TransferHooks(local), CallbackHooks(local)
        self.schedulers = SchedulerUpdate(local)
        self._pending: set[int] = set()  # clients whose `on_train_batch_start` runs just before their step
        self._arguments: tuple[Any, ...] = ()
        self._rates_of_hooks: dict[str, set[tuple[float, ...]]] = {}  # set after this step's updates; () for none
        self._waiting: list[tuple[Any, ClientBatch]] = []  # the outputs of steps whose gradients are being exchanged
        self._shared: dict[tuple[str, str], set[float]] = {}  # the clients' values in this step, by hook and name
        self.is_stepping = self.are_bypassed = False

    @property
    def are_in_use(self) -> bool:
        return bool(self._own or self.transfer.are_in_use or any(self.callbacks.per_client.values()))

    @property
    def need_sequential_steps(self) -> bool:
        """Whether in this joint step each client's ``on_train_batch_start`` must directly precede its step."""
        return bool(self._pending)

    def install(self, begin: Callable[[int], JointBatch], patches: Patches) -> None:
        """Replace the module's hooks.

        Args:
            begin: begins a joint step and returns its batch; called after the callbacks' ``on_train_batch_start``.
            patches: of the Trainer call.
        """
        module = self.module
        self.schedulers.install(patches)
        if self.transfer.are_in_use:
            patches.wrap(module, "_on_before_batch_transfer", unless_joint)
        patches.wrap_hook(module, START, lambda hook, batch, batch_idx: self.start_all(begin(batch_idx)))
        if END in self._own:  # Lightning calls too late: clients have communicated. See `end`
            patches.wrap_hook(module, END, lambda *arguments: None)
        if "optimizer_step" in self._own:
            patches.wrap_hook(module, "optimizer_step", lambda hook, *arguments: self._step(*arguments))

    def warn_of_late_hooks(self) -> None:
        """Warn of a hook that was assigned to the module after :meth:`install`."""
        for name in vars(self.module).keys() & (HOOKS if self.transfer.are_in_use else HOOKS + TRANSFER):
            if not is_patched(self.module, name):
                rank_zero_warn(
                    f"{name} was assigned to the module during the fit, so it cannot run for each client. Assign it "
                    "in __init__ or setup, and let it test when it applies."
                )

    # ------------------------------------------------------------------------------------------- around a minibatch

    def start_all(self, joint: JointBatch) -> int | None:
        """Lightning's ``on_train_batch_start``.

        A hook may keep values or change weights until the end of the step, so a client's hooks directly precede its
        step. The first client's run now: their result may end the epoch, and then the others' run now as well.
        """
        local = self.local
        self._pending = set()
        if local.gradient_step is not None:
            local.gradient_step.row.begin(len(joint.parts))
        if START not in self._own and not self.callbacks.per_client[START]:
            return None
        joint.separate()
        answers = []
        for number, part in enumerate(joint.parts):
            with local.turn(part):
                answers.append(self.call_start(part))
            if not any(answers):
                self._pending = {later.client for later in joint.parts[number + 1 :]}
                local._record_rates()
                return None
        local.settle()
        self._check_answers(answers)
        if not any(answers):
            return None
        local.part = local.joint = None  # no step follows
        local.bank.end_step()  # what the epoch's hooks change is no client's
        local.federation.consensus.invalidate()
        if (results := self.module.trainer._results) is not None:
            results.batch = None  # else the epoch's hooks would infer a batch size from a placeholder
        total: Any = self.module.trainer.fit_loop.epoch_loop.batch_progress.total
        total.started += 1  # else Lightning would take later checkpoints for ones from within a batch
        total.completed += 1
        return -1

    def start(self, part: ClientBatch) -> None:
        """A client's step follows in this turn."""
        if part.client in self._pending:
            self._pending.remove(part.client)
            self._check_answers([False, self.call_start(part)])
            seed_generators(self.local.passes.seed, self.local.device)

    def call_start(self, part: ClientBatch) -> bool:
        """Call a client's ``on_train_batch_start`` hooks, and tell whether the module's ends the epoch."""
        local, marks = self.local, marks_of(part.batch) if self.are_bypassed else None
        with self.named(START):
            seed_generators(derive_seed(Stream.BATCH_START, local.passes.seed), local.device)
            self.callbacks.call(START, part)
            ends_epoch = START in self._own and self._own[START](part.batch, local.batch_idx) == -1
        self.are_bypassed = False
        if marks is not None and marks != marks_of(part.batch):
            rank_zero_warn(
                "on_train_batch_start changes the minibatch, but the strategy also reads clients' data outside of "
                "steps, without that hook. If it converts inputs or labels, use on_after_batch_transfer."
            )
        local.follow_changes()
        self.note_shared(START)
        return ends_epoch

    def _check_answers(self, ends_epoch: list[bool]) -> None:
        if any(ends_epoch) and not all(ends_epoch):
            raise ValueError(
                f"{type(self.module).__name__}.on_train_batch_start returns -1 for some clients only, but an epoch "
                "ends for all clients of a rank: return None from training_step to leave out a minibatch."
            )

    def end(self, outputs: Any, part: ClientBatch) -> None:
        """A client has taken its step, before it communicates; or its optimizer awaits the exchange of gradients."""
        if (applied := self.local.applied_rates) is not None:
            hook = "optimizer_step" if self.module.automatic_optimization else "training_step"
            self._note_rates(hook, applied, self.local.rates())
            self.local.applied_rates = None
        waits = self.local.gradient_step is not None and (part.steps_optimizer or self.local.bank.one_model)
        if self.local.sees_ends and waits:
            self._waiting.append((outputs, part))
        elif self.local.sees_ends:
            self.call_end(outputs, part)
        if self.local.sees_ends or self.local.hooks_in_use:
            self.local.flags.end_turn()
        self.note_shared()

    def note_shared(self, hook: str = END) -> None:
        """Record the clipping limit, and in two rounds the numbers that user code has added to parameter groups."""
        if isinstance(limit := self.module.trainer.gradient_clip_val, float):
            self._shared.setdefault((hook, "trainer.gradient_clip_val"), set()).add(limit)
        for name, value in self.local.bank.training.entries.added_numbers() if self.local.federation.round < 2 else ():
            self._shared.setdefault((hook, name), set()).add(value)

    def call_end(self, outputs: Any, part: ClientBatch) -> None:
        with self.named(END), self._counted(part), self.schedulers.shown():
            as_mapping = {"loss": outputs.detach()} if isinstance(outputs, Tensor) else {}
            before = self._settings()
            self.callbacks.call(END, part, outputs if isinstance(outputs, Mapping) else as_mapping)
            if END in self._own:
                self._own[END](outputs, part.batch, self.local.batch_idx)
            self._note_rates(END, before, self._settings())

    def _settings(self) -> tuple[float, ...]:
        """The numbers in the parameter groups that clients share, unless reading one would wait for a GPU."""
        values = (group[key] for group, keys in self.local.bank.training.entries.hyperparameters() for key in keys)
        scalars = (x for x in values if isinstance(x, Real) or (isinstance(x, Tensor) and x.is_cpu and not x.dim()))
        return tuple(x.item() if isinstance(x, Tensor) else float(x) for x in scalars)

    def _note_rates(self, hook: str, before: tuple[float, ...], after: tuple[float, ...]) -> None:
        if not self.schedulers.ends_early():  # else the client's changes are undone
            self._rates_of_hooks.setdefault(hook, set()).add(after if after != before else ())

    def end_after_exchange(self) -> None:
        """The joint step is over. If clients share one model, each hook finds it as that step has left it."""
        local, bank, (waiting, self._waiting) = self.local, self.local.bank, (self._waiting, [])
        if (exchanged := local.gradient_step) is None:
            return
        if waiting:
            local.settle()
            bank.put_away()
        (row := exchanged.row).begin(len(waiting))
        for outputs, part in waiting:
            with local.turn(part):
                seed_generators(derive_seed(Stream.BATCH_END, local.passes.seed), local.device)
                local.flags.after_forward()
                exchanged.show(part.client)
                self.call_end(outputs, part)
                local.flags.end_turn()
            row.end_turn()
        row.end()
        exchanged.show(bank.clients[-1])
        exchanged.applied.clear()

    @contextmanager
    def named(self, hook: str) -> Iterator[None]:
        """As Lightning calls hooks: ``self.log`` asks in which one it is."""
        before, self.module._current_fx_name = self.module._current_fx_name, hook
        try:
            yield
        finally:
            self.module._current_fx_name = before

    @contextmanager
    def _counted(self, part: ClientBatch) -> Iterator[None]:
        """``global_step`` and ``batch_progress`` count this step, which Lightning does after the last client's."""
        loop = self.module.trainer.fit_loop
        steps = loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        is_early = part.steps_optimizer and not ends_window(self.local)
        before, steps.completed = steps.completed, steps.completed + 1 if is_early else steps.ready
        loop.epoch_loop.batch_progress.increment_processed()
        try:
            with Patch(loop, "_should_accumulate", bool) if is_early else nullcontext():
                yield
        finally:
            steps.completed = before
            for batches in loop.epoch_loop.batch_progress.total, loop.epoch_loop.batch_progress.current:
                batches.processed -= 1  # type: ignore[attr-defined]

    # --------------------------------------------------------------------------------------------- around a step

    def _step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
        """Lightning asks for one step, which is one of each client: :meth:`of_client` is how each is taken."""
        self._arguments = epoch, batch_idx, optimizer
        LightningModule.optimizer_step(self.module, epoch, batch_idx, optimizer, closure)

    def of_client(self, lightning: Callable[[Callable[[], Any]], None]) -> Callable[[Callable[[], Any]], None]:
        """How a client's optimizer steps with a closure: as the module says, or as Lightning does."""
        return self._step_client if "optimizer_step" in self._own else lightning

    def _step_client(self, closure: Callable[[], Any]) -> None:
        with Patch(self, "is_stepping", True):
            self._own["optimizer_step"](*self._arguments, closure)

    def end_step(self) -> None:
        """Warn if the clients of this joint step have set different rates or other shared values for the next one."""
        for hook in (hook for hook, rates in self._rates_of_hooks.items() if len(rates) > 1):
            warnings.warn(
                f"{hook} sets different learning rates for different clients after their update, but all clients of a "
                "rank take their next step at the last one's. Set the rate in on_train_batch_start. The same holds "
                "for other optimizer settings, such as weight decay.",
                stacklevel=1,
            )
        if names := [name for (_, name), values in self._shared.items() if len(values) > 1]:
            warnings.warn(
                f"The clients of a step set different values of {names[0]}, which they share. If it depends on an "
                "earlier step, keep it in an attribute of the module, and assign it from there in each step.",
                stacklevel=1,
            )
        self._rates_of_hooks, self._shared = {}, {}


def unless_joint(before_transfer: Callable[..., Any], batch: Any, dataloader_idx: int = 0) -> Any:
    """Keep the joint batch from the user's ``on_before_batch_transfer``, which runs in each client's turn."""
    return batch if isinstance(batch, JointBatch) else before_transfer(batch, dataloader_idx)
