"""Changes the other clients' samples in a forked process, which shows whether a client reads them.

A *table* is where a dataset looks up a sample by its index: a tensor, array, list or data frame, numbered files, an
inner dataset, or a method.
"""

from __future__ import annotations

import builtins
import io
import operator
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import takewhile, zip_longest
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patch
from lightning_fed.data.federated_dataset import unwrapped
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.data_generators import DataGenerators, seeded
from lightning_fed.federation.plan.loader import JointDataset
from lightning_fed.federation.plan.randomness import seed_generators
from lightning_fed.federation.rounds import client_pass
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.isolation.sandbox import Send, run_forked
from lightning_fed.module_state.shared_values import checksum_of, is_users, reachable

MAX_BYTES = 1 << 30  # of an array, which the forked process copies
MAX_VALUES = 2000  # that are searched for tables
REMEMBERED_DATASETS = 16
FACTOR = 0.7311  # for floats, since moving rows alone would keep their mean
FILES = "the files "  # begins the name of such a table, and its pattern follows


class Method(NamedTuple):
    owner: Any
    name: str


class Frame(NamedTuple):
    data: Any  # a DataFrame or Series of pandas


class Files(NamedTuple):
    pattern: str  # of their paths, with % and the index


Table = np.ndarray | list[Any] | Method | Frame | Files


class Shared(NamedTuple):
    """A dataset with samples of one client and of others, and their indices."""

    dataset: Any
    own: np.ndarray
    foreign: np.ndarray


class Samples:
    """Knows the tables of the datasets that clients share."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._tables: dict[int, tuple[Any, list[str]]] = {}  # by the id of a dataset: itself, and their names
        self._changes = ExitStack()
        self._are_covered: set[bool] = set()

    @property
    def is_readable(self) -> bool:
        """Whether every field of every dataset's samples comes from a table, so that mixing can be seen."""
        return self._are_covered == {True}

    def tables(self, trainer: Trainer, federation: Federation, client: int) -> list[str]:
        """The names of those that hold samples of this client and of others. Call it in the fit's process."""
        names: list[str] = []
        for dataset, _, _ in shared_datasets(trainer, federation, client):
            known = self._tables.pop(id(dataset), None) or (dataset, self._probe(dataset))
            self._tables[id(dataset)] = known
            names += known[1]
        for key in [*self._tables][:-REMEMBERED_DATASETS]:
            del self._tables[key]
        return [*dict.fromkeys(names)]

    def _probe(self, dataset: Any) -> list[str]:
        if type(dataset) is TensorDataset:
            messages = [*candidates(dataset)[0], True]
        else:
            messages = run_forked(partial(send_tables, dataset), self._timeout).messages
        self._are_covered.add(True in messages)
        return [name for name in messages if isinstance(name, str)]

    def change(self, trainer: Trainer, federation: Federation, client: int, names: Collection[str]) -> None:
        """Change the other clients' rows of some tables, except for the algorithm's own passes over their data."""
        changes, each_client = self._changes, client_pass.each_client
        shared = [each for each in shared_datasets(trainer, federation, client) if id(each.dataset) in self._tables]

        def apply() -> None:
            changes.enter_context(Patch(client_pass, "each_client", on_original_data))
            for each in shared:
                changes.enter_context(changed(each, {*names} & {*self._tables[id(each.dataset)][1]}))

        def on_original_data(*args: Any) -> Any:
            self.restore()
            try:
                return each_client(*args)
            finally:
                apply()

        apply()

    def restore(self) -> None:
        """Undo :meth:`change`."""
        self._changes.close()


def partitions(trainer: Trainer, federation: Federation) -> Iterator[tuple[Any, dict[int, Any]]]:
    """Each training or validation dataset whose samples belong to clients, and their indices by client."""
    joint, sources = getattr(trainer.train_dataloader, "dataset", None), federation.sources
    if isinstance(joint, JointDataset):
        yield joint.data_of_user, dict(enumerate(federation.shards))
    elif sources is not None and sources.dataset is not None:
        yield sources.dataset, dict(enumerate(federation.shards))
    elif sources is not None and sources.kind == "own":
        for client, feed in sources.feeds.items():
            loader = feed.source.loader
            if isinstance(loader, DataLoader) and type(loader.dataset) is Subset:
                yield loader.dataset, {client: np.arange(len(loader.dataset))}
    combined = trainer.fit_loop.epoch_loop.val_loop._combined_loader
    for loader in () if combined is None else combined.flattened:
        dataset = None if isinstance(loader, HostedLoaders) else getattr(loader, "dataset", None)
        indices = getattr(dataset, "client_indices", ())
        if len(indices) == federation.num_clients and getattr(dataset, "client_ids", None) == federation.client_ids:
            yield dataset, dict(enumerate(indices))


def shared_datasets(trainer: Trainer, federation: Federation, client: int) -> list[Shared]:
    """The innermost datasets in which this client and others have samples."""
    found: dict[int, tuple[Any, list[np.ndarray], list[np.ndarray]]] = {}
    for whole, indices in partitions(trainer, federation):
        rows = np.concatenate([np.asarray(each, dtype=np.int64) for each in indices.values()])
        is_own = np.repeat([owner == client for owner in indices], [*map(len, indices.values())])
        for dataset, inner, is_inner_own in innermost(whole, rows, is_own):
            _, own, foreign = found.setdefault(id(dataset), (dataset, [], []))
            own.append(inner[is_inner_own])
            foreign.append(inner[~is_inner_own])
    shared = []
    for dataset, _, foreign in found.values():
        # Two datasets of one length may read the same storage, with different transforms.
        alike = np.concatenate([rows for other, of, _ in found.values() if len(other) == len(dataset) for rows in of])
        shared.append(Shared(dataset, alike, np.setdiff1d(np.concatenate(foreign), alike)))
    return [each for each in shared if len(each.own) and len(each.foreign) > 1]


def innermost(dataset: Any, rows: np.ndarray, is_own: np.ndarray) -> Iterator[tuple[Any, np.ndarray, np.ndarray]]:
    """Follow indices through the wrappers that only select samples."""
    dataset = unwrapped(dataset)
    if type(dataset) is Subset:
        yield from innermost(dataset.dataset, np.asarray(dataset.indices, dtype=np.int64)[rows], is_own)
    elif type(dataset) is ConcatDataset:
        starts = np.array([0, *dataset.cumulative_sizes])
        parts = np.searchsorted(starts, rows, side="right") - 1
        for part in np.unique(parts[is_own]).tolist():
            here = parts == part
            yield from innermost(dataset.datasets[part], rows[here] - starts[part], is_own[here])
    elif hasattr(dataset, "__len__") and not isinstance(dataset, IterableDataset):
        yield dataset, rows % len(dataset), is_own


def candidates(dataset: Any) -> tuple[dict[str, Table], list[np.ndarray]]:
    """What may be a table of a dataset, by name, and all arrays of its length."""
    size, root = len(dataset), type(dataset).__name__
    tables: dict[str, Table] = {}
    arrays: dict[str, np.ndarray] = {}
    for owner in filter(lambda owner: is_users(owner.__module__), type(dataset).__mro__):
        methods = [name for name, value in vars(owner).items() if isinstance(value, FunctionType)]
        tables |= {f"{root}.{name}()": Method(dataset, name) for name in methods if not name.startswith("__")}
    seen, pandas = set(), sys.modules.get("pandas")
    for (_, path), value in reachable([(("", root), dataset)], MAX_VALUES):
        if id(value) in seen:
            continue
        seen.add(id(value))
        with suppress(TypeError, RuntimeError):  # it has no length, or a type that NumPy lacks
            if type(value) is Tensor or isinstance(value, np.ndarray):
                arrays[path] = np.atleast_1d(value.detach().numpy() if isinstance(value, Tensor) else value)
            elif type(value) is list and len(value) == size and not is_offsets(value):
                tables[path] = value
            elif pandas and isinstance(value, (pandas.DataFrame, pandas.Series)) and len(value) == size:
                tables |= {} if value.ndim == 1 and is_offsets(value.array) else {path: Frame(value)}
            elif isinstance(value, Dataset) and len(value) == size:  # type: ignore[arg-type]
                tables[path] = Method(value, "__getitem__")
    alike = {path: array for path, array in arrays.items() if len(array) == size}
    others = [array for array in arrays.values() if len(array) != size]  # such as the series that windows come from
    for path, array in arrays.items():
        is_apart = len(array) >= size and not any(np.may_share_memory(array, x) for x in others if x is not array)
        if is_apart and array.flags.writeable and array.nbytes <= MAX_BYTES and not is_offsets(array):
            tables[path] = array
    return tables, [array for array in alike.values() if array.nbytes <= MAX_BYTES]


def is_offsets(table: Any) -> bool:
    """Whether it holds ascending integers: a sample may begin where the previous one ends."""
    if not len(table) or not isinstance(table[0], (int, np.integer)):
        return False
    return bool((np.diff(np.asarray(table, dtype=np.int64)) >= 0).all())


@contextmanager
def moved(table: Table, rows: np.ndarray, sources: np.ndarray) -> Iterator[None]:
    """Inside, some rows of a table hold what others did."""
    if isinstance(table, Method):
        with Patch(type(table.owner), table.name, redirected(table, dict(zip(rows.tolist(), sources.tolist())))):
            yield
        return
    if isinstance(table, Files):
        paths = {table.pattern % row: table.pattern % source for row, source in zip(rows, sources)}
        with opening(paths.get):
            yield
        return
    if isinstance(table, Frame):
        with moved_in_frame(table.data, rows, sources):
            yield
        return
    if isinstance(table, list):
        before: Any = [*table]
        for row, source in zip(rows.tolist(), sources.tolist()):
            table[row] = before[source]
    else:
        before = table[rows]
        table[rows] = table[sources] * FACTOR if table.dtype.kind == "f" else table[sources]
    try:
        yield
    finally:
        table[slice(None) if isinstance(table, list) else rows] = before


@contextmanager
def moved_in_frame(frame: Any, rows: np.ndarray, sources: np.ndarray) -> Iterator[None]:
    order = np.arange(len(frame))
    order[rows] = sources
    before, after = frame.copy(deep=False), frame.take(order).set_axis(frame.index)
    for column, dtype in enumerate(frame.dtypes if frame.ndim == 2 else ()):
        if dtype.kind in "iu" and frame.iloc[:, column].is_monotonic_increasing:  # see `is_offsets`
            after.isetitem(column, frame.iloc[:, column].array)
    frame._update_inplace(after)
    try:
        yield
    finally:
        frame._update_inplace(before)


@contextmanager
def opening(other_path: Callable[[str], str | None]) -> Iterator[None]:
    """Inside, Python reads another file wherever the function returns a path."""
    original = builtins.open

    def open_other(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if mode in ("r", "rb", "rt") and isinstance(file, (str, os.PathLike)):
            file = other_path(os.fsdecode(file)) or file
        return original(file, mode, *args, **kwargs)

    with Patch(builtins, "open", open_other), Patch(io, "open", open_other):
        yield


def numbered_files(sample: Callable[[int], object]) -> dict[str, Table]:
    """A candidate for each number 1 in the paths that sample 1 opens."""
    paths: list[str] = []
    with suppress(Exception), opening(lambda path: paths.append(path.replace("%", "%%"))):
        sample(1)
    ones = [one for path in paths for one in re.finditer(r"(?<!\d)0*1(?!\d)", path)]
    patterns = [f"{one.string[: one.start()]}%0{len(one[0])}d{one.string[one.end() :]}" for one in ones]
    return {FILES + pattern: Files(pattern) for pattern in patterns}


def redirected(table: Method, sources: dict[int, int]) -> Callable[..., Any]:
    method = getattr(type(table.owner), table.name)

    def call(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if owner is table.owner and args and not isinstance(args[0], bool):
            with suppress(TypeError, KeyError):  # it is no index, or one that stays
                source = sources[operator.index(args[0])]
                args = torch.full_like(args[0], source) if isinstance(args[0], Tensor) else source, *args[1:]
        return method(owner, *args, **kwargs)

    return call


@contextmanager
def changed(shared: Shared, names: Collection[str]) -> Iterator[None]:
    """Inside, the other clients have each other's rows, so that a column of client ids still tells the client's own."""
    tables, arrays = candidates(shared.dataset)
    tables |= {name: Files(name.removeprefix(FILES)) for name in names if name.startswith(FILES)}
    sources = np.roll(shared.foreign, len(shared.foreign) // 3 + 1)
    with ExitStack() as changes:
        before = [array[shared.own].tobytes() for array in arrays]
        for name in filter(names.__contains__, tables):
            changes.enter_context(moved(tables[name], shared.foreign, sources))
        if before != [array[shared.own].tobytes() for array in arrays]:  # rows overlap in memory
            changes.close()
        yield


def send_tables(dataset: Any, send: Send) -> None:
    """Send the name of each candidate whose row i is part of sample i, and that not all samples read as a whole.

    Then send whether they affect every field. Methods do not count for that, since they may mix samples themselves.
    """
    size, generators = len(dataset), DataGenerators(dataset)

    def sample(index: int) -> list[Any]:
        seed_generators(index, torch.device("cpu"))
        with seeded(generators.search(), index):
            leaves = tree_leaves(dataset[index])
        return [checksum_of(np.asarray(leaf) if hasattr(leaf, "__array_interface__") else leaf) for leaf in leaves]

    def fields_from(table: Table, index: int, rows: Any) -> set[int]:
        """Those of a sample that depend on some rows. One other row may have the same class, so several are tried."""
        for shift in (size // 2, 1, size // 3, size - 1, size // 5):
            with moved(table, np.array(rows), (np.array(rows) + shift) % size):
                pairs = enumerate(zip_longest(sample(index), samples[index]))
            if fields := {field for field, (now, before) in pairs if now != before}:
                return fields
        return set()

    def has_windows(table: Table) -> bool:
        """Whether the last sample reads later rows, so that samples overlap by design."""
        end = len(table) if isinstance(table, np.ndarray) else 2 * size if isinstance(table, Files) else size
        return end > size and bool(fields_from(table, size - 1, np.arange(size, end)))

    probes = size // 7, size // 2, size - 1 - size // 5
    tables = numbered_files(sample)
    samples = {index: sample(index) for index in (*probes, size - 1)}
    columns = enumerate(zip(*samples.values()))
    uncovered = {field for field, values in columns if values != (*samples,)}  # the index itself needs no table
    for name, table in (candidates(dataset)[0] | tables).items():
        with suppress(Exception):  # such as a method whose argument is no index
            own = [*takewhile(bool, (fields_from(table, index, [index]) for index in probes))]
            of_others = (fields_from(table, index, [(index + size // 3) % size]) for index in probes)
            if len(own) == len(probes) and not all(of_others) and not has_windows(table):
                send(name)
                uncovered.difference_update(*(() if isinstance(table, Method) else own))
    send(not uncovered)
