"""What ``trainer.callback_metrics`` and its like show while a client takes its turn: what this client has logged.

``self.log`` is caught there, and Lightning hears of the clients' mean when all have taken their step.
"""

from __future__ import annotations

from typing import Any, Literal

from lightning_fed._lightning import Trainer, _LoggerConnector, convert_tensors_to_scalars
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.logs import ClientLogs, forked
from lightning_fed.federation.steps.vectorized.refusals import CannotVectorize


class OwnMetrics(_LoggerConnector):
    """What a Trainer's connector is during a fit.

    Attributes:
        client_logs: where the clients' steps log.
    """

    client_logs: ClientLogs

    @classmethod
    def follow(cls, trainer: Trainer, logs: ClientLogs, patches: Patches) -> None:
        """Let a Trainer show what the client at work has logged."""
        patches.set(trainer._logger_connector, "__class__", cls)
        patches.set(trainer._logger_connector, "client_logs", logs)

    @property
    def callback_metrics(self) -> dict[str, Any]:
        return self._with_own(super().callback_metrics, "callback")

    @property
    def logged_metrics(self) -> dict[str, Any]:
        return self._with_own(super().logged_metrics, "log")

    @property
    def progress_bar_metrics(self) -> dict[str, Any]:
        return self._with_own(super().progress_bar_metrics, "bar")

    def _with_own(self, metrics: dict[str, Any], kind: Literal["callback", "log", "bar"]) -> dict[str, Any]:
        """Metrics as Lightning has them, and over them those of the client whose turn it is.

        Raises:
            CannotVectorize: if it is the turn of several at once.
        """
        logs = self.client_logs
        if logs.of_wave:
            raise CannotVectorize(
                f"{type(logs.module).__name__} reads the Trainer's metrics during a step, where they differ between "
                "clients"
            )
        own: dict[str, Any] = {}
        for name, value, entry in logs.own_values():
            on_step = forked(name, "step") if entry.also_on_step else name
            if kind == "callback":
                own |= {name: value, on_step: value}
            elif kind == "log" and entry.logger:
                own[on_step] = value
            elif kind == "bar" and entry.prog_bar:
                own[on_step] = convert_tensors_to_scalars(value)
        return {**metrics, **own} if own else metrics
