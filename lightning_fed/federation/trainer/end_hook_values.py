"""Warns if resuming loses a setting that hooks have changed at the end of an epoch or a step, such as a loss weight.

It is not restored: a stage or a best score may stand for other changes, which no checkpoint holds either.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.trainer.loader_settings import LoaderSettings
from lightning_fed.federation.trainer.user_settings import settings_of


class EndHookValues:
    """A checkpoint holds the initial value of each such number, which a resumed fit must no longer have."""

    def __init__(self, fit: Fit, trainer: Trainer, watches_steps: bool) -> None:
        self._fit, self._module, loop = fit, trainer.lightning_module, trainer.fit_loop
        self._resumed, fit.running.of_end_hooks = fit.running.of_end_hooks, {}
        reloads = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        is_method = loop._data_source.is_module()
        self._loader = LoaderSettings(fit, trainer, self._resumed) if reloads and is_method else None
        self._at_start = self._numbers()
        self._initial, self._written = self._at_start | self._resumed, {*self._resumed}
        self._before: dict[str, float] = {}  # while such hooks run
        fit.patches.wrap(loop, "on_advance_end", self._run_hooks)
        fit.patches.wrap(loop.epoch_loop.val_loop, "on_run_end", self._run_hooks)
        if watches_steps:
            fit.patches.wrap(loop, "advance", self._run_epoch)
        fit.patches.wrap(loop, "setup_data", self._watch)  # which reloads the data
        fit.patches.wrap(trainer._checkpoint_connector, "dump_checkpoint", self._dump)
        self._first_step = fit.patches.enter_context(Patches())
        if self._resumed:
            self._first_step.wrap(fit.joint_step, "end_batch", self._end_first_step)

    def _numbers(self) -> dict[str, float]:
        layers = () if self._module.trainer.evaluating else self._module.named_modules()
        modes = {f"{name}.training".lstrip("."): int(layer.training) for name, layer in layers}
        return settings_of(self._fit, self._module.trainer) | modes

    def _run_hooks(self, run: Callable[[], Any]) -> Any:
        self._warn()
        return self._watch(run)

    def _run_epoch(self, run: Callable[[], Any]) -> Any:
        """Only floats: checkpoints hold the modes that steps set, and integers mostly count for logs."""
        return self._watch(run, {name: value for name, value in self._numbers().items() if type(value) is float})

    def _watch(self, run: Callable[[], Any], before: dict[str, float] | None = None) -> Any:
        with Patch(self, "_before", self._numbers() | self._before if before is None else before):
            result = run()
            self._compare()
        return result

    def _compare(self) -> None:
        now = self._numbers()
        self._written |= {name for name, old in self._before.items() if now.get(name, old) != old}
        initial = {name: old for name, old in self._initial.items() if name in self._written}
        self._fit.running.of_end_hooks = {name: old for name, old in initial.items() if now.get(name, old) != old}

    def _dump(self, dump: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._compare()  # one of the hooks may be saving
        if self._loader is not None:
            self._fit.running.of_end_hooks |= self._loader.changed()
        return dump(*args, **kwargs)

    def _end_first_step(self, end_batch: Callable[[], None]) -> None:
        self._first_step.close()
        self._warn()
        end_batch()

    def _warn(self) -> None:
        """Before the first such hooks or after the first step, so that start hooks can have set the numbers again."""
        resumed, self._resumed = self._resumed, {}
        now = self._numbers() if resumed else {}
        if names := [name for name, initial in resumed.items() if now.get(name) == initial == self._at_start.get(name)]:
            rank_zero_warn(
                f"Hooks after a step, an epoch or a validation had changed {names[:5]}, or a reload of the data had. "
                "As in plain Lightning, each starts from its initial value after resuming. If training or a metric "
                "depends on it, use a buffer or the callback's state_dict, or set it again in on_train_epoch_start."
            )
