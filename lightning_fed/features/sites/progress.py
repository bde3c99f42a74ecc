"""Shows a site's progress to its operator and to ``lightning-fed status``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import LightningModule, ProgressBar, SIGTERMException, Trainer, messages
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.features.sites.failures import stop_watching
from lightning_fed.features.sites.waiting import report_round, say
from lightning_fed.federation.exchange.waiting import activity
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import STOPPED, report_status


class SiteProgress(Extension):
    """Reports the rounds and the outcome of one Trainer call, with or without fault tolerance."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self._outcome = "finished"
        self._announces_masks = federation.policy.secure_aggregation

    def connect(self, module: LightningModule) -> None:
        messages.is_first_of_site = self.federation.ranks.site.is_global_zero
        report_status(state="starting" if module.trainer.state.fn == "fit" else "evaluating")

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        bar: ProgressBar | None = trainer.progress_bar_callback

        def keep_enabled(setup: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            """Lightning disables the bar on all ranks but the first."""
            with Patch(bar, "disable", lambda: None):
                setup(*args, **kwargs)

        if bar is not None and self.federation.ranks.site.is_global_zero and not trainer.is_global_zero:
            patches.wrap(bar, "setup", keep_enabled)

    def start_round(self) -> None:
        if self.federation.ranks.site.is_global_zero:
            if self._announces_masks:
                self._announces_masks = False
                say(self.federation.exchange.host, "secure aggregation is on")
            report_round(self.federation.exchange.host, self.federation.round)

    def end_training(self, trainer: Trainer) -> None:
        if self.federation.ranks.site.is_global_zero:
            report_status(round=self.federation.round)
            say(self.federation.exchange.host, f"training finished, rounds completed: {self.federation.round}")

    def on_exception(self, exception: BaseException) -> None:
        if isinstance(exception, SIGTERMException):
            self._outcome = STOPPED
            if self.federation.ranks.site.is_global_zero:
                say(self.federation.exchange.host, f"stopped by SIGTERM, rounds completed: {self.federation.round}")
        else:
            self._outcome = "failed" if isinstance(exception, Exception) else "interrupted"

    def teardown(self) -> None:
        stop_watching()
        activity.round = None
        report_status(state=self._outcome)
