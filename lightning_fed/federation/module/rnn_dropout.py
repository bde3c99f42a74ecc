"""Dropout between the layers of an RNN on a GPU, with torch's generator instead of cuDNN's.

cuDNN keeps its own random state, which torch rebuilds, with a host synchronization, whenever the generator has been
seeded: here at every local step. Keeping that state is no alternative. It cannot be saved, and a client's masks would
depend on the clients before it. So cuDNN runs one layer at a time, without dropout.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from typing import Any

import torch
from torch import Tensor, nn

OPERATORS = ("lstm", "gru", "rnn_tanh", "rnn_relu")
OVERLOADS = ("input", "data")  # for padded and packed sequences


@contextmanager
def layerwise_rnn_dropout(module: nn.Module, dispatch_key: str = "AutogradCUDA") -> Iterator[None]:
    """Replace torch's RNN kernels if the module needs it. The module itself, its copies and exports are unchanged."""
    if not any(isinstance(layer, nn.RNNBase) and layer.dropout for layer in module.modules()):
        yield
        return
    with torch.library._scoped_library("aten", "IMPL") as kernels:
        for name, overload in product(OPERATORS, OVERLOADS):
            operator = getattr(getattr(torch.ops.aten, name), overload)
            kernels.impl(operator, partial(_run_layers, operator), dispatch_key, allow_override=True)
        yield


def _run_layers(operator: Any, x: Tensor, *args: Any) -> Any:
    kernel = partial(operator._op_dk, torch.DispatchKey.CompositeImplicitAutograd)  # torch's own, which selects cuDNN
    batch_sizes = args[:1] if operator._overloadname == "data" else ()
    hidden, weights, has_biases, num_layers, dropout, is_training, *layout = args[len(batch_sizes) :]
    if not (is_training and dropout):
        return kernel(x, *args)
    is_lstm, per_layer, finals = not isinstance(hidden, Tensor), len(weights) // num_layers, []
    initials = zip(*(state.chunk(num_layers) for state in hidden)) if is_lstm else hidden.chunk(num_layers)
    for layer, initial in enumerate(initials):
        own = weights[layer * per_layer : (layer + 1) * per_layer]
        x = nn.functional.dropout(x, dropout) if layer else x
        x, *final = kernel(x, *batch_sizes, initial, own, has_biases, 1, 0.0, True, *layout)
        finals.append(final)
    return x, *map(torch.cat, zip(*finals))
