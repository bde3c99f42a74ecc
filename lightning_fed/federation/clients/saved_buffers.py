"""Matches a module's buffers with the columns of a checkpoint, whose fit may have added, resized or removed some."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping, Sequence

import torch
from torch import Tensor, nn

from lightning_fed.module_state.checksums import mark

Slot = tuple[nn.Module, str, Tensor]  # an owner, its name for the buffer, and the tensor in the rows


def as_saved(
    module: nn.Module,
    floating: bool,
    present: Sequence[tuple[str, Slot]],
    saved: Sequence[str] | None,
    shapes: Mapping[str, Sequence[int]],
    replaced: Container[str],
) -> tuple[list[str], list[Slot], dict[int, tuple[int, ...]]]:
    """The paths and slots of the saved columns, and by slot the mark of each buffer that a hook has resized.

    Args:
        module: which has loaded the checkpoint.
        floating: whether these are the float buffers.
        present: the paths and slots of its buffers. Tied ones have the same path.
        saved: the paths of the columns, if they are known.
        shapes: of the columns, by path.
        replaced: the paths of columns whose buffers had left the module.
    """
    slots, resized = list[Slot](), {}
    columns = [(path, shapes[path]) for path in saved or ()]
    matched = None if saved is None else _by_name(module, floating, present, columns, replaced)
    matched = present if matched is None else matched  # some were renamed, so they are restored by position
    for path, (owner, name, buffer) in matched:
        shape = torch.Size(shapes.get(path, buffer.shape))
        if path in replaced:
            buffer = buffer.clone() if shape == buffer.shape else buffer.new_zeros(shape)
            (owner := nn.Module()).register_buffer(name, buffer)
        elif shape != buffer.shape:
            resized[len(slots)], buffer = mark(buffer), buffer.new_zeros(shape)
        slots.append((owner, name, buffer))
    return [path for path, _ in matched], slots, resized


def _by_name(
    module: nn.Module,
    floating: bool,
    present: Sequence[tuple[str, Slot]],
    saved: Sequence[tuple[str, Sequence[int]]],
    replaced: Container[str],
) -> Sequence[tuple[str, Slot]] | None:
    """Later buffers are left out, and removed ones get a placeholder. None if a saved one is unknown."""
    unused, matched, layers = defaultdict[str, list[Slot]](list), [], dict(module.named_modules())
    for path, slot in present:
        unused[path].append(slot)
    for path, shape in saved:
        parent, _, name = path.rpartition(".")
        owner = layers.get(parent, module if path in replaced else nn.Module())
        if unused[path]:
            matched.append((path, unused[path].pop(0)))
        elif path in replaced or (name in owner._buffers and owner._buffers[name] is None):
            like = next(each for each in module.parameters() if each.is_floating_point())
            placeholder = torch.zeros(shape, dtype=like.dtype if floating else torch.int64, device=like.device)
            matched.append((path, (owner, name, placeholder)))
        else:
            return None
    return matched


def register_own_buffers(module: nn.Module, persistent: Mapping[str, bool], weights: Mapping[str, Tensor]) -> None:
    """Create the per-client buffers that a hook is going to register again, which a plain attribute would prevent."""
    layers = dict(module.named_modules())
    for path, is_persistent in persistent.items():
        parent, _, name = path.rpartition(".")
        if parent in layers and not hasattr(layers[parent], name):
            stored, device = weights.get(path), next(module.parameters()).device
            value = stored.to(device, copy=True) if isinstance(stored, Tensor) else None
            layers[parent].register_buffer(name, value, persistent=is_persistent)
