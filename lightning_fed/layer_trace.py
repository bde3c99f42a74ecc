"""Finds a network's head and the order of its layers from one forward pass and its autograd graph."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, Node
from torch.nn.modules.conv import _ConvNd
from torch.utils._pytree import tree_leaves

PRODUCTS = ("MmBackward", "AddmmBackward", "BmmBackward", "LinearBackward")
CLASS_LOSSES = ("NllLoss", "BinaryCrossEntropy")
NEVER_HEADS = (nn.Embedding, nn.EmbeddingBag, nn.LayerNorm, torch.jit.ScriptModule)


class LayerTrace:
    """What a module's layers did inside :meth:`recording`.

    Attributes:
        layers: the layers that can be a head, by name.
        shapes: the output shapes of those that ran, in the order of their last calls.
        order: the names of the submodules with parameters, in the order of their first calls.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module, self.layers = module, weight_layers(module)
        self.shapes: dict[str, torch.Size] = {}
        self.order: dict[str, None] = {}
        self._outputs: dict[Node, str] = {}

    @contextmanager
    def recording(self) -> Iterator[LayerTrace]:
        """Hook the layers. Compiled code runs eagerly inside."""

        def before(name: str, layer: nn.Module, args: Any) -> None:
            self.order.setdefault(name)

        def after(name: str, layer: nn.Module, args: Any, output: Any) -> None:
            if isinstance(output, Tensor):
                self.shapes.pop(name, None)
                self.shapes[name] = output.shape
                for node in nodes_of([output, output._base]):  # an in-place operation replaces a view's node
                    self._outputs.setdefault(node, name)

        with torch.compiler.set_stance("force_eager"), ExitStack() as hooks:
            for name, layer in self.module.named_modules():
                if layer._parameters and not isinstance(layer, torch.jit.ScriptModule):
                    hooks.enter_context(layer.register_forward_pre_hook(partial(before, name)))
                if name in self.layers:
                    hooks.enter_context(layer.register_forward_hook(partial(after, name)))
            yield self

    def heads(
        self, result: Any, evaluated: Iterable[Collection[str]] = (), returned: Iterable[Collection[str]] = ()
    ) -> list[str]:
        """The last layers before a loss or a prediction; several if nothing tells the main head from the others.

        Args:
            result: of the recorded pass; None if it is unknown.
            evaluated: groups of layers that run in evaluation, read only while there is a choice.
            returned: the same for those whose output ``forward`` returns, which may be an embedding.
        """
        roots = nodes_of(result) or [*self._outputs]
        self._add_functional_layers(roots)
        nearest = [*upstream(roots, self._outputs.__contains__)]
        ends = [node for node in nearest if node in self._outputs]
        if not ends or any(node.name() == "CheckpointFunctionBackward" for node in nearest):  # no graph to follow
            return [*self.shapes][-1:]
        hidden = {*upstream(earlier for node in ends for earlier in inputs_of(node))}
        losses = {node: self._logits_of(node) for node in nearest if node.name().startswith(CLASS_LOSSES)}
        classifiers = {name for names in losses.values() for name in names}

        def preferences() -> Iterator[Collection[str]]:
            yield from evaluated
            yield [name for name in found if "aux" not in name.lower()]
            yield [name for name in found if self.shapes.get(name) in map(self.shapes.get, classifiers)]
            yield from returned
            yield classifiers
            yield [name for name in found if name not in self.layers or is_trainable(self.layers[name])]
            yield [name for node in heaviest([*losses], result) for name in losses[node]]

        found = classifiers | {self._outputs[node] for node in ends if node not in hidden}
        remaining = preferences()
        while len(found) > 1 and (preferred := next(remaining, None)) is not None:
            found = found.intersection(preferred) or found
        return sorted(found)

    def _logits_of(self, loss: Node) -> set[str]:
        """The layers that a classification loss reads directly, unlike the similarities of a contrastive loss."""
        nodes = upstream([loss], lambda node: node in self._outputs or node.name().startswith(PRODUCTS))
        return {self._outputs[node] for node in nodes if node in self._outputs}

    def _add_functional_layers(self, roots: list[Node]) -> None:
        """Count a product with a weight matrix as a layer, as in ``F.linear(features, normalize(fc.weight))``."""
        matrices = {
            id(parameter): layer
            for name, parameter in self.module.named_parameters()
            if parameter.dim() == 2 and (layer := name.removesuffix(".weight")) not in self.order
        }
        for node in upstream(roots, self._outputs.__contains__):
            operands = inputs_of(node)[::-1] if node.name().startswith(PRODUCTS) else []
            graphs = [[*upstream([operand], self._outputs.__contains__)] for operand in operands]
            # The features may depend on a single matrix too, but through an earlier product.
            for sources in sorted(graphs, key=lambda nodes: any(each.name().startswith(PRODUCTS) for each in nodes)):
                names = [matrices[key] for each in sources if (key := id(getattr(each, "variable", None))) in matrices]
                if len(names) == 1 and self._outputs.keys().isdisjoint(sources):
                    self._outputs.setdefault(node, names[0])


def weight_layers(module: nn.Module) -> dict[str, nn.Module]:
    """The layers with a weight matrix or kernel. A layer and its adapter count as one."""
    layers: dict[str, nn.Module] = {}
    adapted = None
    for name, layer in module.named_modules():
        if not name or isinstance(layer, NEVER_HEADS) or (adapted and name.startswith(f"{adapted}.")):
            continue
        if has_adapter(layer):
            adapted, layers[name] = name, layer
        elif "modules_to_save" in layer._modules:  # peft's wrapper shows the weight of the copy inside
            continue
        elif isinstance(layer, (nn.Linear, _ConvNd)) or getattr(getattr(layer, "weight", None), "ndim", 0) == 2:
            layers[name] = layer
    return layers


def has_adapter(layer: nn.Module) -> bool:
    """Whether this is a layer of peft, or a frozen linear layer with two trainable low-rank factors beside it."""
    linear = [each for each in layer.modules() if isinstance(each, nn.Linear)]
    if len(linear) != 3 or "base_layer" in layer._modules:
        return "base_layer" in layer._modules
    base, a, b = sorted(linear, key=is_trainable)
    fits = (a.in_features, a.out_features, b.out_features) == (base.in_features, b.in_features, base.out_features)
    return fits and is_trainable(a) and not is_trainable(base) and base in (layer, *layer.children())


def is_trainable(layer: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in layer.parameters())


def nodes_of(result: Any) -> list[Node]:
    return [leaf.grad_fn for leaf in tree_leaves(result) if isinstance(leaf, Tensor) and leaf.grad_fn is not None]


def inputs_of(node: Node) -> list[Node]:
    return [earlier for earlier, _ in node.next_functions if earlier is not None]


def upstream(roots: Iterable[Node], stops_at: Callable[[Node], bool] = lambda node: False) -> Iterator[Node]:
    """Each of the roots and of the nodes that they are computed from, once."""
    pending, seen = [*roots], set()
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            yield node
            pending += [] if stops_at(node) else inputs_of(node)


def heaviest(terms: list[Node], loss: Any) -> list[Node]:
    """The terms that have the largest weight in a loss."""
    if not (terms and isinstance(loss, Tensor) and loss.numel() == 1):
        return terms
    gradients = torch.autograd.grad(loss, [GradientEdge(term, 0) for term in terms], retain_graph=True)
    weights = [float(gradient.sum()) for gradient in gradients]
    return [term for term, weight in zip(terms, weights) if weight > 0.75 * max(weights)]  # label smoothing lowers one
