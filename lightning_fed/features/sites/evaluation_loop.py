"""Lets a site without validation or test data run the evaluation loop with no batches, to get the others' results."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from lightning_fed._lightning import EarlyStopping, ModelCheckpoint, Trainer, TrainerFn, is_overridden
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.federation.steps.hooks_in_use import EngineCallback

TOPIC = "evaluation loaders"


class SiteEvaluationLoop:
    """Adapts the evaluation loop of one ``fit``, ``validate`` or ``test``; all methods are collective.

    Sites tell each other their number of loaders, or 0 for no data: first as far as the Trainer's arguments show it,
    and again whenever they have loaded the data.
    """

    def __init__(self, federation: Federation, trainer: Trainer, patches: Patches) -> None:
        self.federation, self.trainer, self._patches = federation, trainer, patches
        is_fit = trainer.state.fn == TrainerFn.FITTING
        self._loop: Any = trainer.fit_loop.epoch_loop.val_loop if is_fit else trainer._evaluation_loop
        self._stage = "test" if trainer.testing else "validation"
        self._limit = "limit_test_batches" if trainer.testing else "limit_val_batches"
        self._uses_store = is_fit and federation.ranks.is_elastic  # such sites do not load their data together
        self._has_source = self._has_data = self._loop._data_source.is_defined() and getattr(trainer, self._limit) != 0
        self._counts: dict[int, int] = {}
        self._was_requested = self._has_joined = False

    def install(self) -> None:
        """Before any data is requested."""
        if not is_overridden(f"{self._stage}_step", module := self.trainer.lightning_module):
            return
        self._patches.wrap(self._loop._data_source, "dataloader", self._request)
        self._patches.wrap(self._loop, "setup_data", self._setup_data)
        self._patches.wrap(self.trainer.fit_loop, "on_advance_start", self._start_epoch)
        self._tolerate_errors(module)  # before the wrapper that combines its logs, which must run in any case
        self._announce(int(self._has_source))

    def _start_epoch(self, start: Callable[[], None]) -> None:
        start()
        self._refresh()

    def _refresh(self) -> None:
        """Join the evaluation if only other sites have data; with fault tolerance they may start at any time."""
        if self._has_data:
            return
        if self._uses_store and self.federation.ranks.has_met_peers:
            peers = self.federation.peers
            self._counts = self.federation.ranks.site.of_first(lambda: peers.published(TOPIC) if peers else {})
        is_needed = any(self._counts.values())
        if is_needed and not self._has_joined:
            self._join()
        # Lightning skips a loop that expects no batches, but accepts a loader that ends early.
        self._loop._max_batches = [int(is_needed)] * len(self._loop._max_batches)

    def _announce(self, count: int) -> None:
        if not self._uses_store:
            self._counts = self.federation.ranks.gather_sites(TOPIC, count)
        elif (peers := self.federation.peers) is not None:
            peers.publish(TOPIC, count)
        self._refresh()

    def _request(self, request: Callable[[], Any]) -> Any:
        self._was_requested = True
        data = None if self._has_joined and not self._has_source else request()
        if data is None or (isinstance(data, (list, tuple, dict)) and not data):
            self._patches.ignore_warning("Total length of `DataLoader` across ranks is zero")
            return DataLoader([])  # type: ignore[arg-type]
        return data

    def _setup_data(self, setup_data: Callable[[], None]) -> None:
        self._was_requested = False
        setup_data()
        if not self._was_requested:
            self._refresh()
            return
        self._has_data = any(self._loop._max_batches)
        count = len(self._loop._max_batches) if self._has_data else 0
        self._announce(count)
        if count or not self._uses_store:
            facts = {TOPIC: count or max(self._counts.values(), default=0)}
            require_agreement(self.federation, TOPIC, facts, "Pass the same number at every site that has such data.")

    def _join(self) -> None:
        patches, trainer, self._has_joined = self._patches, self.trainer, True
        patches.set(self._loop._data_source, "is_defined", lambda: True)
        patches.set(trainer, self._limit, getattr(trainer, self._limit) or 1.0)
        patches.set(self._loop, "_verify_dataloader_idx_requirement", lambda: None)
        patches.callback(setattr, self._loop, "_combined_loader", None)  # a further fit must find out anew
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            if not isinstance(callback, (EngineCallback, EarlyStopping, ModelCheckpoint)):
                patches.hide_from_copies(callback)
                data = getattr(callback, "data", None)  # of this package's monitors, which measure after an epoch
                self._tolerate_errors(callback, *["on_train_epoch_end"] * (isinstance(data, str) and data == "val"))

    def _tolerate_errors(self, owner: object, *further_hooks: str) -> None:
        for name in (f"on_{self._stage}_epoch_end", f"on_{self._stage}_end", *further_hooks):
            self._patches.wrap(owner, name, partial(self._call_hook, name))

    def _call_hook(self, name: str, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Hooks often concatenate the outputs of the epoch's steps."""
        try:
            return hook(*args, **kwargs)
        except Exception as error:
            if self._has_data:
                raise
            warnings.warn(f"Ignoring {error!r} of {name} at a site without {self._stage} data.", stacklevel=2)
