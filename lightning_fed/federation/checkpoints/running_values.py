"""What an epoch has logged so far on a rank: it belongs to no client, and a run that resumes goes on with it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from torch import Tensor

from lightning_fed._lightning import Callback, LightningModule
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics, state_of
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.rounds.metric_states import COUNTS
from lightning_fed.federation.steps.hooks_in_use import is_in_use


class EpochSums(ABC):
    """A callback that adds something up in an epoch, on each rank for itself."""

    @property
    @abstractmethod
    def state_key(self) -> str:
        """As Lightning's callbacks have it."""

    @abstractmethod
    def running_sums(self) -> Any:
        """What has been added up so far, as plain values and tensors."""

    @abstractmethod
    def add_running_sums(self, sums: Any) -> None:
        """Take what an interrupted run had added up into account."""


class RunningValues:
    """What this rank has logged in the epoch that is going on.

    Args:
        module: the user's module, in a Trainer.
        logs: of its ``training_step``.

    Attributes:
        published: by an interrupted run, from which this one goes on: its ``trainer.callback_metrics``.
        of_start_hooks: what ``on_train_epoch_start`` hooks have set; see ``trainer/start_hook_values.py``.
        may_publish: whether the ``.ckpt`` file may hold their numbers, which can depend on data and get no noise.
    """

    def __init__(self, module: LightningModule, logs: ClientLogs) -> None:
        self.module = module
        self.logs = logs
        self._has_ended = False  # an epoch, and no step has followed
        self._awaits_hook = False  # the module's `on_train_epoch_end`, which may reset metrics
        self._before_validation: dict[str, Any] | None = None
        self._saved_in_validation: Any = None  # a `SavedInValidation`
        self._of_interrupted_run: list[dict[str, Any]] = []
        self._waiting: list[tuple[str, dict[str, Any]]] = []  # its states of metrics, which a step may yet create
        self.published: dict[str, Tensor] = {}
        self.of_start_hooks: dict[Any, Any] = {}
        self.of_end_hooks: dict[str, float] = {}  # see `trainer/end_hook_values.py`
        self.may_publish = False
        self._hook_sums: dict[str, Any] = {}  # of an interrupted run, until hooks continue them

    @property
    def epoch_is_over(self) -> bool:
        """Whether an epoch's logs are published, and the next one's start hooks have yet to finish."""
        epochs: Any = self.module.trainer.fit_loop.epoch_progress.total
        return self._has_ended and bool(epochs.started <= epochs.processed)

    def next_batch(self) -> None:
        """The epoch goes on."""
        self.take()
        self._has_ended, self._before_validation = False, None

    def enter_validation(self) -> None:
        """From now on metrics are validation's."""
        self.take()
        self._before_validation = self._now()

    def end_validation(self, run_hooks: Callable[[], Any]) -> Any:
        """Wraps the last hooks of a validation."""
        outputs = run_hooks()
        saved, self._saved_in_validation = self._saved_in_validation, None
        if saved is not None:
            saved.warn_of_later_changes()
        return outputs

    def end_epoch(self) -> None:
        """What the epoch has logged is published."""
        self._has_ended, self._waiting = True, []
        self._awaits_hook = is_in_use("on_train_epoch_end", self.module)

    def run_end_hook(self, hook: Callable[[], None]) -> None:
        """Wraps the module's ``on_train_epoch_end``."""
        hook()
        self._awaits_hook = False

    def saved(self) -> dict[str, Any] | None:
        """What a checkpoint keeps of the epoch: in validation as it was before, and at its end lasting metrics."""
        if self.epoch_is_over:
            if not named_metrics(self.module):
                return None
            from lightning_fed.federation.checkpoints.lasting_metrics import saved_after_epoch

            return saved_after_epoch(self.module, self._awaits_hook) or None
        if self.module.trainer.validating:
            if (before := self._before_validation) is None:
                return None
            from lightning_fed.federation.checkpoints.validation_resets import SavedInValidation

            self._saved_in_validation = SavedInValidation(self.module, before["metrics"])
            return before | {"metrics": self._saved_in_validation.metrics}
        self.take()
        return self._now()

    def has_logged(self, metric: str) -> bool:
        """Whether training has logged it, if only in the interrupted run."""
        names = {each.meta.name for each in self.module.trainer.fit_loop.epoch_loop._results.result_metrics}
        names.update(self.logs.resumed_step, *(saved["step"] for saved in self._of_interrupted_run))
        return not names.isdisjoint((metric, metric.removesuffix("_step")))

    def _now(self) -> dict[str, Any]:
        """Sums and newest values of ``self.log``, and states of torchmetrics objects, as plain values and tensors."""
        return {
            "logs": {name: entry.to_plain() for name, entry in self.logs.entries.items()},
            "step": {name: entry.to_plain() for name, entry in self.logs.last_step.items()},
            "metrics": dict(self._waiting) | {name: state_of(metric) for name, metric in named_metrics(self.module)},
            "callbacks": {callback.state_key: callback.running_sums() for callback in self._summing_callbacks()},
        } | self._logged_by_hooks()

    def _logged_by_hooks(self) -> dict[str, Any]:
        trainer, sums = self.module.trainer, {**self._hook_sums}
        if results := {key: x for key, x in trainer.fit_loop.epoch_loop._results.valid_items() if x.meta.on_epoch}:
            from lightning_fed.federation.checkpoints.hook_sums import sums_of

            sums |= sums_of(results, trainer.world_size)
        return {"hooks": sums} if sums else {}

    def resume(self, saved: list[dict[str, Any]], patches: Patches) -> None:
        """Keep what some ranks of an interrupted run have saved, until :meth:`take`."""
        self._of_interrupted_run += [each for each in saved if "logs" in each]
        if saved and "hooks" in saved[0]:
            from lightning_fed.federation.checkpoints.hook_sums import continue_sums

            self._hook_sums = saved[0]["hooks"]
            continue_sums(self.module.trainer, self._hook_sums, patches)

    def take(self) -> None:
        """Go on with what an interrupted run has saved of the epoch, if that has not happened yet.

        With that of several ranks, if they were more than now.
        """
        is_late = not self._of_interrupted_run
        while self._of_interrupted_run:
            self._add(self._of_interrupted_run.pop(0))
        if self._waiting:
            from lightning_fed.federation.checkpoints.resumed_metrics import add_states

            self._waiting = add_states(self.module, self._waiting, is_late)

    def _add(self, values: dict[str, Any]) -> None:
        from lightning_fed.federation.checkpoints.resumed_metrics import add_logs
        from lightning_fed.federation.checkpoints.resumed_trackers import extend_trackers

        add_logs(self.logs, values)
        extend_trackers(self.module, states := values.pop("metrics"))  # which `restore_lasting` must no longer clear
        self._waiting += [(name, state) for name, state in states.items() if any(map(state.get, COUNTS))]
        for callback in self._summing_callbacks():
            if callback.state_key in values["callbacks"]:
                callback.add_running_sums(values["callbacks"][callback.state_key])

    def _summing_callbacks(self) -> list[EpochSums]:
        callbacks: list[Callback] = self.module.trainer.callbacks  # type: ignore[attr-defined]
        return [callback for callback in callbacks if isinstance(callback, EpochSums)]
