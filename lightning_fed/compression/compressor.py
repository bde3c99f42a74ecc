"""What a compressor is: it packs rows into bytes that travel, and unpacks them into what the receiver adds up.

Shapes: C = rows (clients of this rank), P = numbers in a row, B = bytes of one message.
"""

from __future__ import annotations

import copy
import inspect
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Number
from typing import Literal, Self

import torch
from torch import Tensor

from lightning_fed.checks import check_choice, check_numbers
from lightning_fed.constraints import OptionConstraints

Scope = Literal["model", "layer"]


@dataclass(frozen=True)
class Layer:
    """One parameter tensor, as a segment of the flattened model.

    Attributes:
        name: the parameter name, used in error messages.
        shape: the shape of the tensor.
    """

    name: str
    shape: torch.Size

    @property
    def size(self) -> int:
        return self.shape.numel()


@dataclass(frozen=True)
class SparseVector:
    """An unpacked sparse message.

    Attributes:
        indices: distinct indices into the flattened model, int64 ``[K]``.
        values: the values at those indices, ``[K]``.
    """

    indices: Tensor
    values: Tensor

    def add_to_(self, row_P: Tensor, weight: float = 1.0) -> None:
        """``row += weight * C(v)``, in place."""
        row_P.index_add_(0, self.indices, self.values.to(row_P.dtype), alpha=weight)


@dataclass(frozen=True)
class DenseVector:
    """An unpacked message in which every entry may be non-zero: ``values`` is ``[P]``."""

    values: Tensor

    def add_to_(self, row_P: Tensor, weight: float = 1.0) -> None:
        """``row += weight * C(v)``, in place."""
        row_P.add_(self.values, alpha=weight)


class Compressor(ABC):
    """A compressor ``v -> C(v)`` with a wire format; sender and receiver obtain bitwise identical values.

    The constructor takes plain settings; :meth:`bind` returns a copy for a specific model. All messages of a bound
    compressor have the same number of bytes.

    Args:
        scope: compress the whole ``"model"`` as one vector, or every ``"layer"`` (parameter tensor) by itself.

    Attributes:
        layers: the layers of the model, once bound.
        width: P, the number of elements in the model, once bound.
        dtype: the dtype of the transmitted values, once bound.
        device: the device of the client models, once bound.
        state: per-client state kept between messages, such as a warm start, ``[C, ...]``; saved in checkpoints.
    """

    def __init__(self, scope: Scope = "model") -> None:
        check_choice("scope", scope, "model", "layer")
        self.scope = scope
        self.layers: Sequence[Layer] = ()
        self.width = 0
        self.dtype = torch.float32
        self.device = torch.device("cpu")
        self.state: Tensor | None = None

    def member(self) -> OptionConstraints:
        """The compressor's constraints on the other options."""
        breaks = {} if self.is_contractive else {"contraction": "leave out the scaling (unbiased=False)"}
        return OptionConstraints(f"compressor={self}", breaks=breaks)

    def bind(self, layers: Sequence[Layer], rows_CP: Tensor) -> Self:
        """Return a copy bound to these layers, with the client count, dtype and device of ``rows``.

        Raises:
            ValueError: if a setting does not suit the layers.
        """
        bound = copy.copy(self)
        bound.layers = tuple(layers)
        bound.width = sum(layer.size for layer in layers)
        bound.dtype, bound.device = rows_CP.dtype, rows_CP.device
        bound.prepare(len(rows_CP))
        return bound

    def prepare(self, num_rows: int) -> None:
        """Compute what depends on the layers, when bound; called once."""

    def of_rows(self, rows: slice) -> Self:
        """Return a compressor for a subset of the clients that shares their state with this one."""
        if self.state is None:
            return self
        part = copy.copy(self)
        part.state = self.state[rows]
        return part

    @property
    def blocks(self) -> list[int]:
        """Lengths of the segments that are compressed independently."""
        return [self.width] if self.scope == "model" else [layer.size for layer in self.layers]

    @property
    def is_contractive(self) -> bool:
        """Whether ``E||C(v) - v||^2 <= (1 - delta) ||v||^2`` for a delta > 0, as error feedback needs it."""
        return True

    @property
    def delta_is_typical(self) -> bool:
        """Whether delta describes typical vectors, rather than a rare worst case."""
        return True

    @property
    @abstractmethod
    def delta(self) -> float:
        """The largest contraction factor delta that holds for all ``v``; the minimum over layers if layer-wise."""

    @property
    @abstractmethod
    def message_bytes(self) -> int:
        """B, bytes of one message."""

    @abstractmethod
    def pack(self, rows_CP: Tensor, seeds: Sequence[int]) -> Tensor:
        """Compress each row into a message, uint8 ``[C, B]``.

        Args:
            rows_CP: the finite vectors to compress; they are not modified.
            seeds: one seed per vector, known to sender and receiver.
        """

    @abstractmethod
    def unpack(self, message_B: Tensor, seed: int) -> SparseVector | DenseVector:
        """C(v) from one message, uint8 ``[B]``, and the seed with which it was packed."""

    def __repr__(self) -> str:
        names = [name for name in inspect.signature(type(self).__init__).parameters if name != "self"]
        if not all(hasattr(self, name) for name in names):
            # Arguments are stored under other names. Checkpoints compare this text, so it must still depend on them.
            kinds = (Number, str, tuple, list, Compressor)
            names = [name for name, value in vars(self).items() if isinstance(value, kinds)]
            names = [name for name in names if name not in ("layers", "width")]  # set by `bind`
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


class Identity(Compressor):
    """``C(v) = v``, the uncompressed baseline: 4 bytes per element in float32."""

    def __init__(self) -> None:
        super().__init__()

    @property
    def delta(self) -> float:
        return 1.0

    @property
    def message_bytes(self) -> int:
        return self.width * self.dtype.itemsize

    def pack(self, rows_CP: Tensor, seeds: Sequence[int]) -> Tensor:
        return join(rows_CP)

    def unpack(self, message_B: Tensor, seed: int) -> DenseVector:
        return DenseVector(split(message_B, (self.dtype, self.width))[0])


class Sparsifier(Compressor):
    """A compressor that keeps K = max(1, round(ratio d)) entries of each block of d.

    Args:
        ratio: K/d, in (0, 1].
        scope: see :class:`Compressor`.

    Raises:
        ValueError: if a setting is out of its range.
    """

    def __init__(self, ratio: float, scope: Scope = "model") -> None:
        super().__init__(scope)
        check_numbers(ratio=ratio)
        if not 0 < ratio <= 1:
            raise ValueError(
                f"ratio={ratio} of {type(self).__name__} must be in (0, 1]: it is the fraction of entries that are "
                "sent."
            )
        self.ratio = ratio

    @property
    def kept(self) -> list[int]:
        """K of each block."""
        return [min(size, max(1, round(self.ratio * size))) for size in self.blocks]

    @property
    def num_kept(self) -> int:
        """Entries in a message."""
        return sum(self.kept)

    @property
    def delta(self) -> float:
        return min(kept / size for kept, size in zip(self.kept, self.blocks) if size)


def join(*parts: Tensor) -> Tensor:
    """Tensors of any dtypes ``[C, ...]`` as the bytes of C messages, uint8 ``[C, B]``."""
    as_bytes = [part.reshape(len(part), -1).contiguous().view(torch.uint8) for part in parts]
    return torch.cat(as_bytes, dim=1)  # a copy, also of one part: the row may change while its message travels


def split(message_B: Tensor, *fields: tuple[torch.dtype, int]) -> list[Tensor]:
    """Inverse of :func:`join` for one message; each field is its dtype and how many numbers it has."""
    sizes = [dtype.itemsize * count for dtype, count in fields]
    # A copy starts at an aligned address, which a stretch of bytes may not.
    return [part.clone().view(dtype) for part, (dtype, _) in zip(message_B.split(sizes), fields)]
