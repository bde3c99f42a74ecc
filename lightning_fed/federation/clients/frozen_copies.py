"""Supports code that resets a frozen submodule by assignment, as in ``self.teacher = deepcopy(self.student)``.

Per-client state is bound to the original tensors. The original submodule therefore stays, and takes the copy's values.
"""

from __future__ import annotations

from collections.abc import Set
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.clients.values import equal
from lightning_fed.module_state.tensor_subclasses import is_sharded

INTERNAL = vars(nn.Module()).keys() - {"training"}


def adopt_copy(parent: nn.Module, name: str, original: nn.Module, known: Set[int]) -> None:
    """Undo a replacement but keep its tensors' values, if it differs in nothing else.

    Args:
        parent: the owner of the submodule.
        name: the submodule's attribute name.
        original: the submodule at the start of the fit.
        known: the ids of all submodules before the step. Assigning one of them makes an alias, not a copy.
    """
    new = parent._modules.get(name)
    if new is None or id(original) not in known or not known.isdisjoint(map(id, new.modules())):
        return
    if _layout(new) != _layout(original) or not equal(_attributes(new), _attributes(original)):
        return
    with torch.no_grad():
        for target, source in zip(_tensors(original).values(), _tensors(new).values()):
            target.copy_(source)
    parent._modules[name] = original


def is_never_trained(part: nn.Module, module: Any) -> bool:
    """Whether a submodule requires gradients, but is in no optimizer of the module's Trainer."""
    held = held_by(module.trainer.optimizers)
    return any(each.requires_grad for each in part.parameters()) and held.isdisjoint(part.parameters())


def adopt_snapshot(parent: nn.Module, name: str, original: nn.Module, known: Set[int], for_good: bool) -> None:
    """Like :func:`adopt_copy` for such a submodule. The original returns, frozen, only ``for_good``."""
    new = parent.get_submodule(name)
    with ExitStack() as undo:
        for parameter in (*original.parameters(), *new.parameters()):
            undo.callback(parameter.requires_grad_, parameter.requires_grad)
            parameter.requires_grad_(False)
        adopt_copy(parent, name, original, known)
    if not for_good:
        parent._modules[name] = new
    elif parent._modules[name] is original:
        original.requires_grad_(False)
        rank_zero_warn(
            f"A hook has replaced the submodule {name!r} by one that no optimizer holds, so it is frozen. If that is "
            "intended, call requires_grad_(False) on it. To train it, copy the weights with load_state_dict instead."
        )


def adopt_parameter(owner: nn.Module, name: str, original: nn.Parameter, module: Any, for_good: bool) -> None:
    """The same for a single parameter, such as statistics in a ``ParameterDict``, unless that freezes a trained one."""
    freezes = original in held_by(module.trainer.optimizers) and not owner.get_parameter(name).requires_grad
    if not freezes and _copy_back(owner, name, original, module) and for_good:
        _put_back(owner, name, original, module)


def adopt_assigned(owner: nn.Module, name: str, original: nn.Parameter, module: Any) -> None:
    """For a step's ``self.codebook = nn.Parameter(...)``."""
    if is_sharded(original):  # FSDP shows the gathered one
        return
    if _copy_back(owner, name, original, module):
        if not owner.get_parameter(name).requires_grad:
            original.requires_grad_(False)
        _put_back(owner, name, original, module)
    else:
        rank_zero_warn(
            f"A training step has replaced the parameter {type(owner).__name__}.{name}, so the clients of a rank share "
            "the new one, and it is not averaged. Keep its shape, and assign to its `.data`."
        )


def _put_back(owner: nn.Module, name: str, original: nn.Parameter, module: Any) -> None:
    owner._parameters[name] = original
    if original.requires_grad and original in held_by(module.trainer.optimizers):
        rank_zero_warn(
            f"A step or hook has assigned a new parameter to {type(owner).__name__}.{name}. The original takes its "
            "values and, unlike in plain Lightning, stays in the optimizer: its gradient counts for clipping, and "
            "steps that do not assign it train it. If that is not intended, leave it out of the optimizer."
        )


def _copy_back(owner: nn.Module, name: str, original: nn.Parameter, module: Any) -> bool:
    """Give a parameter the values of its replacement, unless that has another layout, is tied or is trained."""
    new = owner._parameters[name]
    assert new is not None
    is_alike = (new.shape, new.dtype) == (original.shape, original.dtype)
    uses = [each for _, each in module.named_parameters(remove_duplicate=False) if each is new or each is original]
    if fits := is_alike and len(uses) == 1 and new not in held_by(module.trainer.optimizers):
        original.data.copy_(new.data.clone())  # it may be a view of the original
    return fits


def _tensors(module: nn.Module) -> dict[str, Tensor]:
    return dict([*module.named_parameters(), *module.named_buffers()])


def _layout(module: nn.Module) -> list[Any]:
    tensors = [(name, tensor.shape, tensor.dtype, tensor.requires_grad) for name, tensor in _tensors(module).items()]
    return [*map(type, module.modules()), *tensors]


def _attributes(module: nn.Module) -> list[dict[str, Any]]:
    return [{key: _comparable(x) for key, x in vars(part).items() if key not in INTERNAL} for part in module.modules()]


def _comparable(value: Any) -> Any:
    """A plain list of torch's layers without tensors, such as dropout, in a form that equals that of its copy."""
    layers = value if type(value) in (list, tuple) else ()
    are_plain = all(type(each).__module__.startswith("torch.nn.modules.") and not _tensors(each) for each in layers)
    return [(type(each), _attributes(each)) for each in layers] if layers and are_plain else value
