"""Keeps one copy of each hook that training steps install, although every client's first step installs it again."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial, wraps
from itertools import chain
from typing import TYPE_CHECKING, Any

from torch import nn
from torch.utils.hooks import RemovableHandle

from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.objects import children_of, is_plain_object, parts_in

if TYPE_CHECKING:
    from lightning_fed.module_state.captured import Slot

OF_LAYERS = "forward_hook", "forward_pre_hook", "full_backward_hook", "full_backward_pre_hook"
OF_PARAMETERS = "hook", "post_accumulate_grad_hook"
FORMER = -1  # in place of a client whose values are gone
DEPTH = 3  # at which a captured object is found in a client's value


@dataclass
class Installed:
    """A hook on a layer or parameter, the clients that have registered it, and the last pass that has."""

    target: Any
    handle: RemovableHandle
    code: Any
    last_pass: int
    clients: set[int | None] = field(default_factory=set)
    captured: dict[Slot, tuple[Callable[[], Any], tuple[Any, ...]]] = field(default_factory=dict)  # a value, a path

    @property
    def store(self) -> dict[int, Any]:
        return self.handle.hooks_dict_ref() or {}


class InstalledHooks:
    """A hook replaces one with the same code that another client, or an earlier pass of this step, has installed."""

    def __init__(self) -> None:
        self._installed: list[Installed] = []
        self._client: int | None = None
        self._pass, self._is_repeated = 0, False

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has none, since code objects cannot be pickled."""
        return InstalledHooks, ()

    def follow(self, patches: Patches) -> None:
        """See what is registered until the patches end."""
        for kind, names in ((nn.Module, OF_LAYERS), (nn.Parameter, OF_PARAMETERS)):
            for name in (f"register_{name}" for name in names):
                patches.set(kind, name, self._replacing(getattr(kind, name)))

    def begin_pass(self, client: int | None, is_repeated: bool = False) -> None:
        """A client's code runs next, or nobody's. A pass is repeated if the module's attributes are restored later."""
        self._client, self._pass, self._is_repeated = client, self._pass + 1, is_repeated

    @contextmanager
    def repeated_pass(self) -> Iterator[None]:
        """Inside, the present client's code runs once more, and what it does to the module is then undone."""
        client, was_repeated = self._client, self._is_repeated
        self.begin_pass(client, is_repeated=True)
        try:
            yield
        finally:
            self.begin_pass(client, was_repeated)

    def forget(self, client: int) -> None:
        """The client's values are gone, so its next step may install the same hooks again."""
        for each in (each for each in self._installed if client in each.clients):
            each.clients = each.clients - {client} | {FORMER}

    def new_in(self, owner: Any) -> set[int]:
        """The ids of the hooks that the client has left in a module; anywhere, if the owner is a plain object."""
        new = [each for each in self._in_place() if each.clients == {self._client}]
        parts = {*map(id, chain(owner.modules(), owner.parameters()))} if new and isinstance(owner, nn.Module) else ()
        return {each.handle.id for each in new if not parts or id(each.target) in parts}

    def are_unique(self, ids: Container[int]) -> bool:
        """Whether any of these hooks is in place, and no other step has added its code to its target again."""
        kinds = [(each.handle.id in ids, (id(each.store), each.code)) for each in self._in_place()]
        these = {kind for is_given, kind in kinds if is_given}
        return bool(these) and these.isdisjoint(kind for is_given, kind in kinds if not is_given)

    def link(self, get: Callable[[], Any]) -> bool:
        """Whether hooks have captured a part of a value that is now per client. They then get each client's own."""
        hooks, is_captured = self._in_place(), False
        parts = parts_in(get(), has_parts, DEPTH) if hooks else ()
        paths = {id(part): path for path, part in parts if has_parts(part) and not isinstance(part, tuple)}
        for each in hooks:
            from lightning_fed.module_state.captured import captured_by

            for slot, value in captured_by(each.store[each.handle.id]).items():
                if id(value) in paths:
                    each.captured[slot], is_captured = (get, paths[id(value)]), True
        return is_captured

    def rebind(self) -> None:
        """The module has another client's values, or the combined ones."""
        for each in self._in_place() if self._installed else ():
            for slot, (get, path) in each.captured.items():
                from lightning_fed.module_state.captured import captured_by, capturing

                value, hook = get(), each.store[each.handle.id]
                for key in path:
                    value = children_of(value).get(key) if has_parts(value) else None
                if value is not (old := captured_by(hook).get(slot, value)) and type(value) is type(old):
                    each.store[each.handle.id] = capturing(hook, slot, value)

    def _in_place(self) -> list[Installed]:
        return [each for each in self._installed if each.handle.id in each.store]

    def _replacing(self, original: Callable[..., RemovableHandle]) -> Callable[..., RemovableHandle]:
        @wraps(original)
        def register(target: Any, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> RemovableHandle:
            handle = original(target, hook, *args, **kwargs)
            if self._client is not None or self._is_repeated or any(not each.clients for each in self._installed):
                self._add(Installed(target, handle, code_of(hook), self._pass), self._client)
            return handle

        return register

    def _add(self, new: Installed, client: int | None) -> None:
        if not self._is_repeated:  # a repeated pass may have hidden hooks that return afterwards
            self._installed = self._in_place()
        same = (each for each in self._in_place() if each.store is new.store and each.code is new.code)
        earlier = (each for each in same if each.last_pass != self._pass)
        is_common = client is None and not self._is_repeated  # takes over only what a repeated pass has left
        earlier = (each for each in earlier if not (is_common and each.clients))
        if known := next((each for each in earlier if self._is_repeated or client not in each.clients), None):
            new.store[known.handle.id] = new.store[new.handle.id]
            new.handle.remove()
            new.handle.id, known.last_pass = known.handle.id, self._pass  # each client's handle can remove it
        else:
            self._installed.append(known := new)
        known.clients |= set() if self._is_repeated else {client}
        self._installed = [each for each in self._installed if not (is_common and each is known)]


def are_handles(value: Any) -> bool:
    """Whether it is the handle of a hook that is in place, or a collection of such handles."""
    each = (value.values() if isinstance(value, dict) else value) if type(value) in (dict, list, tuple) else [value]
    return bool(each) and all(type(x) is RemovableHandle and x.id in (x.hooks_dict_ref() or ()) for x in each)


def has_parts(value: Any) -> bool:
    return isinstance(value, (dict, list, tuple)) or is_plain_object(value)


def code_of(hook: Any) -> Any:
    while isinstance(hook, partial):
        hook = hook.func
    return getattr(hook, "__code__", type(hook))
