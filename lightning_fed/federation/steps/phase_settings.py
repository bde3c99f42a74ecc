"""Applies a phase's settings during its local steps: frozen parameters, and the learning rate of fine-tuning."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.parameters import names_like
from lightning_fed.federation.clients.values import copied
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.scheduler_steps import SchedulerSteps


class PhaseSettings:
    """The settings of each phase of a fit.

    Raises:
        ValueError: if a phase's pattern matches no parameter.
    """

    def __init__(self, federation: Federation, module: LightningModule, schedulers: SchedulerSteps) -> None:
        self._federation, self._module, self._phases = federation, module, federation.phases
        self._schedulers = schedulers
        self._running: tuple[int, Patches] | None = None  # a phase, and what undoes its settings
        self._names = [name for name, _ in module.named_parameters()]  # also frozen ones, and as before any pruning
        self._select()

    def _select(self) -> None:
        self._rows, named = self._federation.bank.rows, dict(self._federation.bank.named_parameters())
        self._frozen, names = [], [*dict.fromkeys([*named, *self._names])]
        for phase in self._phases:
            trained = named.keys() if phase.trains is None else names_like(phase.trains, names, "trains")
            if named.keys().isdisjoint(trained):
                names_like(phase.trains or (), [*named], "trains")  # raises, since the phase would train nothing
            self._frozen.append([parameter for name, parameter in named.items() if name not in trained])
        never = set.intersection(*({*map(id, frozen)} for frozen in self._frozen))
        if late := [name for name in self._federation.bank.unfrozen if id(named.get(name)) in never]:
            rank_zero_warn(f"{late[:5]} were unfrozen during the fit, but no phase trains them. Unfreeze them before.")

    @contextmanager
    def applied(self, phase: int) -> Iterator[None]:
        """Frozen parameters get no gradient, so optimizers skip them. Callbacks and checkpoints see no change."""
        with Patches() as undo:
            if self._phases[phase].trains is not None and not self._module.automatic_optimization:
                undo.wrap(self._module, "manual_backward", backward_if_trained)
            if self._frozen[phase]:
                from lightning_fed.recomputation import after_frozen_layers

                undo.enter_context(after_frozen_layers())
            undo.callback(setattr, self, "_running", self._running)
            self._running = phase, undo
            self.freeze()
            if self._phases[phase].after_mix:
                self._leave_schedule(undo)
            yield

    def freeze(self) -> None:
        """Freeze what the running phase does not train, also if a step has just unfrozen it."""
        if self._running is None:
            return
        if self._rows is not self._federation.bank.rows:
            self._select()
        phase, undo = self._running
        for parameter in (each for each in self._frozen[phase] if each.requires_grad):
            parameter.requires_grad_(False).grad = None
            undo.callback(parameter.requires_grad_, True)

    def _leave_schedule(self, undo: Patches) -> None:
        """Fine-tuning matters most after the last round, when a schedule has decayed to almost nothing."""
        bank, given = self._federation.bank, self._federation.algorithm.finetune_lr
        if given is None and not self._module.trainer.lr_scheduler_configs:
            return
        groups = [group for optimizer in bank.training.optimizers for group in optimizer.param_groups]
        fixed = [given or group.get("max_lr", group.get("initial_lr", group["lr"])) for group in groups]

        def swap(rates: list[Any]) -> list[Any]:
            before = [group["lr"] for group in groups]
            for group, rate in zip(groups, rates):
                group["lr"] = rate
            return before

        def step_from_schedule(take: Callable[[Any], Any], step: Any) -> Any:
            swap(stepped.get(bank.bound) or copied(scheduled))
            result = take(step)
            stepped[bank.bound] = swap(fixed)
            return result

        scheduled, stepped = swap(fixed), dict[int | None, list[Any]]()  # the latter after a client's scheduler steps
        undo.wrap(self._schedulers, "take", step_from_schedule)
        undo.callback(lambda: swap([scheduled, *stepped.values()][-1]))
        if self._module.automatic_optimization:  # else the settings apply within one client's turn
            bank.training.entries.begin_step()  # every client starts from these rates


def backward_if_trained(backward: Callable[..., None], loss: Tensor, *args: Any, **kwargs: Any) -> None:
    """A step that toggles optimizers may have chosen one whose parameters the phase has all frozen."""
    if loss.requires_grad:
        backward(loss, *args, **kwargs)
