"""Shows the user's step the tensors of one client while the module holds those of a vectorized group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_fed._lightning.patches import Patch
from lightning_fed.features.vectorized.purity import Unreadable
from lightning_fed.federation.clients.values import is_constant
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize
from lightning_fed.second_pass import logging_by

Place = tuple[dict[str, Any], str]  # where a module holds a tensor: a dictionary and a name in it
LogCall = tuple[Any, partial[None]]  # a logged value, and the rest of the call of `self.log`


class ClientView:
    """Substitutes ``tensors``, the parameters and buffers that each client has of its own."""

    def __init__(self, local: LocalStep) -> None:
        self.local, self.module = local, local.module
        self.tensors = [tensor for rows in local.bank.matrices for tensor in rows.tensors]
        self._places = [places_of(tensor, self.module) for tensor in self.tensors]
        self._recurrent = [part for part in self.module.modules() if isinstance(part, nn.RNNBase)]

    def check_places(self) -> None:
        """Raise CannotVectorize if the module no longer has a tensor under its first name."""
        for owner, name in (place for places in self._places for place in places):
            if name not in owner:
                raise CannotVectorize(f"has moved a layer's {name!r} during the fit, as pruning does")

    @contextmanager
    def showing(
        self, tensors: Sequence[Tensor], context: dict[str, Tensor], batch_values: dict[int, list[Any]] | None = None
    ) -> Iterator[list[LogCall]]:
        """Inside, the module has these tensors and this ``client_context``, and ``self.log`` appends to a list.

        ``batch_values`` has each client's last result of a metric, by the id of the metric.
        """
        entries: list[tuple[dict[str, Any], str, Any]]
        entries = [(owner, name, tensor) for places, tensor in zip(self._places, tensors) for owner, name in places]
        entries += [(vars(self.module), "client_context", context)] if context else []
        for layer in self._recurrent:  # it keeps a list of the weights that it has last used
            entries += [(vars(layer), name, [*vars(layer)[name]]) for name in ("_flat_weights", "_flat_weight_refs")]
        originals = [(owner, name, owner.get(name)) for owner, name, _ in entries]
        logged: list[LogCall] = []
        tags = [{name: x if is_constant(x) else Unreadable() for name, x in vars(own).items()} for own in self.tensors]
        for shown, own, attributes in zip(tensors, self.tensors, tags):
            shown.__class__, shown.__dict__ = type(own), {**attributes}
        for owner, name, value in entries:
            owner[name] = value
        self.local.logs.of_wave = True
        try:
            with logging_by(self.module, partial(record_log, logged, batch_values)):
                yield logged
            if torch._C._are_functorch_transforms_active() and [*map(vars, tensors)] != tags:  # Dynamo adds its own
                raise CannotVectorize("changes an attribute of a parameter or a buffer")
        finally:
            self.local.logs.of_wave = False
            for owner, name, value in originals:
                owner[name] = value

    def replaced(self, shown: Sequence[Tensor]) -> dict[int, Tensor]:
        """The tensors that the step has assigned in place of those shown, by their number."""
        now = [owner[name] for (owner, name), *_ in self._places]
        return {number: tensor for number, tensor in enumerate(now) if tensor is not shown[number]}


def record_log(
    logged: list[LogCall],
    batch_values: dict[int, list[Any]] | None,
    /,
    name: str,
    value: Any,
    *args: Any,
    **settings: Any,
) -> None:
    if isinstance(settings.get("batch_size"), Tensor):
        raise CannotVectorize(f"gives self.log({name!r}, ..., batch_size=...) a tensor instead of an int")
    if isinstance(value, Metric) and batch_values and id(value) in batch_values:
        logged.append((value, partial(replay_metric, [*batch_values[id(value)]], name, args, settings)))
        return
    if isinstance(value, Tensor):
        value = value.detach().clone()  # the step may go on with `loss += ...`
        value = value.reshape(()) if value.numel() == 1 else value
    logged.append((value, partial(replay_log, name, args, settings)))


def replay_log(name: str, args: tuple[Any, ...], settings: dict[str, Any], local: LocalStep, values: Any) -> None:
    local.logs.log(name, values, *args, **settings)


def replay_metric(
    each: list[Any], name: str, args: tuple[Any, ...], settings: dict[str, Any], local: LocalStep, metric: Metric
) -> None:
    are_scalars = all(isinstance(value, Tensor) and value.numel() == 1 for value in each)
    with Patch(metric, "_forward_cache", torch.stack(each).flatten() if are_scalars else each[-1]):
        local.logs.log(name, metric, *args, **settings)


def places_of(tensor: Tensor, module: nn.Module) -> list[Place]:
    """Where a module holds a parameter or a buffer; tied weights are in several places."""
    owners: list[dict[str, Any]] = [owner for part in module.modules() for owner in (part._parameters, part._buffers)]
    return [(owner, name) for owner in owners for name, value in owner.items() if value is tensor]
