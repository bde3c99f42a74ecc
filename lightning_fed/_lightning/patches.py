"""The registry of patches: each records the attribute that it replaces, and restores exactly that."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

MISSING: Any = object()  # the original of an attribute that the object only inherited, or did not have

# The patches in effect, oldest first, by the id of the object and the name of the attribute.
ACTIVE: dict[tuple[int, str], list[Patch]] = {}


class Patch:
    """A context in which an attribute of an object or a class is replaced; the name may be ``__class__``.

    Patches of the same attribute may end in any order.
    """

    __slots__ = ("name", "original", "owner", "replacement")
    original: Any

    def __init__(self, owner: object, name: str, replacement: Any) -> None:
        self.owner, self.name, self.replacement = owner, name, replacement

    def __enter__(self) -> None:
        owner, name = self.owner, self.name
        self.original = type(owner) if name == "__class__" else vars(owner).get(name, MISSING)
        assign(owner, name, self.replacement)
        ACTIVE.setdefault((id(owner), name), []).append(self)

    def __exit__(self, *error: object) -> None:
        key = id(self.owner), self.name
        patches = ACTIVE.get(key, [])
        if self not in patches:  # it was copied together with its owner
            return
        if patches[-1] is self:
            assign(self.owner, self.name, self.original)
        else:
            patches[patches.index(self) + 1].original = self.original
        patches.remove(self)
        if not patches:
            del ACTIVE[key]


def assign(owner: object, name: str, value: Any) -> None:
    """Set or remove an object's own attribute, bypassing a ``__setattr__`` such as that of ``nn.Module``."""
    if name == "__class__":
        owner.__class__ = value
    elif isinstance(owner, type):
        delattr(owner, name) if value is MISSING else setattr(owner, name, value)
    elif value is MISSING:
        vars(owner).pop(name, None)
    else:
        vars(owner)[name] = value


class Patches(ExitStack):
    """Patches that end together, when this is closed. It can be used again afterwards."""

    def set(self, owner: object, name: str, replacement: Any) -> None:
        """Replace an attribute."""
        self.enter_context(Patch(owner, name, replacement))

    def wrap(self, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
        """Call ``wrapper(method, ...)`` instead of an object's method."""
        self.set(owner, name, partial(wrapper, getattr(owner, name)))

    def wrap_hook(self, module: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """The same for Lightning's calls of a module's hook. Its other hooks and steps still call the original."""

        def call(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return wrapper(hook, *args, **kwargs) if module._current_fx_name == name else hook(*args, **kwargs)

        self.wrap(module, name, call)

    def override(self, owner: object, **members: Any) -> None:
        """Give an object a subclass of the same name with these members: an instance cannot override a property."""
        base = type(owner)
        kind = type(base.__name__, (base,), {**members, "__module__": base.__module__})
        for name in members:  # a cache may keep the class, which must then keep nothing of the fit alive
            self.callback(delattr, kind, name)
        self.set(owner, "__class__", kind)

    def hide_from_copies(self, owner: object) -> None:
        """Let copies and pickles of an object have the originals of all its patched attributes."""
        get_state = owner.__getstate__
        self.set(owner, "__getstate__", lambda: without_patches(owner, get_state()))

    def ignore_warning(self, message: str) -> None:
        """Add a warning filter. Unlike with ``catch_warnings``, filters that other code adds meanwhile remain."""
        filters: Any = warnings.filters
        entry = "ignore", re.compile(message, re.IGNORECASE), Warning, None, 0
        filters.insert(0, entry)

        @self.callback
        def remove() -> None:
            filters[:] = [each for each in filters if each is not entry]


def is_patched(owner: object, name: str) -> bool:
    """Whether an attribute is a patch's replacement, which nothing has overwritten."""
    return any(vars(owner).get(name) is patch.replacement for patch in ACTIVE.get((id(owner), name), ()))


def without_patches(owner: object, state: Any) -> Any:
    """The result of an object's ``__getstate__`` as it would be without patches."""
    if not isinstance(state, dict):
        return state
    originals = {name: patches[0].original for name in state if (patches := ACTIVE.get((id(owner), name)))}
    return {name: value for name, value in {**state, **originals}.items() if value is not MISSING}


def unpatched_state(owner: object, state_dict: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wraps a ``state_dict`` method that may return all attributes, and so the patched ones."""
    state = state_dict(*args, **kwargs)
    methods = [name for name, value in state.items() if callable(value)] if isinstance(state, dict) else []
    return without_patches(owner, state) if any((id(owner), name) in ACTIVE for name in methods) else state
