"""Passes an epoch hook's reset of an optimizer on to all clients. The hook sees only one client's state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import product
from typing import Any, cast

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.optimizer_state import ADDED, Entries
from lightning_fed.federation.clients.training_states import TrainingStates
from lightning_fed.federation.clients.united_values import as_numbers
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import federated_state_keys, wrap_hooks
from lightning_fed.module_state.tensor_subclasses import local_part

HOOKS = "on_train_epoch_start", "on_train_epoch_end", "on_validation_epoch_end", "on_validation_end"
State = dict[Any, Any]
Norms = dict[Any, dict[str, float]]  # by parameter and the name of its entry


def share_optimizer_resets(federation: Federation, module: LightningModule, patches: Patches) -> None:
    """Compare the optimizers' states around each of the user's epoch hooks."""
    training, is_private = federation.bank.training, federation.algorithm.hides_clients
    is_only_state = federation.num_clients == 1 or federation.algorithm.one_model
    kept = {ADDED, *federated_state_keys(module)}
    is_in_hook = False  # which may call another one

    def shared(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_in_hook
        watched = []
        for optimizer, states in zip(training.optimizers, zip(*training.all_states())):
            present = optimizer.state
            if not (is_private or any(present is state for state in states if state)):
                optimizer.state = max(reversed(states), key=len)
            shown: State = optimizer.state
            aside = [{key: state[key] for key in kept if key in state} for state in states]
            watched.append((optimizer, states, present, shown, aside, norms_of(shown), optimizer.param_groups))
        was_in_hook, is_in_hook, swaps = is_in_hook, True, training.swaps
        is_left_alone = was_in_hook or is_private or federation.bank.bound is not None
        try:
            with nullcontext() if is_left_alone else shown_entries(training):
                result = hook(*args, **kwargs)
        finally:
            is_in_hook = was_in_hook
        if training.swaps != swaps:  # the hook has called the strategy, whose changes are no reset
            return result
        for optimizer, states, present, shown, aside, norms, groups in watched:
            is_cleared = not optimizer.state and (bool(norms) or optimizer.state is not shown)
            if is_cleared and any(norms.values()) and optimizer.param_groups is not groups:
                rank_zero_warn(
                    "An epoch hook has loaded an optimizer's state_dict without momentum, which resets all clients' "
                    "optimizers. A checkpoint's optimizer_states has none; to restore it, resume with ckpt_path."
                )
            if pass_on(norms, optimizer.state, states, is_cleared) and not is_only_state:
                rank_zero_warn(
                    "An epoch hook has changed the optimizer's state, which reaches at most one client unless it "
                    "removes or zeroes entries. Change it in the module's on_train_batch_start, which runs for each."
                )
            shown.update(optimizer.state)
            for state, entries in zip(states, aside):
                state.update(entries)
            optimizer.state = present
        return result

    wrap_hooks(module, HOOKS, shared, patches)


@contextmanager
def shown_entries(training: TrainingStates) -> Iterator[None]:
    """Inside, the optimizers have what their steps wrote beside the shown state, such as a count; edits reach all."""
    shown: list[Entries] = [cast(State, optimizer.state).get(ADDED, {}) for optimizer in training.optimizers]
    if not any(shown):
        yield
        return
    # Found now, because the hook may clear a state.
    of_clients = [[state[ADDED] for state in states if ADDED in state] for states in zip(*training.all_states())]

    def hide() -> None:
        for old, now, kept in zip(shown, training.entries.take(), of_clients):
            edits = [(at, key, x) for at in old for key, x in now[at].items() if not equal(old[at].get(key), x)]
            for entries, (at, key, value) in product(kept, edits):
                entries.setdefault(at, {})[key] = copied(value)

    def after_hiding(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        patches.close()
        return method(*args, **kwargs)

    with Patches() as patches:
        training.entries.put(copied(shown))
        patches.callback(hide)
        for name in ("bind", "detach", "replace", "use"):  # the hook may call the strategy
            patches.wrap(training, name, after_hiding)
        yield


def pass_on(before: Norms, shown: State, states: tuple[State, ...], is_cleared: bool) -> bool:
    """Remove and zero in all states what the hook has in the shown one; tells whether it has changed anything else."""
    now, removed = norms_of(shown), [key for key in before if key not in shown]
    kept = [(key, name) for key in now.keys() & before for name in before[key]]
    changed = [(key, name) for key, name in kept if now[key].get(name) != before[key][name]]
    for state in states:
        for key in [*state] if is_cleared else removed:
            state.pop(key, None)
        for key, name in (each for each in changed if each[1] in state.get(each[0], ())):
            if name not in now[key]:
                del state[key][name]
            elif not now[key][name]:
                value = state[key][name]
                state[key][name] = torch.zeros_like(value) if isinstance(value, Tensor) else type(value)()
    return any(now[key].get(name) for key, name in changed)


def norms_of(state: State) -> Norms:
    """Of the numbers and tensors in a state."""
    found: Norms = {key: {} for key in state}
    entries = [(key, *item) for key in found if isinstance(state[key], dict) for item in state[key].items()]
    entries = [each for each in entries if isinstance(each[2], (Tensor, int, float))]
    for (key, name, _), norm in zip(entries, as_numbers([norm_of(value) for _, _, value in entries])):
        found[key][name] = norm
    return found


def norm_of(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return abs(value)
    return local_part(value).detach().abs().sum(dtype=torch.float32).nan_to_num(-1)
