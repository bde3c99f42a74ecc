"""Creates, saves and restores the state that an algorithm declares.

An algorithm names its attributes in ``shared`` (equal on all ranks) and ``own`` (one per client). Own state is stored
on the client's home rank, ``[clients of the rank, ...]``, also while the client is idle. The attribute holds the part
of the clients that have rows at present, in the order of the rows.

Shapes: C = clients on this rank that have rows at present, P = numbers in a row that algorithms see.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.models import ModelStore
from lightning_fed.federation.clients.placement import host_mask, moved, placed
from lightning_fed.federation.clients.values import named_tensors
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.precision import state_dtype


@runtime_checkable
class Keeper(Protocol):
    """An object among the shared state that saves itself, as a server's model with its optimizer does.

    If local steps read its tensors, it also has a context manager ``on_device(device)`` that provides them there.
    """

    def state(self) -> dict[str, Any]:
        """What is equal on all ranks, as tensors and plain values."""
        ...

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        ...


class OnDevice:
    """Own state in host memory, of which the clients at work see their part on the device where they train.

    Args:
        matrix: ``[C, ...]`` in host memory.
        device: of the training.
    """

    def __init__(self, matrix: Tensor, device: torch.device) -> None:
        self.matrix, self._device = matrix, device

    def __getitem__(self, slots: Any) -> Tensor:
        return self.matrix[slots].to(self._device)

    def __setitem__(self, slots: Any, values: Tensor) -> None:
        self.matrix[slots] = values.to(self.matrix)


class DeclaredState:
    """The declared state of one algorithm during a fit.

    Args:
        algorithm: whose attributes it is.
        bank: the clients of this rank.

    Attributes:
        models: the clients' models besides their main one.

    Raises:
        ValueError: if a name is declared twice, or is that of something else in the algorithm's class.
    """

    def __init__(self, algorithm: Any, bank: ClientBank) -> None:
        self.algorithm, self.bank = algorithm, bank
        self.models = ModelStore(bank, algorithm.extra_models)
        self.shared, self.own = declared(algorithm, "shared"), declared(algorithm, "own")
        check_names(type(algorithm), [*self.shared, *self.own])
        rows = bank.shared_rows
        zeros = torch.zeros(rows.shape[1], dtype=state_dtype(rows), device=rows.device)
        for name in self.shared:
            setattr(algorithm, name, algorithm.initial_state(name, zeros.clone()))
        self._begin = {name: torch.as_tensor(algorithm.initial_state(name, zeros)).clone() for name in self.own}
        self._home = {name: self._made(value) for name, value in self._begin.items()}
        self._present: list[int] | None = None
        self._marks: dict[str, Any] = {}
        self.hold(stores=False)  # the algorithm may still have the state of an earlier setup

    def _made(self, value: Tensor) -> Tensor:
        rows = value.to(self.bank.rows_device).expand(len(self.bank.clients), *value.shape)
        return rows.clone(memory_format=torch.contiguous_format)

    # --------------------------------------------------------------------------------------------------- handing out

    def hold(self, stores: bool = True) -> None:
        """Hand out the own state of the clients that have rows now.

        Args:
            stores: first write back what was handed out before; not if the stored state is newer.
        """
        if stores:
            self.store()
        everybody = len(self.bank.present) == len(self.bank.clients)  # clients with own state stay at home
        self._present = None if everybody else [client - self.bank.clients.start for client in self.bank.present]
        for name, home in self._home.items():
            setattr(self.algorithm, name, home if self._present is None else home[self._present])

    def store(self) -> None:
        """Write the cohort's own state back.

        Raises:
            ValueError: if it has another shape now.
        """
        for name, home in self._home.items():
            value = getattr(self.algorithm, name, home)
            if isinstance(value, OnDevice):
                value = value.matrix
            if value is home or (self._present is not None and not self._present):
                continue
            like = home if self._present is None else home[: len(self._present)]
            if not isinstance(value, Tensor) or value.shape != like.shape:
                raise ValueError(
                    f"{type(self.algorithm).__name__}.{name} is per-client state of shape {list(like.shape)}, but was "
                    f"set to {describe(value)}. Keep its shape, or define another shape in initial_state."
                )
            if self._present is None:
                home.copy_(value)
                setattr(self.algorithm, name, home)
            else:
                home[self._present] = value.to(home)

    def overwrite(self, name: str, changed: Tensor, model: Tensor) -> None:
        """Write ``model[changed]`` into a model that each client keeps, also if the client is idle."""
        self.store()
        self._home[name][:, changed] = model[changed].to(self._home[name])
        self.hold(stores=False)

    def forget(self, client: int) -> None:
        """Reset the non-finite state of a dropped client of this rank.

        The rest is from earlier rounds and is kept, since shared state may be its mean over clients.
        """
        self.models.restart(client)
        for name, home in self._home.items():
            value = getattr(self.algorithm, name)
            is_here = value is not home and self.bank.has_row(client)
            kept = value[self.bank.slot(client)] if is_here else home[client - self.bank.clients.start]
            if not torch.isfinite(kept).all():
                kept.copy_(self._begin[name])

    @contextmanager
    def on_compute_device(self) -> Iterator[None]:
        """Provide the state on the module's device for local steps. At all other times it is where the rows are."""
        algorithm, device = self.algorithm, self.bank.placement.compute
        if device == self.bank.rows_device:
            yield
            return
        with ExitStack() as stack:
            for name in (*self.own, *self.shared):
                value = getattr(algorithm, name)
                if isinstance(value, Tensor):
                    stack.enter_context(self._uploaded(name, value, device))
                elif hasattr(value, "on_device"):
                    stack.enter_context(value.on_device(device))
            yield

    @contextmanager
    def _uploaded(self, name: str, stored: Tensor, device: torch.device) -> Iterator[None]:
        """Replace one attribute with its counterpart on the device; download it afterwards only if it has changed."""
        lent = OnDevice(stored, device) if name in self.own else stored.to(device)
        before = mark(lent) if isinstance(lent, Tensor) else None
        setattr(self.algorithm, name, lent)
        try:
            yield
        finally:
            now = getattr(self.algorithm, name)
            is_unchanged = now is lent and (isinstance(lent, OnDevice) or mark(lent) == before)
            setattr(self.algorithm, name, stored if is_unchanged else moved(now, stored.device))

    # ---------------------------------------------------------------------------------------------------- checkpoints

    def of_all(self) -> dict[str, Any]:
        """What is equal on all ranks, as tensors and plain values."""
        values = {name: getattr(self.algorithm, name) for name in self.shared}
        return {name: value.state() if isinstance(value, Keeper) else value for name, value in values.items()}

    def load_of_all(self, saved: dict[str, Any]) -> None:
        """Inverse of :meth:`of_all`."""
        for name in self.shared:
            value = getattr(self.algorithm, name)
            if isinstance(value, Keeper):
                value.load_state(saved[name])
            else:
                device = self.bank.rows_device
                new = saved[name].to(value) if torch.is_tensor(value) else placed(saved[name], host_mask(value), device)
                setattr(self.algorithm, name, new)

    def of_clients(self) -> dict[str, Tensor]:
        """A row for each client at home on this rank, ``[clients of the rank, ...]``; may be restored in place."""
        self.store()
        kept = self._home | self.models.matrices()
        for name in self.shared:
            matrices = getattr(getattr(self.algorithm, name), "client_matrices", None)
            kept |= matrices() if matrices is not None else {}
        return kept

    # -------------------------------------------------------------------------------------------- what is not declared

    def remember(self) -> None:
        """The algorithm is set up: what changes from now on is state."""
        self._marks = {place: mark(value) for place, value in self._undeclared()}

    def check_complete(self) -> None:
        """Refuse to save an algorithm of which something would be lost.

        Raises:
            ValueError: naming the attribute that has changed since the set-up, and is in no declaration.
        """
        lost = [place for place, value in self._undeclared() if self._marks.get(place) != mark(value)]
        if lost:
            name = type(self.algorithm).__name__
            raise ValueError(
                f"{name}.{lost[0]} holds a model-sized tensor that has changed since setup, but would not be "
                f"checkpointed. Declare it in {name}.shared (equal on all ranks) or {name}.own (one row per client)."
            )

    def marks(self) -> dict[str, Any]:
        """By name, values that differ once a declared tensor has been written or replaced."""
        values = {name: getattr(self.algorithm, name) for name in (*self.shared, *self.own)}
        return {name: mark(value) for name, value in values.items() if isinstance(value, Tensor)}

    def _undeclared(self) -> Iterator[tuple[str, Tensor]]:
        """Tensors in attributes that are as wide as a row and not among what is saved."""
        width = self.bank.shared_rows.shape[1]
        saved = {place_of(tensor) for _, tensor in named_tensors(self.of_all())}
        saved |= {place_of(matrix) for matrix in self.of_clients().values()}
        declared = {*self.shared, *self.own}
        for name, value in vars(self.algorithm).items():
            if name in declared:
                continue
            for place, tensor in named_tensors(value, name):
                if tensor.dim() and tensor.shape[-1] == width and place_of(tensor) not in saved:
                    yield place, tensor


def declared(algorithm: Any, kind: str) -> list[str]:
    """The names that an algorithm's classes, and itself, have declared under ``shared`` or ``own``."""
    spaces = [*(vars(each) for each in reversed(type(algorithm).__mro__)), vars(algorithm)]
    return [name for space in spaces for name in space.get(kind, ())]


def check_names(kind: type, names: Sequence[str]) -> None:
    """Refuse names of state that are something else already.

    Raises:
        ValueError: naming the class and the name.
    """
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"{kind.__name__} declares {name!r} twice among `shared` and `own`: choose one of them.")
        if hasattr(kind, name) and not isinstance(getattr(kind, name), property):
            raise ValueError(
                f"{kind.__name__} declares {name!r} as its state, but the class already has an attribute of that name "
                f"({type(getattr(kind, name)).__name__}). Choose another name."
            )


def place_of(tensor: Tensor) -> tuple[int, int]:
    """Where a tensor's numbers are in memory."""
    return tensor.data_ptr(), tensor.numel()


def describe(value: Any) -> str:
    return f"a tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
