"""Lets SIGTERM stop all sites together, also if it arrives outside the training steps.

The kernel's ``Preemption`` compares the ranks' signals at the end of each round. A signal during setup, during another
Trainer call, or after a fit's last round is kept until then.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import LightningModule, SIGTERMException, Trainer, TrainerFn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation

_pending = threading.Event()  # this process has had a SIGTERM that has stopped no fit yet


def _note(*_: Any) -> None:
    _pending.set()


def _replace_handler(old: Any, new: Any) -> None:
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is old:
        signal.signal(signal.SIGTERM, new)


class SiteStop(Extension):
    """Serves one Trainer call."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation

    def connect(self, module: LightningModule) -> None:
        self._signals = module.trainer._signal_connector
        _replace_handler(signal.SIG_DFL, _note)

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        patches.wrap(self._signals, "register_signal_handlers", self._register)
        if trainer.state.fn != TrainerFn.FITTING:
            patches.set(self._signals, "_sigterm_notifier_fn", _note)  # Lightning's would broadcast from one site alone
            return
        patches.wrap(trainer.fit_loop, "run", self._run)

    def start_round(self) -> None:
        if _pending.is_set():
            self.federation.status.requests["end"] = True

    def teardown(self) -> None:
        _replace_handler(_note, signal.SIG_DFL)

    def _register(self, register: Callable[[], None]) -> None:
        _replace_handler(_note, signal.SIG_DFL)  # Lightning restores the handler that it finds
        register()

    def _run(self, run: Callable[[], None]) -> None:
        try:
            run()
        except SIGTERMException:
            _pending.clear()
            if self._signals.received_sigterm:  # all ranks come here, but before saving they wait only briefly
                self.federation.ranks.lockstep.gather_plain(None)
            raise
        if self.federation.status.requests["end"]:
            _pending.set()
