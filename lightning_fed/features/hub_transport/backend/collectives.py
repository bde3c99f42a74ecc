"""Collective operations in terms of a router's messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import reduce

import torch
from torch import Tensor

from lightning_fed.features.hub_transport.backend.router import Router
from lightning_fed.hub.membership import site_name

SMALL_BYTES = 2**16  # up to which a second trip through the hub takes longer than the bytes that it saves
BLOCK_BYTES = 2**27  # bounds the memory of a reduction
REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


@dataclass
class Collective:
    """One operation of a group. A *peer* is an index into ``ranks``.

    Attributes:
        router: of this rank.
        ranks: the group's global ranks.
        key: the same on all ranks, and used by no other operation.
        kind: for the audit log.
        timeout: seconds for each wait.
        root: the peer that broadcasts, scatters or gathers.
        reduction: the name of a ``ReduceOp``.
    """

    router: Router
    ranks: Sequence[int]
    key: str
    kind: str
    timeout: float
    root: int = 0
    reduction: str = "SUM"

    def __post_init__(self) -> None:
        self.me = self.ranks.index(self.router.rank)
        self.others = [peer for peer in range(len(self.ranks)) if peer != self.me]

    def send(self, tensor: Tensor, peers: Sequence[int]) -> None:
        flat = tensor.detach().cpu().contiguous().as_strided([tensor.numel()], [1])
        self.router.send(self.key, self._global(peers), self.kind, flat.view(torch.uint8).numpy().data)

    def arrives(self, peers: Sequence[int], seconds: float) -> bool:
        """Whether the messages of some peers are here within a time."""
        return not self.router.poll(self.key, self._global(peers), seconds)

    def receive(self, like: dict[int, Tensor]) -> list[Tensor]:
        """A CPU tensor from each peer, of the given shape and dtype."""
        sources, tensors = self._global([*like]), []
        for rank, tensor, content in zip(sources, like.values(), self.router.receive(self.key, sources, self.timeout)):
            if len(content) != tensor.nbytes:
                raise RuntimeError(
                    f"{site_name(self.router.site_of[rank])} has sent {len(content)} bytes instead of {tensor.nbytes} "
                    f"({self.kind}). All sites must make the same collective calls."
                )
            tensors.append(
                torch.frombuffer(content, dtype=tensor.dtype).view(tensor.shape) if content else tensor.cpu()
            )
        return tensors

    @torch.inference_mode()
    def receive_into(self, outputs: dict[int, Tensor]) -> None:
        for output, tensor in zip(outputs.values(), self.receive(outputs)):
            output.copy_(tensor)

    def gather_bytes(self, content: bytes) -> list[bytes]:
        """The bytes of all ranks, whose lengths may differ."""
        self.router.send(self.key, self._global(self.others), self.kind, content)
        contents = [*map(bytes, self.router.receive(self.key, self._global(self.others), self.timeout))]
        return [*contents[: self.me], content, *contents[self.me :]]

    def all_send(self, content: bytes, seconds: float) -> bool:
        """Whether all ranks make this call within a time, with the same content. All get the same answer."""
        others = self._global(self.others)
        self.router.send(self.key, others, self.kind, content)
        verdict = self._step("verdict")
        if self.arrives(self.others, seconds) and all(c == content for c in self.router.receive(self.key, others, 0)):
            return all(verdict.gather_bytes(b"yes"))
        self.router.send(verdict.key, others, self.kind, b"")
        return False

    def barrier(self) -> None:
        self.gather_bytes(b"")

    def broadcast(self, tensors: list[Tensor]) -> None:
        if self.me == self.root:
            self.send(tensors[0], self.others)
        else:
            self.receive_into({self.root: tensors[0]})

    def all_gather(self, outputs: list[Tensor], inputs: list[Tensor]) -> None:
        self.send(inputs[0], self.others)
        self._collect(outputs, inputs[0])

    def gather(self, outputs: list[Tensor], inputs: list[Tensor]) -> None:
        if self.me == self.root:
            self._collect(outputs, inputs[0])
        else:
            self.send(inputs[0], [self.root])

    def scatter(self, outputs: list[Tensor], inputs: list[Tensor]) -> None:
        if self.me == self.root:
            outputs[0].copy_(self._distribute(inputs))
        else:
            self.receive_into({self.root: outputs[0]})

    def all_to_all(self, outputs: list[Tensor], inputs: list[Tensor]) -> None:
        self._collect(outputs, self._distribute(inputs))

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[Tensor]) -> None:
        outputs[0].copy_(self._reduced(self._distribute(inputs)).view(outputs[0].shape))

    def all_reduce(self, tensors: list[Tensor]) -> None:
        """A large tensor takes a reduce-scatter and an all-gather: a rank sends 2 (n - 1) / n times its size."""
        for index, tensor in enumerate(tensors):
            dense = tensor.contiguous()
            for number, block in enumerate(dense.view(-1).split(BLOCK_BYTES // tensor.element_size())):
                step = self._step(f"{index}.{number}")
                if len(self.ranks) <= 2 or len(self.others) * block.nbytes <= SMALL_BYTES:
                    step.send(block, self.others)
                    block.copy_(step._reduced(block))
                else:
                    step._step("gather").all_gather([block], [step._reduced(step._distribute([block]))])
            tensor.copy_(dense)

    def _distribute(self, inputs: list[Tensor]) -> Tensor:
        """Send each peer its part, and return this rank's."""
        parts = self._parts(inputs)
        for peer in self.others:
            self.send(parts[peer], [peer])
        return parts[self.me]

    def _collect(self, outputs: list[Tensor], mine: Tensor) -> None:
        parts = self._parts(outputs)
        parts[self.me].copy_(mine.reshape(parts[self.me].shape))
        self.receive_into({peer: parts[peer] for peer in self.others})

    def _reduced(self, mine: Tensor) -> Tensor:
        parts = self.receive(dict.fromkeys(self.others, mine))
        total = reduce(REDUCTIONS[self.reduction], [*parts[: self.me], mine.cpu(), *parts[self.me :]])
        return total / len(self.ranks) if self.reduction == "AVG" else total

    def _parts(self, tensors: list[Tensor]) -> Sequence[Tensor]:
        """One tensor per peer, given either those or their concatenation."""
        return tensors if len(tensors) == len(self.ranks) else tensors[0].view(-1).tensor_split(len(self.ranks))

    def _step(self, name: str) -> Collective:
        return replace(self, key=f"{self.key}/{name}")

    def _global(self, peers: Sequence[int]) -> list[int]:
        return [self.ranks[peer] for peer in peers]
