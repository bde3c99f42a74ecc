"""Attributes that are views of a weight. They stay behind when the weight moves to a client's row."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from torch import Tensor, nn

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.objects import has_dict, is_ours, is_plain_object, parts_in

ENTRIES = 16  # of a collection that are examined
OF_TORCH = {*vars(nn.Module())}


def watch_weight_views(trainer: Trainer, patches: Patches) -> None:
    """Examine the module now and after the hooks at both ends of each epoch, until there is a warning."""
    has_warned = warn_of_weight_views(trainer.lightning_module)

    def examine(run_hooks: Callable[[], None]) -> None:
        nonlocal has_warned
        run_hooks()
        has_warned = has_warned or warn_of_weight_views(trainer.lightning_module)

    for name in ("on_advance_start", "on_advance_end"):
        patches.wrap(trainer.fit_loop, name, examine)


def warn_of_weight_views(module: nn.Module, values: Iterable[tuple[str, Any]] | None = None) -> bool:
    """Examine some named values, by default the attributes of the module's own layers; True if it has warned."""
    parts = parts_in(named := dict(values or attributes(module)), lambda part: part is named or is_searched(part), 4)
    found = [(".".join(map(str, keys)), each) for keys, part in parts if keys for each in detached_tensors(part)]
    weights = {storage_of(weight) for weight in (module.parameters() if found else ()) if weight.requires_grad} - {0}
    if names := [name for name, tensor in found if storage_of(tensor) in weights]:
        rank_zero_warn(
            f"{names[0]!r} keeps a view of a weight, as from detach(), .data or state_dict(). It does not follow "
            "training, because each client has its own storage. Keep the parameter itself, or a clone."
        )
    return bool(names)


def is_searched(part: Any) -> bool:
    """Whether it is a short collection, or a helper such as one that keeps a moving average."""
    if type(part) in (dict, list, tuple):  # a subclass may have no length
        return 0 < len(part) <= ENTRIES
    return has_dict(part) and is_plain_object(part) and not is_ours(type(part))


def separate_views(module: nn.Module, replaced: Sequence[Tensor]) -> None:
    """Give attributes that keep these parts of a row their own memory, as after ``kept, w.data = w.data, new``."""
    addresses = {*map(Tensor.data_ptr, replaced)}
    for _, value in attributes(module):
        for tensor in detached_tensors(value, ENTRIES + len(replaced)):
            if storage_of(tensor) and tensor.data_ptr() in addresses:
                tensor.data = tensor.clone()


def attributes(module: nn.Module) -> Iterator[tuple[str, Any]]:
    """Without layers whose hooks recompute their weights, as spectral normalization does."""
    for path, layer in module.named_modules():
        for name, value in () if layer._forward_pre_hooks else vars(layer).items():
            if name not in OF_TORCH:
                yield f"{path}.{name}".lstrip("."), value


def detached_tensors(value: Any, limit: int = ENTRIES) -> list[Tensor]:
    entries = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    return [each for each in islice(entries, limit) if type(each) is Tensor and not each.requires_grad]


def storage_of(tensor: Tensor) -> int:
    """The address of its memory; 0 if it has none of its own, like sparse, lazy and sharded tensors."""
    try:
        return tensor.untyped_storage().data_ptr() if type(tensor) in (Tensor, nn.Parameter) else 0
    except (RuntimeError, NotImplementedError):
        return 0
