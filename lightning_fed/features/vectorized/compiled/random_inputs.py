"""Turns the random numbers of a graph into inputs, so that each client draws what it would draw eagerly."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg

from lightning_fed.features.vectorized.stacked_functions import ClientGenerators, stack

Draw = Callable[[], Tensor]

DROPOUTS = {F.dropout, F.dropout1d, F.dropout2d, F.dropout3d}
FROM_SHAPE = {torch.rand, torch.randn, torch.randint, torch.randperm}
FROM_TEMPLATE = {torch.rand_like, torch.randn_like, torch.randint_like}


def extract_draws(module: GraphModule) -> list[Draw]:
    """Replace random calls that depend on no tensor's values with leading inputs; returns the calls, in order."""
    graph, draws = module.graph, list[Draw]()
    nodes = [*graph.nodes]
    for node in nodes:
        takes_template = node.target in DROPOUTS or node.target in FROM_TEMPLATE
        if not takes_template and node.target not in FROM_SHAPE:
            continue
        if node.all_input_nodes != ([*node.args[:1]] if takes_template else []):
            continue
        args, kwargs, in_place = map_arg(node.args, ones_like), dict(node.kwargs), False
        if node.target in DROPOUTS:
            args, kwargs = args[:1], dict(zip(("p", "training", "inplace"), args[1:])) | kwargs
            in_place = kwargs.pop("inplace", False)
            if kwargs.get("p") == 0 or not kwargs.get("training", True):
                node.replace_all_uses_with(node.args[0])
                graph.erase_node(node)
                continue
        with graph.inserting_before(next(each for each in graph.nodes if "is_drawn" not in each.meta)):
            result = graph.placeholder(f"drawn_{len(draws)}")
        result.meta["is_drawn"] = True
        draws.append(partial(node.target, *args, **kwargs))
        if node.target in DROPOUTS:  # applied to ones, it returns the scaled mask
            with graph.inserting_before(node):
                result = graph.call_method("mul_" if in_place else "mul", (node.args[0], result))
        result.meta["example_value"] = node.meta["example_value"]
        node.replace_all_uses_with(result)
        graph.erase_node(node)
    module.recompile()
    return draws


def ones_like(node: Node) -> Tensor:
    """Ones in the layout of a node's value, which decides the order in which numbers are drawn."""
    like = node.meta["example_value"]
    return torch.ones_like(torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=like.device))


def draw_for_clients(draws: Sequence[Draw], generators: ClientGenerators, num_clients: int) -> list[Tensor]:
    """The result of each call for all clients, ``[M, ...]``."""
    drawn = []
    for client in range(num_clients if draws else 0):
        with generators.of_client(client):
            drawn.append([draw() for draw in draws])
    return [stack(values) for values in zip(*drawn)]
