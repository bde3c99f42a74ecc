"""The gradients of one client, or of a vectorized group, as rows that an algorithm can correct.

Shapes: M = clients that take a local step together, S = elements of a row that algorithms see.
"""

from __future__ import annotations

from itertools import compress

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.steps.dense_gradients import make_dense
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part
from lightning_fed.second_pass import ascends


class GradientRows:
    """A flat copy of the gradients that an optimizer is about to use.

    Args:
        bank: with the clients bound.
        optimizer: other parameters count as having no gradient.
        num_clients: M.
        scale: the loss scale that the gradients still carry, if any.

    Attributes:
        y: the clients' weights, ``[M, S]``.
        g: their unscaled gradients, ``[M, S]``; 0 where there is none, and negated where the optimizer ascends.
    """

    def __init__(self, bank: ClientBank, optimizer: Optimizer, num_clients: int, scale: Tensor | None) -> None:
        make_dense(bank.parameters, [optimizer])  # in manual optimization modules may backpropagate by themselves
        stepped = {id(parameter): ascends(group) for group in optimizer.param_groups for parameter in group["params"]}
        self._shared = bank.parameters[: len(bank.shared_layers)]
        self._held = [id(parameter) in stepped for parameter in self._shared]
        self._found = [parameter.grad is not None and held for parameter, held in zip(self._shared, self._held)]
        self._sizes, self._scale = [layer.size for layer in bank.shared_layers], scale
        self.y = bank.rows.bound.view(num_clients, -1)[:, : bank.num_shared]
        if bank.rows.has_replaced_storage():  # the row stays as it is, because the module may put it back
            self.y = torch.cat([weight.reshape(num_clients, -1) for weight in self._shared], dim=1).to(self.y)
        parts = [
            local_part(parameter.grad).reshape(num_clients, size) if has else self.y.new_zeros(num_clients, size)
            for parameter, size, has in zip(self._shared, self._sizes, self._found)
        ]
        self.g = torch.cat(parts, dim=1).to(self.y.dtype)
        self._ascends = [stepped.get(id(parameter), False) for parameter in self._shared]
        self._negate()
        if scale is not None:
            self.g /= scale

    def _negate(self) -> None:
        for view in compress(self.g.split(self._sizes, dim=1), self._ascends) if any(self._ascends) else ():
            view.neg_()

    def has_gradient(self) -> Tensor:
        """Which elements have a gradient, bool ``[S]``."""
        return self._mask(self._found)

    def is_held(self) -> Tensor:
        """Which elements belong to the optimizer, bool ``[S]``."""
        return self._mask(self._held)

    def _mask(self, of_layers: list[bool]) -> Tensor:
        return torch.cat([torch.full((size,), has, device=self.g.device) for size, has in zip(self._sizes, of_layers)])

    def write_back(self) -> None:
        """Give the parameters their parts of ``g``, as views where possible."""
        self._negate()
        if self._scale is not None:
            self.g *= self._scale
        for parameter, view, has in zip(self._shared, self.g.split(self._sizes, dim=1), self._found):
            if has and is_sharded(parameter):
                local_part(parameter.grad).copy_(view.view_as(local_part(parameter)))
            elif has:
                parameter.grad = view.view(parameter.shape).to(parameter.dtype)
