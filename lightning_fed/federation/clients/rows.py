"""The state of many clients as rows of one matrix, of which a module's tensors are views.

Shapes: C = clients on this rank, P = numbers in one row.
"""

from __future__ import annotations

import difflib
import fnmatch
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch._utils import _unflatten_dense_tensors
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.aligned_copies import PARAMETER_ALIGNMENT, AlignedCopies
from lightning_fed.federation.clients.host_memory import host_memory
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.shared_memory import check_apart
from lightning_fed.federation.clients.values import HOST, mark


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
    """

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
        # With the shapes of one client, which the tensors have not while they are those of a wave.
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
            self._storage = (
                host_memory(shape, self._bound.dtype, page_locked=self._bound.is_cuda)
                if self.in_host_memory
                else self._bound.new_zeros(shape)
            )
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
        return [*map(Tensor.data_ptr, self.tensors)] != self._shown.places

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
        for number, (tensor, view) in enumerate(zip(self.tensors, self._shown.views)):
            if tensor.data_ptr() != view.data_ptr():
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
        if self.one_for_all:  # a local rule may move the clients of a wave apart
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


def trainable_parameters(module: nn.Module, with_frozen: bool = False) -> dict[str, nn.Parameter]:
    """The parameters that form a row, by name, in ``module.parameters()`` order.

    Args:
        module: whose parameters.
        with_frozen: also those with ``requires_grad=False``, for they may be unfrozen during the fit.

    Raises:
        ValueError: if there is none, or if one is complex.
    """
    lazy = [name for name, parameter in module.named_parameters() if is_lazy(parameter)]
    if lazy:
        raise ValueError(
            f"{lazy[0]!r} of {type(module).__name__} is a lazy parameter, but its shape is needed to allocate the "
            "client models. To initialize it, run one forward pass in configure_model or __init__."
        )
    check_apart(module)
    parameters = {
        name: parameter
        for name, parameter in module.named_parameters()
        if parameter.requires_grad or (with_frozen and parameter.is_floating_point())
    }
    if not parameters:
        raise ValueError(
            f"{type(module).__name__} has no parameter with requires_grad=True, so there is nothing to federate: "
            "unfreeze the parts that clients should train."
        )
    if found := [name for name, parameter in parameters.items() if parameter.is_complex()]:
        raise ValueError(
            f"{found[0]!r} of {type(module).__name__} is {parameters[found[0]].dtype}, but complex parameters are not "
            "supported. Use a real parameter of shape [..., 2], and call torch.view_as_complex on it in `forward`."
        )
    return parameters


def names_like(patterns: Sequence[str], names: Sequence[str], setting: str) -> set[str]:
    """The names of parameters that some patterns such as ``"head.*"`` match.

    Raises:
        ValueError: for a pattern that matches none, with the names that come nearest.
    """
    found: set[str] = set()
    for pattern in patterns:
        matched = fnmatch.filter(names, pattern)
        if not matched:
            near = difflib.get_close_matches(pattern, names, n=3, cutoff=0.0)
            raise ValueError(
                f"{setting}={pattern!r} matches none of the trainable parameters: the nearest names are {near}. "
                "Patterns are whole names, in which * stands for anything: 'head.*'."
            )
        found.update(matched)
    return found


class ModuleBuffers:
    """The persistent buffers of one kind, which stay the same tensor objects even if the module replaces them.

    A buffer that a hook has resized is common to all clients, and one that a step has resized is per client. Its
    columns stay in the rows, unused.

    Args:
        module: the user's.
        floating: the float buffers, or else the int64 ones.
        left_out: submodules whose buffers are not wanted.
        shapes: by name, the shapes of buffers at the start of the fit that is resumed.
    """

    def __init__(
        self,
        module: nn.Module,
        floating: bool,
        *,
        left_out: Sequence[nn.Module] = (),
        shapes: Mapping[str, Sequence[int]] | None = None,
    ) -> None:
        self._slots: list[tuple[nn.Module, str, Tensor]] = []
        self._resized: dict[int, tuple[int, ...]] = {}  # by slot: the mark of the module's buffer
        self.paths: list[str] = []
        first_paths = {id(buffer): path for path, buffer in module.named_buffers()}
        for owner in (owner for owner in module.modules() if owner not in left_out):
            for name, buffer in owner.named_buffers(recurse=False):
                is_of_kind = buffer.is_floating_point() if floating else buffer.dtype == torch.int64
                is_dense = buffer.layout == torch.strided  # no graph's adjacency
                if is_of_kind and is_dense and name not in owner._non_persistent_buffers_set:
                    self.paths.append(first_paths[id(buffer)])
                    if shapes and (shape := torch.Size(shapes.get(self.paths[-1], buffer.shape))) != buffer.shape:
                        self._resized[len(self._slots)], buffer = mark(buffer), buffer.new_zeros(shape)
                    self._slots.append((owner, name, buffer))
        uses = Counter(id(buffer) for owner in module.modules() for buffer in owner._buffers.values())
        self._tied = {number for number, buffer in enumerate(self.tensors) if uses[id(buffer)] > 1}
        self._views: dict[int, Tensor] = {}  # by slot: the part of the row, while a buffer has storage of its own
        self._may_resize_in_place = any(not buffer.numel() for buffer in self.tensors)

    @property
    def names(self) -> list[str]:
        return [name for _, name, _ in self._slots]

    @property
    def tensors(self) -> list[Tensor]:
        return [buffer for _, _, buffer in self._slots]

    def protect_first_turn(self) -> None:
        """Give buffers their own storage if some are empty: quantization calls ``resize_``, also on others."""
        for number, buffer in enumerate(self.tensors) if self._may_resize_in_place else ():
            self._views[number], buffer.data = buffer.data, buffer.data.clone()
        self._may_resize_in_place = False

    def take_back(self, path: str, shape: Sequence[int], values: Sequence[Tensor]) -> None:
        """Let a buffer that was resized be in the rows again, with the first of some values if there is any."""
        owner, name, buffer = self._slots[number := self.paths.index(path)]
        owner._buffers[name] = buffer = values[0].clone() if values else buffer.new_zeros(shape)
        self._slots[number] = owner, name, buffer
        self._resized.pop(number, None)

    def absorb(self, per_client: Container[str], may_resize: bool, may_keep: bool) -> list[tuple[Place, Tensor]]:
        """Copy values of buffers that the module re-assigned (``self.center = ...``) into the bound row.

        Args:
            per_client: the paths of those that have left the rows.
            may_resize: the change is a hook's, for all clients.
            may_keep: a client may keep a buffer of another shape.

        Returns:
            The place and the earlier value of each buffer that the client keeps.

        Raises:
            ValueError: for another change of shape, or a client's change of a buffer that a hook has resized.
        """
        kept = []
        while self._views:
            number, view = self._views.popitem()
            owner, name, buffer = self._slots[number]
            if owner._buffers[name] is buffer and buffer.shape != view.shape:
                owner._buffers[name] = buffer.detach()
            buffer.data = view.copy_(buffer) if buffer.shape == view.shape else view
        for number, (owner, name, buffer) in enumerate(self._slots):
            current = owner._buffers[name]
            if current is buffer or current is None or self.paths[number] in per_client:
                continue
            if current.shape == buffer.shape and number not in self._resized:
                if number in self._tied:
                    rank_zero_warn(
                        f"The buffer {name!r} of {type(owner).__name__} was assigned a new tensor, and buffers that "
                        "shared its memory get the same values. To keep them separate, register a clone()."
                    )
                buffer.data.copy_(current)
                owner._buffers[name] = buffer
            elif may_resize:
                self._resized[number] = mark(current)
            elif may_keep and number not in self._resized:
                kept.append((Place(self.paths[number], owner._buffers, name, owner, None, False, True), buffer.clone()))
            elif self._resized.get(number) != mark(current):
                raise ValueError(
                    f"A training step has changed the buffer {name!r} of {type(owner).__name__}, whose shape was "
                    f"{list(buffer.shape)} at the start of the fit and is {list(current.shape)} now. Only buffers of "
                    "a fixed shape can be averaged. Allocate the final shape, change the buffer only in epoch hooks, "
                    "or register it with persistent=False to give each client its own."
                )
        return kept
