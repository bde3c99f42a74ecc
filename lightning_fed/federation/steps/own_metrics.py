"""What ``trainer.callback_metrics`` and its like show while a client takes its turn: what this client has logged.

``self.log`` is caught there, and Lightning hears of the clients' mean when all have taken their step.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from lightning_fed._lightning import Trainer, _LoggerConnector, convert_tensors_to_scalars
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.logs import ClientLogs, forked
from lightning_fed.federation.steps.vectorizable import CannotVectorize

PROPERTIES = "callback_metrics", "logged_metrics", "progress_bar_metrics"


class OwnMetrics:
    """Overrides the metrics of a Trainer's logger connector during a fit."""

    @classmethod
    def follow(cls, trainer: Trainer, logs: ClientLogs, patches: Patches) -> None:
        """Let a Trainer show what the client whose turn it is has logged."""
        overrides = {kind: property(partial(cls._metrics, logs, kind)) for kind in PROPERTIES}
        patches.override(trainer._logger_connector, **overrides)

    @staticmethod
    def _metrics(logs: ClientLogs, kind: str, connector: _LoggerConnector) -> dict[str, Any]:
        if logs.read_by_schedulers is not None:
            logs.publish_early()
        metrics: dict[str, Any] = getattr(_LoggerConnector, kind).fget(connector)
        if logs.of_wave:
            raise CannotVectorize("reads the Trainer's metrics, which differ between clients")
        own: dict[str, Any] = {}
        for name, value, entry in logs.own_values():
            on_step = forked(name, "step") if entry.also_on_step else name
            if kind == "callback_metrics":
                own |= {name: value, on_step: value}
            elif kind == "logged_metrics" and entry.logger:
                own[on_step] = value
            elif kind == "progress_bar_metrics" and entry.prog_bar:
                own[on_step] = convert_tensors_to_scalars(value)
        shown = ClientMetrics(metrics, own, logs.read_from_others) if logs.is_in_turn else metrics
        read = None if logs.is_alone and not logs.is_in_turn else logs.read_by_schedulers  # these means are complete
        return shown if read is None else ClientMetrics(shown, {}, read)


class ClientMetrics(dict[str, Any]):
    """The Trainer's metrics with a client's own values. It passes writes on, and records reads of other values."""

    def __init__(self, common: dict[str, Any], own: dict[str, Any] | None = None, read: set[str] | None = None) -> None:
        """Libraries rebuild a dictionary through its type, with one argument."""
        self._common, self._own = (dict(common), {}) if own is None else (common, own)
        self._read = set() if read is None else read
        super().__init__(self._common | self._own)

    def __getitem__(self, name: str) -> Any:
        if name in self and name not in self._own:
            self._read.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default

    def __setitem__(self, name: str, value: Any) -> None:
        self.update({name: value})

    def update(self, *args: Any, **kwargs: Any) -> None:
        super().update(written := dict(*args, **kwargs))
        self._common.update(written)

    def pop(self, name: str, *default: Any) -> Any:
        self._common.pop(name, None)
        return super().pop(name, *default)

    def __delitem__(self, name: str) -> None:
        self.pop(name)

    def clear(self) -> None:
        super().clear()
        self._common.clear()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ([*self.items()],)
