"""Shards a network with FSDP2, block by block. Importing FSDP takes a second, so the functions that need it do so."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def shard_blocks(module: nn.Module, mesh: DeviceMesh) -> None:
    """Shard each block of a module, and then its remaining parameters. All ranks must have the same weights.

    No weights stay gathered after a forward pass, because many passes have no backward pass that would free them.
    """
    from torch.distributed.fsdp import fully_shard

    uses = parameter_uses(module)
    # A frozen parameter that is also a buffer, as in CrossEntropyLoss(self.weights), stays whole.
    constants = {each for each in uses.keys() & {*module.buffers()} if not each.requires_grad}
    # A DiT calls the embedding of its first block from outside of that block.
    opened = [
        network.get_submodule("transformer_blocks.0")
        for network in module.modules()
        if type(network).__name__ == "DiTTransformer2DModel"
    ]
    for block in [*blocks_of(module)]:
        is_tied = any(count < uses[parameter] for parameter, count in parameter_uses(block).items())
        if not is_tied and block not in opened:
            block.register_forward_hook(copy_views)
            fully_shard(block, mesh=mesh, reshard_after_forward=True, ignored_params=constants)
    fully_shard(module, mesh=mesh, reshard_after_forward=True, ignored_params=constants)


def copy_views(block: nn.Module, inputs: Any, output: Any) -> Any:
    """A forward hook. Writing into a view would remove the hook that gathers the weights for the backward pass."""
    if type(output) is tuple:
        return tuple(copy_views(block, inputs, inner) for inner in output)
    return output.clone() if isinstance(output, Tensor) and output.requires_grad and output._is_view() else output


def blocks_of(module: nn.Module, is_in_block: bool = False) -> Iterator[nn.Module]:
    """The members of every ``ModuleList`` and ``Sequential``, inner ones first; within a block, no single layers."""
    for child in module.children():
        is_listed = isinstance(module, (nn.ModuleList, nn.Sequential))
        is_callable = type(child).forward is not nn.Module.forward
        is_composite = sum(map(has_parameters, child.children())) > 1
        is_block = is_listed and is_callable and (is_composite if is_in_block else has_parameters(child))
        yield from blocks_of(child, is_in_block or is_block)
        if is_block:
            yield child


def has_parameters(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None


def parameter_uses(module: nn.Module) -> Counter[nn.Parameter]:
    """Under how many names a module has each of its parameters."""
    return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))


def sharded_parts(module: nn.Module) -> list[Any]:
    """The module and those of its submodules that gather their weights when they are called."""
    from torch.distributed.fsdp import FSDPModule

    return [part for part in module.modules() if isinstance(part, FSDPModule)]
