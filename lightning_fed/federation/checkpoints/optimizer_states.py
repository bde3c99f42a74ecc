"""What user code finds in ``checkpoint["optimizer_states"]`` while a run is resumed, and what it may change there.

Hyperparameters are there, as without a federation. Momentum and the like are each client's, in files beside the
checkpoint: they can be dropped, not looked at.
"""

from __future__ import annotations

from typing import Any, NoReturn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.training_states import TrainingStates

WAY_OUT = "Leave it unchanged, or set checkpoint['optimizer_states'] = [] to reset all client optimizers."


class StatesOfClients(dict[Any, Any]):
    """Stands where a plain checkpoint has an optimizer's state, and refuses whoever looks into it."""

    def _refuse(self, *arguments: Any, **named: Any) -> NoReturn:
        raise ValueError(
            "checkpoint['optimizer_states'][...]['state'] was used while resuming, but each client's optimizer state "
            f"is stored in separate files. {WAY_OUT}"
        )

    __len__ = __iter__ = __contains__ = __getitem__ = __setitem__ = __delitem__ = _refuse
    keys = values = items = get = pop = popitem = setdefault = update = clear = copy = _refuse


def guard(checkpoint: dict[str, Any]) -> None:
    """Refuse from now on whoever looks for optimizers' states in a checkpoint that was read."""
    for optimizer in checkpoint["optimizer_states"]:
        optimizer["state"] = StatesOfClients()


def unguard(checkpoint: dict[str, Any], num_optimizers: int) -> bool:
    """Make it a checkpoint that Lightning can load.

    Returns:
        whether clients go on with the states that they had; else user code has dropped these.

    Raises:
        ValueError: if it has dropped some only, or put others there.
    """
    states = [optimizer["state"] for optimizer in checkpoint["optimizer_states"]]
    are_kept = [isinstance(state, StatesOfClients) for state in states]
    if any(are_kept) and (not all(are_kept) or len(states) < num_optimizers):
        raise ValueError(
            "Some of checkpoint['optimizer_states'] were dropped, but a client's optimizers can only be restored "
            f"together. {WAY_OUT}"
        )
    if not all(are_kept) and any(states):
        raise ValueError(
            f"checkpoint['optimizer_states'] was given states, but each client restores its own. {WAY_OUT}"
        )
    for optimizer in checkpoint["optimizer_states"]:
        optimizer["state"] = {}
    return any(are_kept)


def warn_of_kept_states(training: TrainingStates) -> None:
    """User code has loaded a checkpoint's ``optimizer_states`` into a running fit."""
    if any(map(any, training.all_states())):
        rank_zero_warn(
            "load_optimizer_state_dict has restored only the hyperparameters, and clients keep their present momentum. "
            "To go back to a checkpoint's optimizer states, resume with trainer.fit(ckpt_path=...)."
        )
