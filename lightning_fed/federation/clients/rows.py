"""The state of many clients as rows of one matrix, of which a module's tensors are views.

Shapes: C = clients on this rank, P = numbers in one row.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors

from lightning_fed.federation.clients.aligned_copies import PARAMETER_ALIGNMENT, AlignedCopies, has_left
from lightning_fed.federation.clients.values import HOST
from lightning_fed.module_state.weight_views import separate_views


@dataclass(slots=True)
class Shown:
    """What the tensors are at present.

    Attributes:
        views: of a row, of several, or of another vector.
        places: the address of each.
        misaligned: the indices of those that need an aligned copy.
    """

    views: Sequence[Tensor]
    places: list[int] = field(init=False)
    misaligned: list[int] = field(init=False)

    def __post_init__(self) -> None:
        self.places = [view.data_ptr() for view in self.views]
        self.misaligned = [index for index, place in enumerate(self.places) if place % PARAMETER_ALIGNMENT]


# Rows start on 64-byte boundaries, so a tensor has the same alignment for every client.
ALIGNMENT_BYTES = 64
LARGE_ROW_BYTES = 2**16


class Rows:
    """A matrix ``[C, P]`` whose row *c* holds what ``tensors`` hold for client *c*.

    Binding a row makes the tensors views into it; nothing is copied, so whatever trains the tensors trains the row.
    Only rows in host memory are copied: the tensors are then views of a *working row* on their own device, which is
    written back when the row is given back, or when somebody asks for :attr:`matrix`.

    Args:
        tensors: the tensors of the module, all of one dtype and device (parameters, or float buffers). Their present
            values become every client's initial values.
        num_rows: C.
        one_for_all: all rows are the same memory: the clients are replicas of one model.
        in_host_memory: keep the matrix there, wherever the tensors are; not with ``one_for_all``, whose one row trains.
        names: of the tensors, for messages.
        device: of the module; needed only if there are no tensors.

    Attributes:
        is_released: the tensors have storage of their own, as before the first binding.
        module: whose attributes may keep a storage that user code has replaced.
    """

    module: torch.nn.Module | None = None

    def __init__(
        self,
        tensors: Sequence[Tensor],
        num_rows: int,
        one_for_all: bool = False,
        in_host_memory: bool = False,
        names: Sequence[str] = (),
        *,
        device: torch.device = HOST,
    ) -> None:
        self.tensors = list(tensors)
        self.names = names
        # With the shapes of one client, which the tensors do not have in a vectorized group.
        self.templates = [torch.empty(tensor.shape, device="meta") for tensor in self.tensors]
        self.width = sum(tensor.numel() for tensor in self.tensors)
        self.one_for_all = one_for_all
        self.in_host_memory = in_host_memory and not one_for_all
        self._bound: Tensor = self.gather() if self.tensors else torch.zeros(0, device=device)
        self._views: dict[int, tuple[Tensor, Shown]] = {}
        self._stacks: dict[tuple[int, int], Shown] = {}
        self._shown = Shown([tensor.data for tensor in self.tensors])
        self.is_released = True
        self._aligned = self._aligned_for_rows = AlignedCopies()
        self._working = self._none_yet()
        self._taken: list[int] = []
        self._is_copying = False
        if one_for_all:
            self._matrix = self._bound.expand(num_rows, -1)
            return
        self._storage = self._matrix = self._none_yet(self.in_host_memory)
        self.resize(num_rows)
        self._matrix.copy_(self._bound)

    @property
    def bound(self) -> Tensor:
        """The vector ``[P]`` that the tensors are views of, or were made from; ``[M, P]`` of a vectorized group."""
        self._aligned.write_back()
        return self._bound

    @property
    def is_stacked(self) -> bool:
        return self._bound.dim() == 2

    def is_bound_to(self, vector: Tensor) -> bool:
        return self._bound is vector

    @property
    def matrix(self) -> Tensor:
        """All rows ``[C, P]``, up to date. Change them only while none is bound or taken."""
        self._store()
        self._await_copies()
        return self._matrix

    def _await_copies(self) -> None:
        if self._is_copying:
            torch.cuda.current_stream(self._working.device).synchronize()
            self._is_copying = False

    @property
    def row_bytes(self) -> int:
        """Bytes of one row: what one transfer of one client's state costs."""
        return self.width * self._matrix.element_size()

    def resize(self, num_rows: int) -> None:
        """Have so many rows from now on, with undefined numbers. Memory grows with the need, and does not shrink."""
        self.give_back()
        self._await_copies()
        self.forget_views()
        if num_rows > len(self._storage):
            self._storage = self._matrix = self._none_yet(self.in_host_memory)  # before there is a larger one
            shape = self._padded(num_rows)
            if self.in_host_memory:
                from lightning_fed.federation.clients.host_memory import host_memory

                self._storage = host_memory(shape, self._bound.dtype, page_locked=self._bound.is_cuda)
            else:
                self._storage = self._bound.new_zeros(shape)
        self._matrix = self._storage[:num_rows, : self.width]

    def _none_yet(self, on_host: bool = False) -> Tensor:
        return self._bound.new_empty((0, self.width), device=HOST if on_host else self._bound.device)

    def _padded(self, num_rows: int) -> tuple[int, int]:
        """The shape of a matrix whose rows all begin on a boundary."""
        lane = ALIGNMENT_BYTES // self._bound.element_size()
        return num_rows, self.width if num_rows == 1 else -(-self.width // lane) * lane

    def gather(self) -> Tensor:
        """A new vector ``[P]`` with the tensors' present values."""
        if not self.tensors:
            return self._bound.new_zeros(0)
        return torch.cat([tensor.detach().reshape(-1) for tensor in self.tensors])

    def bind(self, vector: Tensor) -> None:
        """Make the tensors views into ``vector`` ``[P]`` (a row, or the consensus model)."""
        self._show(vector, Shown(_unflatten_dense_tensors(vector, self.templates)))
        self._aligned = AlignedCopies()

    def bind_row(self, slot: int) -> None:
        """Make the tensors views into a row of the matrix, or into the working row that holds it meanwhile."""
        matrix = self._matrix
        if self.in_host_memory:
            matrix, slot = self.take([slot]), 0
        else:
            self.give_back()  # else a copy of this row, taken before, would be written over it later
        if slot not in self._views:
            row = matrix[slot]
            self._views[slot] = row, Shown(_unflatten_dense_tensors(row, self.templates))
        self._show(*self._views[slot])
        self._aligned = self._aligned_for_rows

    def bind_stack(self, matrix: Tensor) -> None:
        """Make the tensors views ``[M, *shape]`` of rows that were taken ``[M, P]``."""
        key = matrix.data_ptr(), len(matrix)
        if key not in self._stacks:
            parts = matrix.split([like.numel() for like in self.templates], dim=1)
            views = [part.view(len(matrix), *like.shape) for part, like in zip(parts, self.templates)]
            self._stacks[key] = Shown(views)
        self._show(matrix, self._stacks[key])
        self._aligned = AlignedCopies(are_stacked=True)

    def _show(self, numbers: Tensor, shown: Shown) -> None:
        self._aligned.write_back()
        self._bound, self._shown, self.is_released = numbers, shown, False
        for tensor, view in zip(self.tensors, shown.views):
            tensor.data = view

    def align(self) -> None:
        """Call before user code runs: misaligned tensors use aligned copies until the engine next uses their vector."""
        if self._shown.misaligned and not (self.is_released or self._aligned.are_in_use):
            self._aligned.use(self.tensors, self._shown.views, self._shown.misaligned)

    @property
    def has_aligned_copies(self) -> bool:
        return self._aligned.are_in_use

    def has_replaced_storage(self) -> bool:
        """Whether user code has given a tensor other storage, so that the bound vector may be out of date."""
        self._aligned.write_back()
        if [*map(Tensor.data_ptr, self.tensors)] != self._shown.places:
            return True
        return not all(map(Tensor.is_contiguous, self.tensors)) and any(map(has_left, self.tensors, self._shown.views))

    def bind_copy(self) -> Tensor:
        """Bind a new vector with the tensors' present values, and leave the bound one unchanged."""
        vector, present = self.bound.clone(), [tensor.data for tensor in self.tensors]
        self.bind(vector)
        for tensor, values in zip(self.tensors, present):
            tensor.data = values
        self.take_over()
        return vector

    def take_over(self) -> None:
        """Let what was put in a tensor's place (``weight.data = ...``) be its numbers here.

        Raises:
            ValueError: if it has another shape.
        """
        if not self.has_replaced_storage():
            return
        pairs = [*zip(self.tensors, self._shown.views)]
        if self.module is not None:
            separate_views(self.module, [view for tensor, view in pairs if has_left(tensor, view)])
        places = {*self._shown.places}
        for tensor, view in pairs:
            if has_left(tensor, view) and tensor.data_ptr() in places:
                tensor.data = tensor.data.clone()  # it has a place in the row, which may be overwritten first
        for number, (tensor, view) in enumerate(pairs):
            if has_left(tensor, view):
                if tensor.shape != view.shape:
                    raise ValueError(
                        f"{self.names[number]!r} had the shape {list(view.shape)} at the start of the fit, and was "
                        f"given data of shape {list(tensor.shape)}. All client models must keep the same shapes, so "
                        "resize layers before the fit."
                    )
                view.copy_(tensor.data)
                tensor.data = view

    def sync(self) -> None:
        """Exchange writes between the bound row and tensors that are not views of it; see ``MixedRows``."""

    def rounded(self, vector: Tensor) -> Tensor:
        """What :meth:`gather` returns after ``vector`` ``[P]`` was bound."""
        return vector

    def forget_views(self) -> None:
        """Drop the views, whose Python objects a federation of many clients should not hold from round to round."""
        self._views.clear()
        self._stacks.clear()

    def take(self, slots: Sequence[int]) -> Tensor:
        """Rows to train on ``[M, P]``, on the tensors' device. Those that were taken before are given back.

        A view of the matrix if the rows are neighbours there, in this order; else copies in working rows, as of the one
        row that several clients share, which are not written back then.
        """
        self.give_back()
        first, stop = slots[0], slots[0] + len(slots)
        is_view = not self.in_host_memory and not (self.one_for_all and len(slots) > 1)
        if is_view and list(slots) == list(range(first, stop)):
            return self._matrix[first:stop]
        if len(slots) > len(self._working):
            self.forget_views()
            self._working = self._bound.new_empty(self._padded(len(slots)))[:, : self.width]
        if self.one_for_all:  # a local rule may move the clients of a vectorized group apart
            return self._working[: len(slots)].copy_(self._matrix[: len(slots)])
        self._taken = list(slots)
        for row, slot in zip(self._working, slots):
            row.copy_(self._matrix[slot], non_blocking=True)
        return self._working[: len(slots)]

    def give_back(self) -> None:
        """Write back the rows that were taken, if they were copied; from now on they may be changed by others."""
        self._aligned.write_back()
        if self._taken:
            self._store()
            self._taken = []

    def _store(self) -> None:
        if self._bound._base is not None:  # a row, not the consensus model
            self._aligned.write_back()
        for row, slot in zip(self._working, self._taken) if self._taken else ():  # iterating makes a view of each row
            self._matrix[slot].copy_(row, non_blocking=True)
            self._is_copying = self.in_host_memory and row.is_cuda

    def to(self, device: torch.device) -> None:
        """Move what the tensors are trained in: the matrix, or the working rows of one in host memory."""
        self.give_back()
        self._await_copies()
        self.forget_views()
        if self.one_for_all:
            self._matrix = self._matrix[0].to(device).expand(len(self._matrix), -1)
        elif not self.in_host_memory:
            self._storage = self._storage.to(device)
            self._matrix = self._storage[: len(self._matrix), : self.width]
        self._bound = self._bound.to(device)
        self._aligned = self._aligned_for_rows = AlignedCopies()
        self._working = self._none_yet()

    def overwrite(self, values: Tensor, where: Tensor | None = None) -> None:
        """Let all rows have these values ``[P]``, or those of them that a mask ``[P]`` names."""
        matrix = self.matrix[:1] if self.one_for_all else self.matrix
        values = values.to(matrix)
        matrix.copy_(values if where is None else torch.where(where.to(matrix.device), values, matrix))

    def snapshot(self) -> Tensor:
        """The matrix on the host, to be saved at once: a large one that is there already is not copied."""
        if self.one_for_all:
            return self.matrix[0].detach().to(HOST).expand(len(self.matrix), -1)
        matrix = self.matrix.detach()
        is_compact = self.row_bytes >= LARGE_ROW_BYTES  # its padding is then not worth a copy
        if matrix.device != HOST:  # with its padding: torch would first compact a strided matrix on the device
            matrix = self._storage[: len(matrix)].detach().to(HOST)[:, : self.width]
        elif len(matrix) < len(self._storage):  # torch saves the whole storage
            is_compact = False
        return matrix if is_compact else matrix.clone(memory_format=torch.contiguous_format)

    def release(self) -> None:
        """Give every tensor its own storage again, with its present value."""
        self._aligned.write_back()
        self.is_released = True
        for tensor in self.tensors:
            tensor.data = tensor.data.clone()
        self._shown = Shown([tensor.data for tensor in self.tensors])
