"""Lists, sets and unbounded deques that steps only add to: they gather the results of all clients of a rank.

That a list only grows is never certain, since a sliding window begins the same way. So a client's step always sees its
own entries, and everybody else sees those of all clients until some step removes or replaces one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from typing import Any

from lightning_fed.federation.clients.callback_numbers import OUTSIDE
from lightning_fed.federation.clients.object_graph import LARGE
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.values import (
    CONSTANTS,
    entries_of,
    equal,
    has_entries,
    is_buffer,
    is_object,
    paths_in,
    refill,
)
from lightning_fed.module_state.objects import MAX_DEPTH
from lightning_fed.module_state.references import contents_of, is_unchanged


class Results:
    """The entries that all clients have added, in that order, by the path of the collection.

    Args:
        common: the ids of the module's own objects, which values only refer to.
    """

    def __init__(self, common: Container[int]) -> None:
        self.common = common
        self._gathered: dict[str, list[Any]] = {}
        self._keys: dict[str, dict[Any, None]] = {}  # of each dictionary, in the order of their insertion
        self._tentative: set[str] = set()  # created by a step, and not yet seen to grow
        self._of_outputs: set[str] = set()  # the places that are known to be no cache of lists
        self._excluded: set[str] = set()
        self._settled: dict[str, bool] = {}  # of those that a step has left as they were: whether none has grown since
        self._cleared: set[str] = set()  # prefixes of the places in which a hook has ever cleared one
        self._before: dict[str, tuple[Any, Any]] = {}  # each collection at the start of the turn, and a copy

    def __contains__(self, path: object) -> bool:
        return path in self._gathered and path not in self._tentative

    def are_in(self, name: str) -> bool:
        """Whether entries were gathered in a place or below it."""
        return any(each for path, each in self._gathered.items() if path == name or path.startswith(f"{name}."))

    def longest(self) -> int:
        """The number of outputs. A history of the whole fit counts only if hooks clear no other collection."""
        paths = (path for path in self._gathered if f"{path}.".startswith(tuple(self._cleared) or ""))
        return max((len(self._gathered[path]) for path in paths if not path.startswith(OUTSIDE)), default=0)

    def entries(self) -> dict[str, list[Any]]:
        """By path."""
        return {path: entries for path, entries in self._gathered.items() if entries and path in self}

    def extend(self, path: str, entries: list[Any]) -> None:
        """Add those of a resumed checkpoint."""
        self._gathered.setdefault(path, []).extend(entries)

    def begin_turn(self, name: str, value: Any, original: Any = None) -> None:
        """Remember the collections in the value of a place; ``original`` is the value itself if this is a copy."""
        for path, collection, _ in self._collections_in(name, value, is_root=original is not None):
            if path not in self._excluded:
                identity = collection if original is None or path != name else original
                self._before[path] = identity, contents_of(collection)

    def end_turn(self, name: str, value: Any, initial: Any = None) -> None:
        """Gather what the client has added to them. ``initial`` is what a collection holds before any results."""
        if isinstance(value, dict) and name.endswith(CONTENTS):
            self._keys.setdefault(name, {}).update(dict.fromkeys(value))
        for path, collection, is_entry in self._collections_in(name, value):
            if path in self._excluded:
                continue
            earlier, before = self._before.pop(path, (None, ()))
            new = added(before, collection)
            if new is None:
                self.exclude(path)
            elif not new:
                if before:
                    self._settled.setdefault(path, True)
            else:
                if before and path in self._settled:
                    self._settled[path] = False
                grows = before or earlier is collection or (is_entry and len(new) == 1)
                if initial is not None and name not in self._of_outputs and (grows or self._differs(value, path, new)):
                    self._of_outputs.add(name)
                    self._tentative = {each for each in self._tentative if not each.startswith(f"{name}.")}
                if grows or name in self._of_outputs:
                    self._tentative.discard(path)
                elif path not in self._gathered:
                    self._tentative.add(path)
                if path not in self._gathered:
                    self._gathered[path] = [*(before if initial is None or path != name else initial)]
                self._gathered[path] += new

    def _differs(self, value: Any, path: str, new: list[Any]) -> bool:
        """Whether a new collection shows that a value is no cache, in which all clients create the same arrays."""
        collects = can_grow(value) or getattr(value, "default_factory", None) in (list, set, deque)
        has_scalars = not all(has_entries(entry) or getattr(entry, "ndim", 0) for entry in new)  # such as labels
        return collects or has_scalars or not equal(new, self._gathered.get(path, new)[: len(new)])

    def ordered(self, name: str, united: Any) -> Any:
        """The union of the clients' dictionaries, in the order in which they have added the keys."""
        if name in self._keys:
            united = {key: united[key] for key in self._keys[name] if key in united} | united
            self._keys[name] = dict.fromkeys(united)
        return united

    def exclude(self, path: str) -> None:
        """A collection is a client's state, and gathers nothing."""
        self._excluded.add(path)
        self._gathered.pop(path, None)

    def fill(self, name: str, value: Any) -> Any:
        """Put the gathered entries into the collections of a value, and return it."""
        for path, collection, _ in self._collections_in(name, value) if self._gathered else ():
            if path in self:
                refill(collection, self._gathered[path])
        return value

    def take(self, name: str, value: Any) -> None:
        """Go on from what a hook has left in the collections of a value."""
        if self._keys.pop(name, None) and value:
            self._keys[name] = dict.fromkeys(value)
        now = {path: collection for path, collection, _ in self._collections_in(name, value)}
        for path in [path for path in self._gathered if path == name or path.startswith(f"{name}.")]:
            if path in self and not (now.get(path) or path.startswith(OUTSIDE)):
                self._cleared.add(f"{name}.")
            if path in now and path in self:
                self._gathered[path] = [*now[path]]
            else:
                del self._gathered[path]

    def _collections_in(
        self, path: str, value: Any, is_root: bool = False, is_entry: bool = False, depth: int = 0
    ) -> Iterator[tuple[str, Any, bool]]:
        """Those in a value, its dictionaries and objects, with their paths and whether a dictionary holds them."""
        is_reference = id(value) in self.common and not (is_root or path.endswith(CONTENTS))
        if type(value) in CONSTANTS or is_reference or depth > MAX_DEPTH // 2:
            return
        if can_grow(value):
            yield path, value, is_entry
        elif isinstance(value, dict) or (is_object(value) and not is_buffer(entries_of(value).values())):
            entries = value if isinstance(value, dict) else entries_of(value)
            kinds = {*map(type, entries.values())}
            if not kinds <= CONSTANTS and (len(entries) <= LARGE or not kinds.isdisjoint((list, set, deque))):
                for name, inner in zip(paths_in(path, entries), [*entries.values()]):
                    yield from self._collections_in(name, inner, False, entries is value, depth + 1)


def can_grow(value: Any) -> bool:
    return isinstance(value, (list, set)) or (isinstance(value, deque) and value.maxlen is None)


def added(before: Any, now: Any) -> list[Any] | None:
    """The new entries of a collection; None if earlier ones were removed or replaced."""
    if isinstance(now, set):
        return [*now.difference(before)] if isinstance(before, (set, tuple)) and now.issuperset(before) else None
    entries = now if type(now) is list else [*now]
    is_continued = is_unchanged(entries[: len(before)], before if type(before) is list else [*before])
    return entries[len(before) :] if is_continued else None
