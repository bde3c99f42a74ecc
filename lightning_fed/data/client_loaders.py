"""One dataset or loader per client."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, Dataset

from lightning_fed._lightning import CombinedLoader, sized_len
from lightning_fed.checks import check_num_clients
from lightning_fed.files.client_ids import id_order
from lightning_fed.module_state.shared_values import is_users


class ClientLoaders:
    """One dataset or loader per client; pass it wherever Lightning takes a loader.

    Without a federated strategy it yields the minibatches of one client after another.

    Args:
        clients: one loader per client, as a list, a dict by client id, or a function ``client -> loader`` that is
            called on the rank that hosts the client. With ``loader_options`` these are datasets instead. Ids are
            sorted, as in graph files and traces. Evaluation data is matched to clients by id, and may be None.
        num_clients: number of clients of a function; by default that of the strategy.
        sizes: each client's number of samples, for weighting, in the order of ``clients``; by default
            taken from the loaders.
        **loader_options: arguments of a ``DataLoader`` around each dataset, such as ``batch_size`` and ``shuffle``.

    Raises:
        ValueError: if ``clients`` is neither a collection nor a function, or a count is not positive.
    """

    def __init__(
        self,
        clients: Sequence[Any] | Mapping[Any, Any] | Callable[[int], Any],
        *,
        num_clients: int | None = None,
        sizes: Sequence[int] | None = None,
        **loader_options: Any,
    ) -> None:
        if num_clients is not None:
            check_num_clients(num_clients)
        self.client_ids: list[Any] | None = None
        if isinstance(clients, Mapping):
            self.client_ids = sorted(clients, key=id_order)
            if sizes is not None and np.ndim(sizes) == 1 and len(sizes) == len(clients):
                sizes = [*map(dict(zip(clients, sizes)).__getitem__, self.client_ids)]
            clients = [clients[key] for key in self.client_ids]
        if not callable(clients) and not (isinstance(clients, (list, tuple)) and clients):
            shown = f"<{type(clients).__name__}>" if isinstance(clients, Collection) and len(clients) else repr(clients)
            shown = repr(clients) if isinstance(clients, str) else shown
            raise ValueError(f"clients={shown} must be a list with one loader per client, or a function.")
        if sizes is not None and (np.ndim(sizes) != 1 or np.asarray(sizes).dtype.kind not in "iu" or min(sizes) < 1):
            raise ValueError(f"sizes={sizes!r} must list a positive number of samples for each client.")
        self.clients: Sequence[Any] | Callable[[int], Any] = clients
        self.num_clients = num_clients if callable(clients) else len(clients)
        self.sizes = None if sizes is None else [int(size) for size in sizes]
        self.loader_options = loader_options
        if expected := num_clients or self.num_clients:
            self.check_count(expected)

    def check_count(self, num_clients: int) -> None:
        """Raise a ValueError unless there is data for exactly this number of clients."""
        count = self.num_clients or num_clients
        if count != num_clients:
            problem = f"client {count} has no data" if count < num_clients else f"client {num_clients} would be unused"
            raise ValueError(
                f"ClientLoaders has {count} loaders but num_clients={num_clients}, so {problem}. Set "
                f"num_clients={count}, or pass {num_clients} loaders."
            )
        if self.sizes is not None and len(self.sizes) != count:
            raise ValueError(f"sizes={self.sizes!r} must have one entry for each of the {count} clients.")

    def loader(self, client: int, *, optional: bool = False) -> Any:
        """The loader of one client; with ``optional``, an empty list if it has no data.

        Raises:
            ValueError: if the client has an empty dataset, or a dataset where a loader is expected or vice versa.
        """
        data = self.clients(client) if callable(self.clients) else self.clients[client]
        is_empty = hasattr(data, "__getitem__") and sized_len(data) == 0
        if optional and (data is None or is_empty):
            return []
        kind = type(data).__name__
        if self.loader_options:
            if isinstance(data, (DataLoader, CombinedLoader)):
                raise ValueError(f"client {client} already has a {kind}: set {list(self.loader_options)} there.")
            if is_empty:
                raise ValueError(f"client {client} has an empty dataset. Give it data, or remove the client.")
            return DataLoader(data, **self.loader_options)
        if isinstance(data, (list, tuple, dict)):
            combined = CombinedLoader(data, "max_size_cycle")
            return combined if any(isinstance(part, DataLoader) for part in combined.flattened) else data
        if not isinstance(data, Iterable) or isinstance(data, Dataset) or hasattr(data, "column_names"):
            raise ValueError(
                f"client {client} has a {kind} instead of a loader. For datasets, pass a batch size: "
                "ClientLoaders(datasets, batch_size=32)."
            )
        return data

    def __iter__(self) -> Iterator[Any]:
        if self.num_clients is None:
            raise ValueError("Iterating over ClientLoaders(function) needs its num_clients argument.")
        for client in range(self.num_clients):
            yield from minibatches(self.loader(client))

    def __len__(self) -> int:
        """The minibatches of all clients. Only user code gets it: to Lightning, this is a stream."""
        is_known = not callable(self.clients) and is_users(sys._getframe(1).f_globals.get("__name__"))
        loaders = [self.loader(client, optional=True) for client in range(self.num_clients or 0) if is_known]
        if not loaders or any(isinstance(loader, CombinedLoader) for loader in loaders):
            raise TypeError("ClientLoaders has no length here. Read trainer.estimated_stepping_batches.")
        return sum(map(len, loaders))

    def __bool__(self) -> bool:
        return True


def minibatches(loader: Any) -> Iterator[Any]:
    """Start a pass over any loader; it yields what Lightning would pass to a step."""
    if isinstance(loader, CombinedLoader):
        return (batch for batch, _, _ in CombinedLoader(loader.iterables, loader._mode))
    iterator: Iterator[Any] = iter(loader)
    return iterator
