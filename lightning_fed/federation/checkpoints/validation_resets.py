"""A resumed fit does not repeat the validation in which it was saved, so the checkpoint must follow its resets."""

from __future__ import annotations

import warnings
from typing import Any

from lightning_fed.federation.checkpoints.lasting_metrics import States, added_by_validation
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.federation.rounds.metric_states import COUNTS


class SavedInValidation:
    """What a checkpoint within a validation holds of the values that training steps accumulate.

    Attributes:
        metrics: the states from before the validation; empty if it has reset the metric, or logs it and so will.
            Those that last, such as a best score, include the validation.
    """

    def __init__(self, module: Any, before: States) -> None:
        self._module, own = module, module.trainer.strategy.federation.bank.own
        logged = {id(each.value) for each in module.trainer._results.result_metrics}
        empty = self._reset_since(before) | {name for name, metric in named_metrics(module) if id(metric) in logged}
        self.metrics = before | {name: before[name] | dict.fromkeys(COUNTS, 0) for name in empty & before.keys()}
        self.metrics |= added_by_validation(module, before)
        places = (place for place in own.places.values() if not place.is_frozen)
        self._values = [(place, copied(place.get(), common=own.detector.common)) for place in places]

    def _reset_since(self, states: States) -> set[str]:
        counts = {name: state["_update_count"] for name, state in states.items()}
        return {name for name, metric in named_metrics(self._module) if metric._update_count < counts.get(name, 0)}

    def warn_of_later_changes(self) -> None:
        """Call it when the validation is over."""
        changed = {place.name.removesuffix(CONTENTS) for place, old in self._values if not equal(old, place.get())}
        if names := sorted(changed | self._reset_since(self.metrics)):
            warnings.warn(
                f"Validation has reset or changed {names[:3]} after a checkpoint was saved, so a fit that resumes from "
                "it goes on with the earlier value. Do that in on_validation_epoch_end, and save after that hook.",
                stacklevel=1,
            )
