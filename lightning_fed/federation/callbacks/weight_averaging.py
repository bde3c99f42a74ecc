"""Lightning's ``WeightAveraging`` in a federation: an average of the consensus model, with its horizon in steps."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.clients.values import copied
from lightning_fed.federation.federation import Federation


class ConsensusAverage:
    """Defers a callback's updates to the end of the round, and then makes them all with the new consensus model.

    Within a round the module is some client, and a server has no newer model than that of the last round.
    """

    def __init__(self, callback: Any, federation: Federation, patches: Patches) -> None:
        self._callback, self._federation = callback, federation
        self._deferred = self._step = 0  # updates that wait, and `global_step` after the last batch
        self._fine_tuned = 0  # steps after an aggregation, which do not train the consensus model
        self._update: Callable[[], None] = lambda: self._average.update_parameters(federation.bank.module)
        self._before_cut: dict[str, Any] | None = None  # for a fit that resumes the round which this one has cut short
        self._exact: dict[str, Any] | None = None  # the average that a resumed fit has loaded
        patches.hide_from_copies(callback)
        patches.wrap(callback, "on_train_batch_end", self._after_batch)
        patches.wrap(callback, "on_validation_epoch_start", self._after_cut)
        patches.wrap(callback, "on_train_epoch_end", self._after_cut)
        patches.wrap(callback, "on_sanity_check_start", self._keep_precision)
        patches.wrap(callback, "on_train_start", self._resume)
        patches.wrap(callback, "state_dict", self._state_dict)
        patches.wrap(callback, "load_state_dict", self._load_state_dict)

    def _after_batch(self, hook: Callable[..., None], trainer: Trainer, module: LightningModule, *args: Any) -> None:
        callback, federation, self._before_cut = self._callback, self._federation, None
        steps, self._step = trainer.global_step - self._step, trainer.global_step
        is_fine_tuning = federation.phases[federation.position.joint_batch.phase].after_mix
        self._fine_tuned += steps * is_fine_tuning
        is_due = steps > 0 and not is_fine_tuning and callback.should_update(step_idx=self._step - self._fine_tuned - 1)
        is_single = federation.num_clients == len(federation.phases) == 1 and not federation.algorithm.hides_clients
        self._update = partial(hook, trainer, module, *args)
        if is_due:
            self._deferred, callback._latest_update_step = self._deferred + 1, trainer.global_step
        if is_single or self._has_new_model():
            self._catch_up()

    def _after_cut(self, hook: Callable[..., None], trainer: Trainer, module: LightningModule) -> None:
        if self._deferred and self._has_new_model() and not trainer.sanity_checking:
            self._before_cut = {"deferred": self._deferred, "average": copied(self._average.state_dict())}
            with Patch(module, "_current_fx_name", "on_train_batch_end"):  # a subclass may log per step
                self._catch_up()
        hook(trainer, module)

    def _has_new_model(self) -> bool:
        return not (self._federation.joint_index or self._federation.consensus.is_stale)

    def _catch_up(self) -> None:
        callback, deferred, self._deferred = self._callback, self._deferred, 0
        for _ in range(deferred):
            with Patch(callback, "should_update", lambda **index: True), Patch(callback, "_latest_update_step", -1):
                self._update()
        if deferred and self._federation.bank.infinite_entries:
            self._replace_infinite()

    def _replace_infinite(self) -> None:
        """A consensus model keeps a range observer's infinite start for some rounds; its average would forever."""
        buffers = dict(self._federation.bank.module.named_buffers())
        for name, average in self._average.module.named_buffers():
            if average.is_floating_point() and name in buffers and buffers[name].shape == average.shape:
                average.copy_(average.where(average.isfinite(), buffers[name].to(average)))

    @property
    def _average(self) -> Any:
        return self._callback._average_model

    def _state_dict(self, state_dict: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        own = {"deferred": self._deferred, "before_cut": self._before_cut, "fine_tuned": self._fine_tuned}
        return {**state_dict(), **own}

    def _load_state_dict(self, load: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        state = dict(state)
        self._deferred, self._before_cut = state.pop("deferred", 0), state.pop("before_cut", None)
        self._fine_tuned = state.pop("fine_tuned", 0)
        load(state)

    def _keep_precision(self, hook: Callable[..., None], trainer: Trainer, module: LightningModule) -> None:
        """Validation rounds the average to the module's type, and only a resumed fit has a sanity check here."""
        if trainer.global_step and self._average is not None and self._average.module.dtype != module.dtype:
            self._exact = copied(self._average.state_dict())
        hook(trainer, module)

    def _resume(self, hook: Callable[..., None], trainer: Trainer, module: LightningModule) -> None:
        average, self._exact, self._step = self._exact, None, trainer.global_step
        if self._before_cut is not None and self._federation.joint_index:
            average, self._deferred, self._before_cut = self._before_cut["average"], self._before_cut["deferred"], None
        if average is not None:
            self._average.load_state_dict(average)
        hook(trainer, module)
