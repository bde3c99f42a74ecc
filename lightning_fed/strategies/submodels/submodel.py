"""The bases of strategies that send parts of the global model, and average each element over those who return it.

Shapes: M = clients that take a local step together, P = parameters, F = elements of float buffers.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor
from torch._C._functorch import is_batchedtensor
from torch.autograd.graph import disable_saved_tensors_hooks

from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.layer_trace import nodes_of, upstream
from lightning_fed.strategies.personalized.step_changes import parameters_by_name, substituted
from lightning_fed.strategies.server.options import check_plain_mean
from lightning_fed.strategies.server.server import ServerStrategy

NO_CHECKPOINTING = "Activation checkpointing would recompute layers without the client's mask. Turn it off."


@dataclass(frozen=True)
class Part:
    """What one client exchanges in a round.

    Attributes:
        received: the parameters that it downloads, bool ``[P]``; it has zeros for the others.
        sent: those that it uploads, bool ``[P]``.
        buffers: the float buffers that travel both ways, bool ``[F]``.
        index_bytes: what the download takes to say which elements it holds.
    """

    received: Tensor
    sent: Tensor
    buffers: Tensor
    index_bytes: int = 0


class SubModelStrategy(ServerStrategy):
    """Base class of sub-model strategies (docs/strategies/sub-models.md). Elements that nobody sends stay unchanged.

    Args:
        weighting: ``"uniform"``, as in the papers, or by the clients' number of ``"samples"``.
        save_client_models: whether checkpoints also hold the clients' trained sub-models, padded with zeros.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    def __init__(
        self, *, weighting: Literal["samples", "uniform"] = "uniform", save_client_models: bool = False, **server: Any
    ) -> None:
        super().__init__(weighting=weighting, save_client_models=save_client_models, **server)
        check_plain_mean(self, "it averages parts of models")
        self._parts: dict[int, Part] = {}

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        itself, *others = super().option_constraints()
        return [replace(itself, breaks={**itself.breaks, "one_update": "leave out {it}"}), *others]

    @abstractmethod
    def select(self, client: int) -> Part:
        """A client's part in the current round; it may depend on the round, the cohort and the global model."""

    def whole(self) -> Part:
        """New masks of all shared elements, to be edited; ``received`` and ``sent`` are the same tensor."""
        device, vectors = self.bank.rows_device, (self.x, self.server_buffers)
        mask, buffers = (torch.ones_like(vector, dtype=torch.bool, device=device) for vector in vectors)
        return Part(mask, mask, buffers)

    def part_of(self, client: int) -> Part:
        """The result of :meth:`select`, computed once per round."""
        if client not in self._parts:
            self._parts[client] = self.select(client)
        return self._parts[client]

    def covered_mean(self, matrix: Tensor, mask: Callable[[Part], Tensor], otherwise: Tensor) -> Tensor:
        """Upload the contributors' masked parameters or buffers; returns each element's mean over its senders."""
        masks = torch.zeros_like(matrix, dtype=torch.bool)
        for client in self.exchange.share_of(self.contributors).tolist():
            masks[self.bank.slot(client)] = mask(self.part_of(client))
        return self.exchange.masked_mean(matrix, masks, self.aggregation_weights(), otherwise).to(otherwise)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self._parts = {}

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        self.client_weights.begin_round(self.federation)
        self._parts, sizes = {}, np.zeros(len(rows))
        for client in exchange.share_of(self.cohort).tolist():
            part, slot = self.part_of(client), self.bank.slot(client)
            rows[slot], buffers[slot] = self.x * part.received, self.server_buffers
            of_buffers = int(part.buffers.sum()) * buffers.element_size()
            sizes[slot] = int(part.received.sum()) * rows.element_size() + of_buffers + part.index_bytes
        exchange.count_download(self.cohort, exchange.gather_rows(sizes)[self.cohort].astype(np.int64))

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.covered_mean(rows, lambda part: part.sent, self.x))

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        self.server_buffers = self.covered_mean(buffers, lambda part: part.buffers, self.server_buffers)

    def starts(self, rows: Tensor) -> None:  # type: ignore[override]
        """Clients have no common starting point."""


class MaskedStrategy(SubModelStrategy):
    """Clients compute with the parameters that they received; all others are zero and have no gradient.

    The arguments are those of :class:`SubModelStrategy`.
    """

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        masks = torch.stack([self.part_of(client).received for client in clients])
        return {"mask": masks.to(self.bank.placement.compute)}

    def masked_parameters(self, context: dict[str, Tensor]) -> dict[str, Tensor]:
        """What a client's step computes with, by name."""
        assert self.lightning_module is not None
        parameters = parameters_by_name(self.lightning_module)
        return {name: parameters[name] * mask for name, mask in self.parameters_in(context["mask"]).items()}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        assert self.lightning_module is not None
        parameters = self.masked_parameters(context)
        with substituted(self.lightning_module, parameters), disable_saved_tensors_hooks(NO_CHECKPOINTING):
            output = step()
        if self.joint_batch.index == 0 and has_reentrant_checkpoint(output):
            raise RuntimeError(NO_CHECKPOINTING)
        return output

    def require_global_evaluation(self) -> None:
        """Raise a ValueError if clients' rows would be evaluated, which are not their networks without the step."""
        if self.evaluate in ("clients", "both"):
            raise ValueError(
                f"{type(self).__name__} evaluates only the global model. Set evaluate to 'consensus' or 'personal'."
            )


def has_reentrant_checkpoint(output: Any) -> bool:
    """Whether the loss of a ``training_step`` comes from the kind of checkpoint that uses no saved-tensor hooks."""
    loss = output["loss"] if isinstance(output, Mapping) else output
    if isinstance(loss, Tensor) and is_batchedtensor(loss):  # vmap hides the graph, and rejects that checkpoint itself
        return False
    return any(node.name() == "CheckpointFunctionBackward" for node in upstream(nodes_of(loss)))
