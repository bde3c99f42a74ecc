"""Builds the graph of a group's whole local step from the graph of one client's forward pass."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.fx import GraphModule

from lightning_fed.features.vectorized.below_vmap import _functorch, for_each_client
from lightning_fed.features.vectorized.compiled.fusion import Fusion
from lightning_fed.features.vectorized.compiled.graphs import CannotTrace, Graph
from lightning_fed.features.vectorized.compiled.optimizers import sgd
from lightning_fed.features.vectorized.interleaved import as_alone
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators, StackedFunctions
from lightning_fed.sharpness import ascent

# The role of an input is one of these, or its number among the clients' parameters and buffers.
SHARED, DATA = -2, -1


class GroupGraph:
    """The step for inputs of fixed shapes and strides. Building it changes none of them.

    Args:
        forward: of one client. Its last output is the loss, or None.
        inputs: the scalars of ``fusion``, then the arguments of ``forward``, stacked unless they are shared.
        roles: of these arguments.
        fusion: what the graph does with the gradients.
        num_clients: of the group.
        compiles: whether to compile the graph with TorchInductor.

    Attributes:
        are_stacked: for each output of ``forward`` before the loss, whether it differs between clients.
        trained: the positions of the arguments whose gradients follow these outputs.
    """

    def __init__(
        self,
        forward: GraphModule,
        inputs: Sequence[Tensor],
        roles: Sequence[int],
        fusion: Fusion,
        num_clients: int,
        compiles: bool,
    ) -> None:
        self._forward, self._roles, self._fusion, self._num_clients = forward, roles, fusion, num_clients
        self._weights = [at for at, tensor in enumerate(inputs[1:]) if tensor.requires_grad]
        if any(roles[at] < 0 for at in self._weights):
            raise CannotTrace("a tensor that is not a parameter of the clients requires a gradient")
        self.are_stacked: list[bool] = []
        self.trained: list[int] = []
        self.run = Graph(self._step, inputs, compiles)

    def _step(self, scalars: Any, *inputs: Tensor) -> list[Tensor]:
        fusion = self._fusion
        # The second pass starts from the same buffers as the first, and its changes to them are discarded.
        second = [x.clone() if fusion.ball and self._is_buffer(at) else x for at, x in enumerate(inputs)]
        outputs, gradients = self._pass(inputs)
        if fusion.ball is not None and gradients:
            weights = [inputs[at] for at in gradients]
            for at, step in zip(gradients, ascent(weights, [*gradients.values()], scalars[0], fusion.ball, apart=True)):
                second[at] = (inputs[at] + step).to(inputs[at].dtype)
            _, gradients = self._pass(second)
        if fusion.groups is None:
            self.trained = [*gradients]
            return [*outputs, *gradients.values()]
        for at, gradient in gradients.items():
            if (group := fusion.groups[self._roles[at]]) is not None:
                sgd(fusion.decays[group], False, scalars[1 + 2 * group :], inputs[at], gradient)
        return outputs

    def _is_buffer(self, at: int) -> bool:
        return self._roles[at] >= 0 and at not in self._weights

    def _pass(self, inputs: Sequence[Tensor]) -> tuple[list[Tensor], dict[int, Tensor]]:
        """The outputs of the forward pass, and the gradients by the position of their weight."""
        leaves = [x.detach().requires_grad_() if at in self._weights else x for at, x in enumerate(inputs)]
        versions = {at: x._version for at, x in enumerate(leaves) if not self._is_buffer(at)}

        def of_one_client(_: Tensor, own: dict[int, Tensor]) -> Any:
            outputs = self._forward(*(own.get(at, x) for at, x in enumerate(leaves)))
            self.are_stacked = [*map(_functorch.is_batchedtensor, outputs[:-1])]
            return as_alone(outputs, makes_copy=False)

        stacked = {at: x for at, x in enumerate(leaves) if self._roles[at] != SHARED}
        with StackedFunctions(self._num_clients, ClientGenerators(reject_draw, torch.device("cpu"))):
            *outputs, losses = for_each_client(of_one_client, [torch.empty(self._num_clients), stacked])
        if any(leaves[at]._version != version for at, version in versions.items()):
            raise CannotTrace("it changes a weight, the minibatch or a shared tensor in place")
        outputs = [copy_of(x if is_stacked else x[0]) for x, is_stacked in zip(outputs, self.are_stacked)]
        if losses is None:
            return outputs, {}
        with torch._C._DisableAutocast():
            found = torch.autograd.grad(losses.sum(), [leaves[at] for at in self._weights], allow_unused=True)
        return outputs, {at: gradient for at, gradient in zip(self._weights, found) if gradient is not None}


def copy_of(output: Tensor) -> Tensor:
    """An output may be a view of a weight that the graph updates, and TorchInductor can remove a plain ``clone``."""
    return torch.stack([output.detach()] * 2)[0]


def reject_draw() -> NoReturn:
    raise CannotTrace("it draws random numbers other than with dropout layers, rand, randn, randint or randperm")
