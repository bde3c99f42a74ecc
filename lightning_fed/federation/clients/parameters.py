"""Selects the parameters that form a row."""

from __future__ import annotations

import difflib
import fnmatch
from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_fed.federation.clients.shared_memory import check_apart


def trainable_parameters(module: nn.Module, with_frozen: bool = False) -> dict[str, nn.Parameter]:
    """The parameters that form a row, by name, in ``module.parameters()`` order.

    Args:
        module: whose parameters.
        with_frozen: also those with ``requires_grad=False``, for they may be unfrozen during the fit.

    Raises:
        ValueError: if there is none, or if one is complex.
    """
    lazy = [name for name, parameter in module.named_parameters() if is_lazy(parameter)]
    if lazy:
        raise ValueError(
            f"{lazy[0]!r} of {type(module).__name__} is a lazy parameter, but its shape is needed to allocate the "
            "client models. To initialize it, run one forward pass in configure_model or __init__."
        )
    check_apart(module)
    parameters = {
        name: parameter
        for name, parameter in module.named_parameters()
        if parameter.requires_grad or (with_frozen and parameter.is_floating_point())
    }
    if not parameters:
        raise ValueError(
            f"{type(module).__name__} has no parameter with requires_grad=True, so there is nothing to federate: "
            "unfreeze the parts that clients should train."
        )
    if found := [name for name, parameter in parameters.items() if parameter.is_complex()]:
        raise ValueError(
            f"{found[0]!r} of {type(module).__name__} is {parameters[found[0]].dtype}, but complex parameters are not "
            "supported. Use a real parameter of shape [..., 2], and call torch.view_as_complex on it in `forward`."
        )
    return parameters


def names_like(patterns: Sequence[str], names: Sequence[str], setting: str) -> set[str]:
    """The names of parameters that some patterns such as ``"head.*"`` match.

    Raises:
        ValueError: for a pattern that matches none, with the names that come nearest.
    """
    found: set[str] = set()
    for pattern in patterns:
        matched = fnmatch.filter(names, pattern)
        if not matched:
            near = difflib.get_close_matches(pattern, names, n=3, cutoff=0.0)
            raise ValueError(
                f"{setting}={pattern!r} matches none of the trainable parameters: the nearest names are {near}. "
                "Patterns are whole names, in which * stands for anything: 'head.*'."
            )
        found.update(matched)
    return found


def held_by(optimizers: Iterable[Optimizer]) -> set[Tensor]:
    """The parameters of some optimizers."""
    return {each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]}


def has_duplicates(group: dict[str, Any]) -> bool:
    """Whether a parameter group lists a parameter twice, which its optimizer then steps twice."""
    return len({*map(id, group["params"])}) < len(group["params"])
