"""The form in which one client's optimizer state is kept."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.values import (
    ABSENT,
    CONSTANTS,
    atoms_of,
    copied,
    equal,
    has_graph,
    is_constant,
    is_leaf,
    marks_of,
    named_tensors,
    refill,
)
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.objects import added_attributes
from lightning_fed.module_state.references import has_same_entries, is_unchanged

OptimizerState = defaultdict[Any, dict[Any, Any]]
# In a client's optimizer state: for each parameter group, what the optimizer has added to its hyperparameters.
ADDED = "added to param_groups"


def with_inner(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """These, and the optimizers that they wrap (Lookahead and its kind); each has a state that clients share if unseen.

    A wrapper whose ``state`` is that of the one inside is left out.
    """
    found: list[Optimizer] = []
    for optimizer in optimizers:
        if not isinstance(getattr(type(optimizer), "state", None), property):
            found.append(optimizer)
        found += with_inner(value for value in vars(optimizer).values() if isinstance(value, Optimizer))
    return found


def has_evaluation_point(optimizer: Optimizer) -> bool:
    """Whether it trains at one point and is evaluated at another, to which its ``train()`` and ``eval()`` go."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def fresh_state(initial: Any) -> OptimizerState:
    """What a client's optimizer begins with: nothing, or a copy of what its constructor has put into its state."""
    state: OptimizerState = defaultdict(dict)
    state.update({parameter: copy.deepcopy(entries) for parameter, entries in initial.items()})
    return state


def callback_state(
    states: list[OptimizerState], names: Mapping[Tensor, str], keys: set[str], optimizer: Optimizer
) -> OptimizerState:
    """What callbacks keep for an optimizer's parameters in other optimizers' states, as ``state[key][name]``."""
    held = {names.get(parameter, "") for group in optimizer.param_groups for parameter in group["params"]}
    held |= {name.removesuffix("_orig") for name in held}  # as before pruning
    found: OptimizerState = defaultdict(dict)
    for key, entries in (item for state in states for item in state.items()):
        for name in entries if key in keys else ():
            if name in held:
                found[key][name] = entries[name]
    return found


def keys_of_weights(initial: Any) -> set[Any]:
    """Under which keys a constructor has put the weights themselves into its ``state``, as Lookahead does.

    Who begins anew with other weights has to begin with these there.
    """
    kept = [(key.data, entries) for key, entries in initial.items() if isinstance(key, Tensor)]
    if not any(bool(weights.any()) for weights, _ in kept):  # else a momentum of 0 would pass for them
        return set()
    keys = {key for _, entries in kept for key in entries}
    return {key for key in keys if all(equal(entries.get(key), weights) for weights, entries in kept)}


def numbered(optimizer: Optimizer, state: OptimizerState) -> dict[Any, Any]:
    """A state as torch saves it: by the numbers of parameters."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    numbers = {id(parameter): number for number, parameter in enumerate(parameters)}
    return {numbers.get(id(key), key): entries for key, entries in state.items()}


def plain_optimizer(optimizer: Optimizer) -> Optimizer:
    """One with the same parameter groups and an empty state, which it saves and loads in torch's own form."""
    return Optimizer([{**group} for group in optimizer.param_groups] or [{"params": []}], {})


def hidden_state(*optimizers: Optimizer) -> set[tuple[str, tuple[int, ...]]]:
    """The name and the mark of each tensor that optimizers keep outside their ``state``, other than parameters."""
    attributes = [item for each in optimizers for item in added_attributes(each).items()]
    found = [(name, tensor) for name, value in attributes for _, tensor in named_tensors(value)]
    return {(name, mark(tensor)) for name, tensor in found if not isinstance(tensor, nn.Parameter)}


MUTABLE = "lr", "betas"  # hyperparameters that may be changed in place
ATTRIBUTES, DEFAULTS = -1, -2  # stand for an optimizer's attributes and `defaults`, beside the numbers of its groups
Entries = dict[int, dict[str, Any]]  # of an optimizer's parameter groups, by their numbers
Groups = list[tuple[dict[str, Any], dict[str, Any], int, Entries]]  # each with a copy, its number, and clients' entries


def places_of(optimizer: Optimizer) -> dict[int, dict[str, Any]]:
    """Where an optimizer may write beside its ``state``."""
    defaults, groups = getattr(optimizer, "defaults", None), dict(enumerate(optimizer.param_groups))
    return {ATTRIBUTES: vars(optimizer), DEFAULTS: defaults if isinstance(defaults, dict) else {}, **groups}


def copy_of(optimizer: Optimizer) -> Entries:
    return {index: {**place} for index, place in places_of(optimizer).items()}


def is_entry(place: int, value: Any) -> bool:
    """Whether a value can be a client's. Of attributes numbers can, such as a count of steps; others are torch's."""
    return place != ATTRIBUTES or type(value) in (int, float) or isinstance(value, Tensor)


def is_mutable(value: Any) -> bool:
    """Whether it is data that can change in place, without parameters or opaque objects."""
    if is_constant(value) or type(value) is tuple:
        return False
    return all(is_constant(atom) or (is_leaf(atom) and not has_graph(atom)) for atom in atoms_of(value))


class GroupEntries:
    """What optimizers write into their own parameter groups, defaults and attributes: a client's, as their state is.

    Some count steps there, and some learn their step size (Prodigy). Schedulers write there at other times, for all
    clients.

    Args:
        optimizers: whose groups.
        are_shared: several clients take turns in them.
    """

    def __init__(self, optimizers: Sequence[Optimizer], are_shared: bool) -> None:
        self.optimizers, self._are_shared = optimizers, are_shared
        # What clients begin with, of each entry that an optimizer was seen to write.
        self.initial: list[Entries] = [{} for _ in optimizers]
        self._restore_step: Callable[[], None] = partial(restore_groups, [], [])
        self._watched: tuple[Optimizer, Entries] | None = None  # the one that is stepping, and what it had before
        self._contents: list[tuple[int, str, Any, Any, Any]] = []  # its mutable values: place, key, value, copy, marks

    def _groups(self) -> Groups:
        groups = {  # an optimizer inside of another one has the same groups
            id(group): (group, {**group}, number, begin)
            for optimizer, begin in reversed([*zip(self.optimizers, self.initial)])
            for number, group in enumerate(optimizer.param_groups)
        }
        return [*groups.values()]

    def hyperparameters(self) -> list[tuple[dict[str, Any], list[str]]]:
        """Each parameter group, with the keys that are common to all clients."""
        return [(group, [*group.keys() - begin.get(number, ())]) for group, _, number, begin in self._groups()]

    def restorer(self) -> Callable[[], None]:
        """A function that restores the present hyperparameters."""
        groups = self._groups()
        common = (old.get(key) for _, old, n, begin in groups for key in MUTABLE if key not in begin.get(n, ()))
        return partial(restore_groups, groups, [(x, copied(x)) for x in common if isinstance(x, (Tensor, list))])

    def begin_step(self) -> None:
        """A joint step begins, in which modules may change rates by hand (``group["lr"] *= 0.9``)."""
        self._restore_step = self.restorer()

    def begin_turn(self) -> None:
        """Give the next client the hyperparameters that the first one had: all change them in the same way."""
        self._restore_step()

    @contextmanager
    def watch(self, optimizer: Optimizer) -> Iterator[None]:
        """Inside, the optimizer steps.

        Raises:
            ValueError: if it keeps something for parameters where clients cannot be told apart.
        """
        wrapper, optimizer = optimizer, (with_inner([optimizer]) or [optimizer])[0]  # whose state is kept
        owners = {wrapper, optimizer}
        before, hidden, outer = copy_of(optimizer), hidden_state(*owners), self._watched
        self._watched = optimizer, before
        self._copy_contents(optimizer)
        try:
            yield
        finally:
            self._watched = outer
        self._find_writes(optimizer)
        replaced = set()
        for index, place in places_of(optimizer).items():
            old = before.get(index, {})
            if has_same_entries(place, old):
                continue
            entries = [key for key, value in place.items() if is_entry(index, value)]
            if changed := [key for key in entries if key not in old or differs(place[key], old[key])]:
                begin = self._initial_of(optimizer).setdefault(index, {})
                begin.update({key: old.get(key, ABSENT) for key in changed if key not in begin})
                replaced |= {key for key in changed if index == ATTRIBUTES}
        written = {name for name, _ in hidden_state(*owners) - hidden} - replaced
        if not written:
            return
        problem = f"The optimizer {type(optimizer).__name__} keeps tensors in `{min(written)}`, outside of its `state`"
        fix = "Use another optimizer. If it averages weights, use Lightning's EMAWeightAveraging callback instead."
        if self._are_shared:
            raise ValueError(f"{problem}, so the clients of a rank would share them. {fix}")
        rank_zero_warn(f"{problem}, so checkpoints omit them, and each rank has those of its own client. {fix}")

    def _initial_of(self, optimizer: Any) -> Entries:
        return next((begin for each, begin in zip(self.optimizers, self.initial) if each is optimizer), {})

    def _copy_contents(self, optimizer: Optimizer) -> None:
        known, memo = self._initial_of(optimizer), dict[int, Any]()
        self._contents = [
            (index, key, value, copied(value, memo), marks_of(value))
            for index, place in places_of(optimizer).items()
            for key, value in (() if index == ATTRIBUTES else place.items())
            if type(value) not in CONSTANTS
            and key not in ("params", "param_names", *known.get(index, ()))
            and is_mutable(value)
        ]

    def _find_writes(self, optimizer: Optimizer) -> None:
        """Make what has changed in place since :meth:`_copy_contents` a client's."""
        while self._contents:
            index, key, value, old, marks = self._contents.pop()
            would_wait = any(not tensor.is_cpu for _, tensor in named_tensors(value))
            if not ((would_wait and marks == marks_of(value)) or equal(value, old)):
                self._initial_of(optimizer).setdefault(index, {}).setdefault(key, old)
                if key in MUTABLE:  # the next turn restores the contents of the original
                    place = places_of(optimizer)[index]
                    place[key] = copied(place[key])

    def as_user(self, code: Callable[..., Any], /, *args: Any) -> Any:
        """Run a closure or a hook inside :meth:`watch`. The numbers that it writes are not the optimizer's state."""
        if self._watched is None:
            return code(*args)
        optimizer, before = self._watched
        has_contents = bool(self._contents)  # not inside other user code
        self._find_writes(optimizer)
        start, result = copy_of(optimizer), code(*args)
        if has_contents:
            self._copy_contents(optimizer)
        for index, place in places_of(optimizer).items():
            if not has_same_entries(place, old := start.get(index, {})):
                written = {key: value for key, value in place.items() if old.get(key, ABSENT) is not value}
                is_kept = index == ATTRIBUTES and any(map(torch.is_tensor, written.values()))
                before.setdefault(index, {}).update({} if is_kept else written)
        return result

    def has_attribute(self, optimizer: Any, name: str) -> bool:
        """Whether an optimizer's step was seen to write one of its attributes."""
        return name in self._initial_of(optimizer).get(ATTRIBUTES, ())

    def expect(self, number: int, own: Entries) -> None:
        """Know what an optimizer writes from what clients have of it in a checkpoint, before it writes there again."""
        for index, entries in own.items():
            place, begin = places_of(self.optimizers[number])[index], self.initial[number].setdefault(index, {})
            begin.update({key: place.get(key, ABSENT) for key in entries if key not in begin})

    @property
    def are_found(self) -> bool:
        """Whether an optimizer was seen to write some."""
        return any(self.initial)

    def take(self) -> list[Entries]:
        """Take what the groups have now of a client, and leave what clients begin with."""
        taken: list[Entries] = []
        for optimizer, groups in zip(self.optimizers, self.initial):
            own: Entries = {}
            memo: dict[int, Any] = {}
            for index, begin in groups.items():
                group = places_of(optimizer)[index]
                own[index] = {key: group.pop(key) for key in begin if key in group}
                group.update(
                    {key: copied(x, memo) if is_mutable(x) else x for key, x in begin.items() if x is not ABSENT}
                )
            taken.append(own)
        return taken

    def put(self, taken: Sequence[Entries]) -> None:
        """Inverse of :meth:`take`."""
        for optimizer, own in zip(self.optimizers, taken):
            for index, entries in own.items():
                places_of(optimizer)[index].update(entries)


def restore_groups(groups: Groups, mutable: list[tuple[Any, Any]]) -> None:
    """``mutable`` has the groups' tensors and lists, each with a copy."""
    for value, earlier in mutable:
        value.data.copy_(earlier) if isinstance(value, Tensor) else refill(value, earlier)
    for group, old, number, begin in groups:
        if not is_unchanged(group, old):
            group.update({key: value for key, value in old.items() if key not in begin.get(number, ())})


def differs(value: Any, old: Any) -> bool:
    """Whether an entry of a parameter group has changed."""
    if isinstance(value, Tensor) or isinstance(old, Tensor):
        return value is not old
    return value is not old and bool(value != old)
