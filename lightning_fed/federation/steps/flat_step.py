"""Steps an elementwise optimizer on pieces of the client's row instead of on each parameter.

On a CPU, torch's optimizers make about ten calls per parameter. Joining small parameters saves most of these calls,
and cutting very large ones avoids temporary tensors of their size.

``optimizer.state`` keeps its usual form: each parameter's entries are views of the flat ones.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors
from torch.optim import SGD, Optimizer

from lightning_fed.federation.clients.parameters import has_duplicates
from lightning_fed.federation.clients.rows import Rows
from lightning_fed.federation.clients.training_states import COUNTS
from lightning_fed.federation.steps.direct_calls import Closure
from lightning_fed.federation.steps.optimizer_trials import copy_for, is_of_torch, trial
from lightning_fed.module_state.shared_values import parameters_of

SMALL, PIECE = 2**16, 2**20  # elements up to which parameters are joined, and above which one is cut
# Odd sizes: kernels treat the elements after the last full SIMD vector separately, and may round them differently.
TRIAL_SHAPES = [(7, 5), (15,), (3, 3, 3), (13,), (5, 5), (11,), (19, 17)]

State = dict[str, Tensor]


@dataclass
class Span:
    """Adjacent parameters of one group: several small ones, or one that is cut into pieces."""

    parameters: list[Tensor]
    start: int
    stop: int
    pieces: list[nn.Parameter] = field(default_factory=list)

    def flat_state(self, state: dict[Tensor, State]) -> State | None:
        """Each entry as one vector, with one element per parameter for counts; None if the parameters' differ."""
        states = [state.get(parameter, {}) for parameter in self.parameters]
        if not states[0] or any(other.keys() != states[0].keys() for other in states):
            return None
        flat = {}
        for key in states[0]:
            values, is_count = [own[key] for own in states], key in COUNTS
            if not all(type(value) is Tensor for value in values):
                return None
            base = values[0].view(-1) if len(values) == 1 and values[0].is_contiguous() else values[0]._base
            is_flat = base is not None and base.shape == (len(values) if is_count else self.stop - self.start,)
            if base is None or not is_flat or (len(values) > 1 and any(value._base is not base for value in values)):
                base = torch.cat([value.reshape(-1) for value in values])
                for own, view in zip(states, _unflatten_dense_tensors(base, values)):
                    own[key] = view
            if is_count and len({*base.tolist()}) > 1:
                return None
            flat[key] = base
        return flat


class FlatStep:
    """The step of one of torch's optimizers for the bound client; see :func:`flat_step`."""

    def __init__(self, optimizer: Optimizer, rows: Rows, piece: int = PIECE) -> None:
        self.optimizer, self._rows, self._piece = optimizer, rows, piece
        self._copy = copy_for(optimizer, [])
        self._members = members_of(optimizer)
        self._spans = [[*self._spans_of(group["params"])] for group in optimizer.param_groups]
        in_rows = {*map(id, rows.tensors)}
        self._others = [[p for p in group["params"] if id(p) not in in_rows] for group in optimizer.param_groups]

    def _spans_of(self, parameters: list[Tensor]) -> Iterator[Span]:
        wanted, sizes = {*map(id, parameters)}, [like.numel() for like in self._rows.templates]
        spans: list[Span] = []
        for tensor, size, stop in zip(self._rows.tensors, sizes, accumulate(sizes)):
            if id(tensor) in wanted:
                if not spans or spans[-1].stop != stop - size or stop - spans[-1].start > min(SMALL, self._piece):
                    spans.append(Span([], stop - size, stop))
                spans[-1].parameters.append(tensor)
                spans[-1].stop = stop
        for span in spans:
            span.pieces = [
                nn.Parameter(self._rows.bound.new_empty(0)) for _ in range(span.start, span.stop, self._piece)
            ]
            yield span

    def is_current(self) -> bool:
        """Whether the optimizer still has the same parameters, and they are in the same rows."""
        return self._members == members_of(self.optimizer) and not self._rows.is_released

    def __call__(self, closure: Closure) -> Any:
        loss = closure()
        if self._rows.is_released:  # the step has unfrozen parameters
            return type(self.optimizer).step.__wrapped__(self.optimizer, lambda: loss)  # type: ignore[attr-defined]
        self._rows.take_over()
        optimizer, copy = self.optimizer, self._copy
        copy.param_groups, copy.state = [], defaultdict(dict)
        flat: list[tuple[Span, State]] = []
        whole: list[Tensor] = []
        with torch.no_grad():
            for group, spans, others in zip(optimizer.param_groups, self._spans, self._others):
                pieces, left = [], [*others]
                for span in spans:
                    if (state := self._prepare(span)) is None:
                        left += span.parameters
                    else:
                        pieces += span.pieces
                        flat.append((span, state))
                copy.param_groups.append({**group, "params": pieces + left})
                whole += left
            copy.state.update(
                {parameter: optimizer.state[parameter] for parameter in whole if parameter in optimizer.state}
            )
            type(copy).step.__wrapped__(copy)  # type: ignore[attr-defined]
            optimizer.state.update({parameter: copy.state[parameter] for parameter in whole if parameter in copy.state})
            for span, state in flat:
                for key in COUNTS & state.keys():
                    state[key].copy_(copy.state[span.pieces[0]][key])
                for piece in span.pieces:
                    piece.data, piece.grad = piece.new_empty(0), None
                torch.autograd.graph.increment_version(span.parameters)
        copy.state.clear()
        return loss

    def _prepare(self, span: Span) -> State | None:
        """Give the pieces their weights, gradients and state. None: the parameters must be stepped one by one."""
        gradients: list[Any] = [parameter.grad for parameter in span.parameters]
        if len(span.parameters) == len(span.pieces) or any(g is None or g.is_sparse for g in gradients):
            return None
        if (state := span.flat_state(self.optimizer.state)) is None:
            return None
        row, gradient = self._rows.bound, _flatten_dense_tensors(gradients)
        for piece, start in zip(span.pieces, range(0, span.stop - span.start, self._piece)):
            stop = min(start + self._piece, span.stop - span.start)
            piece.data = row[span.start + start : span.start + stop]
            piece.grad = gradient[start:stop]
            self._copy.state[piece] = {
                key: value[0].clone() if key in COUNTS else value[start:stop] for key, value in state.items()
            }
        return state


def members_of(optimizer: Optimizer) -> list[list[int]]:
    return [[*map(id, group["params"])] for group in optimizer.param_groups]


def flat_step(optimizer: Optimizer, rows: Rows) -> FlatStep | None:
    """The flat step, if a trial shows that it gives the same bits as the optimizer's own."""
    is_cheap = isinstance(optimizer, SGD)  # its three calls per parameter cost no more than joining the gradients
    is_special = any(
        each.get("fused") or each.get("differentiable") or has_duplicates(each) for each in optimizer.param_groups
    )
    is_plain = type(rows) is Rows and rows.bound.is_cpu and all(like.numel() for like in rows.templates)
    if not (is_of_torch(optimizer) and is_plain) or is_special or is_cheap:
        return None
    templates = [[*map(rows.bound.new_empty, TRIAL_SHAPES)] for _ in optimizer.param_groups]
    try:
        copies = trial(optimizer, templates, steps=4), trial(optimizer, templates, step_of=step_in_pieces, steps=4)
    except (RuntimeError, TypeError, ValueError):  # it needs a closure, matrices or sparse gradients
        return None
    return FlatStep(optimizer, rows) if all(map(torch.equal, *map(weights_and_state, copies))) else None


def step_in_pieces(optimizer: Optimizer) -> Callable[[], Any]:
    rows = Rows(parameters_of(optimizer), 1)
    rows.bind_row(0)
    return partial(FlatStep(optimizer, rows, piece=128), lambda: None)


def weights_and_state(optimizer: Optimizer) -> list[Tensor]:
    return [value for weight in parameters_of(optimizer) for value in (weight, *optimizer.state[weight].values())]
