"""A network cut into blocks, without a change to its code: hooks stop the gradient where a block ends."""

from __future__ import annotations

import copy
import difflib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

Shape = tuple[int, ...]


class Block(NamedTuple):
    """A module of the network.

    Attributes:
        name: its path in the network.
        takes: the shape of its input, without the batch.
        gives: of its output.
    """

    name: str
    takes: Shape
    gives: Shape


@contextmanager
def cut(network: nn.Module, names: Sequence[str], learn: Callable[[int, Tensor, Tensor], None]) -> Iterator[None]:
    """Inside, no gradient comes back from behind these modules.

    Args:
        network: whose modules.
        names: of the modules.
        learn: called with a module's place in the list, its input and its output, before the network goes on.
    """

    def hook_of(number: int) -> Callable[..., Tensor]:
        def hook(module: nn.Module, inputs: Any, h: Tensor) -> Tensor:
            learn(number, inputs[0], h)
            return h.detach().clone()  # the next layer may work in place

        return hook

    handles = [network.get_submodule(name).register_forward_hook(hook_of(k)) for k, name in enumerate(names)]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def find_blocks(network: nn.Module, names: Sequence[str] | None, input_shape: Sequence[int]) -> list[Block]:
    """The blocks of a network, in the order in which it calls them.

    Args:
        network: any.
        names: of its blocks; None are the modules of timm's ``feature_info``, or the children of an ``nn.Sequential``,
            as far as they have weights.
        input_shape: of one sample, with which the network is tried.

    Raises:
        ValueError: if there are fewer than two, one does not exist or is not called once, the network cannot take the
            sample, or its channels come last.
    """
    names = default_names(network) if names is None else names
    modules = dict(network.named_modules())
    for name in names:
        if name not in modules or not name:
            near = difflib.get_close_matches(str(name), list(modules), n=3, cutoff=0.0)
            raise ValueError(f"blocks: {type(network).__name__} has no module {name!r}. The closest names are {near}.")
    if len(names) < 2:
        raise ValueError(
            f"blocks={list(names)} are too few in {type(network).__name__} for local learning: name two or more of "
            "its modules. Blocks are detected automatically in an nn.Sequential of modules with weights and in timm "
            "models with feature_info."
        )
    if getattr(network, "output_fmt", "NCHW") == "NHWC":
        name = type(network).__name__
        raise ValueError(f"{name} has its channels last, which auxiliary networks do not support: use another network.")
    return tried(network, names, input_shape)


def default_names(network: nn.Module) -> list[str]:
    """The modules with weights among those that the network itself calls its stages."""
    modules = dict(network.named_modules())
    stages = [stage["module"] for stage in getattr(network, "feature_info", [])]
    if not stages and isinstance(network, nn.Sequential):
        stages = [name for name, _ in network.named_children()]
    return [name for name in stages if any(weight.dim() > 1 for weight in modules[name].parameters())]


@torch.no_grad()
def tried(network: nn.Module, names: Sequence[str], input_shape: Sequence[int]) -> list[Block]:
    """Call a copy of the network, and see what its blocks take and give."""
    found: list[Block] = []
    trial = copy.deepcopy(network).eval()  # running statistics stay as they are

    def hook_of(name: str) -> Callable[..., None]:
        def hook(module: nn.Module, inputs: tuple[Tensor, ...], h: Any) -> None:
            if not isinstance(h, Tensor):
                raise ValueError(f"blocks: {name!r} returns a {type(h).__name__}, not one tensor: name other modules.")
            found.append(Block(name, tuple(inputs[0].shape[1:]), tuple(h.shape[1:])))

        return hook

    for name in names:
        trial.get_submodule(name).register_forward_hook(hook_of(name))
    try:
        trial(torch.zeros(1, *input_shape, device=next(trial.parameters()).device))
    except RuntimeError as error:
        name = type(network).__name__
        raise ValueError(f"input_shape={list(input_shape)} is not a valid input shape for {name}: {error}") from error
    called = [block.name for block in found]
    if called != list(names):
        raise ValueError(
            f"blocks={list(names)}, but {type(network).__name__} calls {called}: name modules that it calls once each, "
            "in their order."
        )
    return found
