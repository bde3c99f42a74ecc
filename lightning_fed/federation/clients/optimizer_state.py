"""The form in which one client's optimizer state is kept."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.values import (
    ABSENT,
    CONSTANTS,
    atoms_of,
    copied,
    equal,
    has_graph,
    inner_of,
    is_constant,
    is_leaf,
    is_object,
    marks_of,
    named_tensors,
    refill,
)
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.objects import OF_OPTIMIZERS, added_attributes
from lightning_fed.module_state.references import has_same_entries, is_unchanged
from lightning_fed.module_state.shared_values import parameters_of

OptimizerState = defaultdict[Any, dict[Any, Any]]
# In a client's optimizer state: for each parameter group, what the optimizer has added to its hyperparameters.
ADDED = "added to param_groups"


def with_inner(optimizers: Iterable[Optimizer], *, in_collections: bool = False) -> list[Optimizer]:
    """These, and the optimizers that they wrap (Lookahead and its kind); each has a state that clients share if unseen.

    A wrapper whose ``state`` is that of the one inside is left out. Those in a wrapper's lists and dictionaries come
    last, because checkpoints may lack them.
    """
    found: list[Optimizer] = []
    collected: list[Optimizer] = []

    def add(optimizer: Optimizer) -> None:
        is_complete = hasattr(optimizer, "state") and hasattr(optimizer, "param_groups")
        if is_complete and not isinstance(getattr(type(optimizer), "state", None), property):
            found.append(optimizer)
        for value in vars(optimizer).values():
            if isinstance(value, Optimizer) and not (value in found and optimizer in collected):  # not its wrapper
                add(value)
        for value in added_attributes(optimizer).values() if in_collections else ():
            collected.extend(x for x in inner_of(value) if isinstance(x, Optimizer) and x not in collected)

    for optimizer in chain(optimizers, (each for each in collected if each not in found)):
        add(optimizer)
    return found


def has_evaluation_point(optimizer: Optimizer) -> bool:
    """Whether it trains at one point and is evaluated at another, to which its ``train()`` and ``eval()`` go."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def fresh_state(initial: Any) -> OptimizerState:
    """What a client's optimizer begins with: nothing, or a copy of what its constructor has put into its state."""
    state: OptimizerState = defaultdict(dict)
    state.update({parameter: copy.deepcopy(entries) for parameter, entries in initial.items()})
    return state


class InitialState(dict[Any, Any]):
    """Shows hooks the copies of the weights that a new client would start with, such as Lookahead's slow ones."""

    def __init__(self, keys: set[Any]) -> None:
        self._keys = keys

    def __missing__(self, parameter: Any) -> Any:
        weights = {key: parameter.detach().clone() for key in self._keys if isinstance(parameter, Tensor)}
        return self.setdefault(parameter, weights)


def callback_state(
    states: list[OptimizerState], names: Mapping[Tensor, str], keys: set[str], optimizer: Optimizer
) -> OptimizerState:
    """What callbacks keep for an optimizer's parameters in other optimizers' states, as ``state[key][name]``."""
    held = {names.get(parameter, "") for parameter in parameters_of(optimizer)}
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
    numbers = {id(parameter): number for number, parameter in enumerate(parameters_of(optimizer))}
    return with_inner_keys(optimizer, {numbers.get(id(key), key): x for key, x in state.items()}, as_names=True)


def with_inner_keys(optimizer: Optimizer, state: dict[Any, Any], *, as_names: bool) -> dict[Any, Any]:
    """Replace the parameters in ``state[name][parameter]`` by names for a checkpoint, or the reverse."""
    pairs = ((parameter, f"parameter {number}") for number, parameter in enumerate(parameters_of(optimizer)))
    keys: dict[Any, Any] = dict(pairs) if as_names else {name: parameter for parameter, name in pairs}
    named = {name: inner for name, inner in state.items() if isinstance(name, str) and type(inner) is dict}
    return state | {name: {keys.get(key, key): x for key, x in inner.items()} for name, inner in named.items()}


def plain_optimizer(optimizer: Optimizer) -> Optimizer:
    """One with the same parameter groups and an empty state, which it saves and loads in torch's own form."""
    return Optimizer([{**group} for group in optimizer.param_groups] or [{"params": []}], {})


def hidden_state(optimizer: Optimizer) -> set[tuple[str, tuple[int, ...]]]:
    """The name and the mark of each tensor that an optimizer keeps outside its ``state``, other than parameters."""
    attributes = added_attributes(optimizer).items()
    found = [(name, tensor) for name, value in attributes for _, tensor in named_tensors(value)]
    found += [(name, x) for name, value in attributes if is_object(value) for x in atoms_of(value)]
    return {(name, mark(tensor)) for name, tensor in found if torch.is_tensor(tensor) and is_leaf(tensor)}


MUTABLE = "lr", "betas"  # hyperparameters that may be changed in place
ATTRIBUTES, DEFAULTS = -1, -2  # stand for an optimizer's attributes and `defaults`, beside the numbers of its groups
Entries = dict[int, dict[str, Any]]  # of an optimizer's parameter groups, by their numbers
Places = dict[tuple[Optimizer, int], dict[str, Any]]  # the same of several optimizers
Groups = list[tuple[dict[str, Any], dict[str, Any], int, Entries]]  # each with a copy, its number, and clients' entries


def places_of(optimizer: Optimizer) -> dict[int, dict[str, Any]]:
    """Where an optimizer may write beside its ``state``."""
    defaults, groups = getattr(optimizer, "defaults", None), dict(enumerate(optimizer.param_groups))
    return {ATTRIBUTES: vars(optimizer), DEFAULTS: defaults if isinstance(defaults, dict) else {}, **groups}


def watched_places(optimizers: list[Optimizer]) -> Places:
    """Of an optimizer and those inside it. What they share belongs to the outermost."""
    found = {id(x): ((each, index), x) for each in reversed(optimizers) for index, x in places_of(each).items()}
    return dict(found.values())


def copy_of(places: Places) -> Places:
    return {at: {**place} for at, place in places.items()}


def flags_of(optimizer: Optimizer) -> dict[str, bool | str | None]:
    """None stands for any other attribute, which may not be picklable, as a scheduler's wrapper of ``step``."""
    return {name: x if type(x) in (bool, str) else None for name, x in added_attributes(optimizer).items()}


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
        are_reset: each round starts with new states.
    """

    def __init__(self, optimizers: Sequence[Optimizer], are_shared: bool, *, are_reset: bool = False) -> None:
        self.optimizers, self._are_shared, self._are_reset = optimizers, are_shared, are_reset
        self._created = {each: flags_of(each) for each in optimizers}
        # What clients begin with, of each entry that an optimizer was seen to write.
        self.initial: list[Entries] = [{} for _ in optimizers]
        self._restore_step: Callable[[], None] = partial(restore_groups, [], [])
        self._watched: tuple[list[Optimizer], Places] | None = None  # those that step, and what they had before
        self._contents: list[tuple[Any, str, Any, Any, Any]] = []  # mutable values: place, key, value, copy, marks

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

    def groups_with_own(self, key: str) -> set[int]:
        """The ids of the parameter groups in which each client has its own value of a key."""
        return {id(group) for group, keys in self.hyperparameters() if key not in keys} if self.are_found else set()

    def added_numbers(self) -> Iterator[tuple[str, float]]:
        """The common ones that are no optimizer's arguments, by name."""
        known = {"lr"}.union(*(places_of(optimizer)[DEFAULTS] for optimizer in self.optimizers))
        for number, (group, keys) in enumerate(self.hyperparameters()):
            numbers = (key for key in keys if key not in known and type(group[key]) in (int, float))
            yield from ((f"{key!r} in parameter group {number}", group[key]) for key in numbers)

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
        inner = with_inner([optimizer], in_collections=True) or [optimizer]
        main = optimizer if inner[0] is optimizer else (with_inner([optimizer]) or [optimizer])[0]
        places, hidden = watched_places(inner), {each: hidden_state(each) for each in {optimizer, *inner}}
        before, outer = copy_of(places), self._watched
        self._watched = inner, before
        self._copy_contents(places)
        try:
            yield
        finally:
            self._watched = outer
        self._find_writes(places := watched_places(inner))
        replaced = set()
        for (owner, index), place in places.items():
            if has_same_entries(place, old := before.get((owner, index), {})):
                continue
            for key, value in place.items():
                is_passed_on = owner is not main and key == "lr"  # a wrapper may copy the common rate
                is_entry = index != ATTRIBUTES or self._is_state(owner, key, old.get(key, ABSENT), value)
                if is_entry and not is_passed_on and (key not in old or differs(value, old[key])):
                    self._initial_of(owner).setdefault(index, {}).setdefault(key, old.get(key, ABSENT))
                    replaced |= {key} if index == ATTRIBUTES else set()
        for owner, marks in hidden.items():
            if written := {name for name, _ in hidden_state(owner) - marks} - replaced:
                self._report_hidden(owner, min(written), is_error=self._are_shared and owner in (optimizer, main))

    def _is_state(self, optimizer: Optimizer, name: str, old: Any, new: Any) -> bool:
        """Numbers are, such as a count of steps. So is a flag, unless the step only clears what a hook has set."""
        if type(new) in (bool, str) and self._are_reset and name not in OF_OPTIMIZERS:
            first = self._created.get(optimizer, {}).get(name, getattr(type(optimizer), name, type(new)()))
            return type(first) is type(new) and first != new and (old is ABSENT or old is first)
        return type(new) in (int, float) or isinstance(new, Tensor)

    def _report_hidden(self, optimizer: Optimizer, name: str, is_error: bool) -> None:
        problem = f"The optimizer {type(optimizer).__name__} keeps tensors in `{name}`, outside of its `state`"
        fix = "Use another optimizer. If it averages weights, use Lightning's EMAWeightAveraging callback instead."
        if is_error and not is_object(getattr(optimizer, name)):
            raise ValueError(f"{problem}, so the clients of a rank would share them. {fix}")
        effect = "the clients of a rank share them" if self._are_shared else "each rank has those of its own client"
        rank_zero_warn(f"{problem}, so checkpoints omit them, and {effect}. {fix}")

    def _initial_of(self, optimizer: Any) -> Entries:
        return next((begin for each, begin in zip(self.optimizers, self.initial) if each is optimizer), {})

    def _copy_contents(self, places: Places) -> None:
        memo: dict[int, Any] = {}
        self._contents = [
            ((owner, index), key, value, copied(value, memo), marks_of(value))
            for (owner, index), place in places.items()
            for key, value in (() if index == ATTRIBUTES else place.items())
            if type(value) not in CONSTANTS and key not in ("params", "param_names")
            if key not in self._initial_of(owner).get(index, ()) and is_mutable(value)
        ]

    def _find_writes(self, places: Places) -> None:
        """Make what has changed in place since :meth:`_copy_contents` a client's."""
        while self._contents:
            (owner, index), key, value, old, marks = self._contents.pop()
            would_wait = any(not tensor.is_cpu for _, tensor in named_tensors(value))
            if not ((would_wait and marks == marks_of(value)) or equal(value, old)):
                self._initial_of(owner).setdefault(index, {}).setdefault(key, old)
                if key in MUTABLE:  # the next turn restores the contents of the original
                    places[owner, index][key] = copied(places[owner, index][key])

    def as_user(self, code: Callable[..., Any], /, *args: Any) -> Any:
        """Run a closure or a hook inside :meth:`watch`. The numbers that it writes are not the optimizer's state."""
        if self._watched is None:
            return code(*args)
        (owners, before), has_contents = self._watched, bool(self._contents)  # none inside other user code
        self._find_writes(places := watched_places(owners))
        start, result = copy_of(places), code(*args)
        places = watched_places(owners)  # the code may have added or replaced groups
        if has_contents:
            self._copy_contents(places)
        for at, place in places.items():
            if not has_same_entries(place, old := start.get(at, {})):
                written = {key: value for key, value in place.items() if old.get(key, ABSENT) is not value}
                is_kept = at[1] == ATTRIBUTES and any(map(torch.is_tensor, written.values()))
                before.setdefault(at, {}).update({} if is_kept else written)
        return result

    def has_attribute(self, optimizer: Any, name: str) -> bool:
        """Whether an optimizer's step was seen to write one of its attributes."""
        return name in self._initial_of(optimizer).get(ATTRIBUTES, ())

    def expect(self, number: int, own: Entries) -> None:
        """Know what an optimizer writes from what clients have of it in a checkpoint, before it writes there again."""
        for index, entries in own.items():
            place, begin = places_of(self.optimizers[number]).get(index, {}), self.initial[number].setdefault(index, {})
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
                group = places_of(optimizer).get(index, {})  # a hook may have removed it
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
                places_of(optimizer).get(index, {}).update(entries)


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
