"""The base of strategies whose clients train shallower copies of the global network."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fnmatch import filter as matching
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checks.settings import listed_patterns
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.submodels.submodel import MaskedStrategy, Part

NORMALIZED = (".original", ".original1", "_orig", "_v")  # parameters of weight and spectral normalization


class DepthStrategy(MaskedStrategy):
    """Base class of depth scaling: a block that a client lacks passes its input on.

    Args:
        skipped: for each group of clients, name patterns of the submodules that it lacks, such as
            ``[[], ["layer4.1"], ["layer?.1"]]``. Client i is in group ``i % len(skipped)``. By default all have all.
        **submodel: see :class:`~lightning_fed.strategies.submodels.submodel.SubModelStrategy`.
    """

    def __init__(self, *, skipped: list[list[str]] | None = None, **submodel: Any) -> None:
        if not (skipped is None or isinstance(skipped, (list, tuple))):
            raise ValueError(f"skipped={skipped!r} must list the blocks of each group, such as [[], ['layer4.1']].")
        super().__init__(**submodel)
        self.skipped = [listed_patterns(group, "skipped") for group in skipped or [[]]]
        if any(self.skipped):
            self.require_global_evaluation()

    def prepare(self, module: nn.Module) -> None:
        names = [name for name, _ in module.named_modules() if name]
        for pattern in (each for group in self.skipped for each in group if not matching(names, each)):
            raise ValueError(f"skipped={pattern!r} matches no submodule. Use names such as {names[-3:]}.")
        self._absent = [{name for each in group for name in matching(names, each)} for group in self.skipped]
        for absent in self._absent:  # a skipped block includes its layers
            absent -= {name for name in absent if is_inside(name, absent)}
        self._blocks = sorted(set().union(*self._absent))
        self._was_bypassed: dict[str, bool] = {}
        for block in self._blocks:
            if all(is_inside(f"{block}.", absent) for absent in self._absent[: self.num_clients]):
                raise ValueError(f"All clients skip {block!r}, so it would stay untrained. Begin skipped with [].")

    def absent_at(self, client: int) -> set[str]:
        """The names of the blocks that a client lacks."""
        return self._absent[client % len(self._absent)]

    def select(self, client: int) -> Part:
        part = self.whole()
        for name, mask in (self.parameters_in(part.received) | self.buffers_in(part.buffers)).items():
            mask.fill_(not is_inside(name, self.absent_at(client)))
        return part

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        if not self._blocks:
            return {}
        skips = torch.tensor([[block in self.absent_at(client) for block in self._blocks] for client in clients])
        return super().context(clients, slots) | {"skips": skips.to(self.bank.placement.compute)}

    def masked_parameters(self, context: dict[str, Tensor]) -> dict[str, Tensor]:
        """A skipped block still runs, so a weight that is divided by its norm has ones instead of zeros."""
        parameters, masks = super().masked_parameters(context), self.parameters_in(context["mask"])
        return parameters | {name: parameters[name] + ~masks[name] for name in masks if name.endswith(NORMALIZED)}

    @property
    def changes_loss(self) -> bool:
        return any(self.skipped)

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        assert self.lightning_module is not None
        bypasses = [*map(Bypass, self._blocks, context["skips"])]
        with Patches() as hooks:
            for bypass in bypasses:
                block = self.lightning_module.get_submodule(bypass.name)
                hooks.set(block, "forward", bypass.around(block.forward))
                hooks.enter_context(block.register_forward_pre_hook(bypass.before, with_kwargs=True))
                hooks.enter_context(block.register_forward_hook(bypass.after))
            output = super().run_training_step(step, batch, context)
        for bypass in bypasses if output is not None else ():
            self._was_bypassed[bypass.name] = bypass.has_run or self._was_bypassed.get(bypass.name, False)
        return output

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        if missed := [name for name, has_run in self._was_bypassed.items() if not has_run]:
            self._was_bypassed.update(dict.fromkeys(missed, True))
            rank_zero_warn(
                f"No step has called {missed[:3]} as block(x), so clients that lack them compute with zero weights "
                "instead of skipping them. In skipped, name blocks that are called and keep the shape of their input."
            )
        super().mix(rows, exchange)


class Bypass:
    """Hooks that replace a block's output with its input if ``skips``; a tensor, so that clients can be vectorized."""

    def __init__(self, name: str, skips: Tensor) -> None:
        self.name, self.skips = name, skips
        self.is_hooked = self.has_run = False

    def around(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """A closure, since a new ``partial`` in each step would recompile a compiled network."""
        return lambda *args, **kwargs: self.forward(original, *args, **kwargs)

    def forward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The same for ``block.forward(x)``, which runs no hooks."""
        if self.is_hooked or not isinstance(x := next(iter((*args, *kwargs.values())), None), Tensor):
            return original(*args, **kwargs)
        self.input, output = x.clone(), original(*args, **kwargs)
        return self.after(None, args, output) if getattr(output, "shape", None) == x.shape else output

    def before(self, block: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.is_hooked = True
        self.input = (*args, *kwargs.values())[0].clone()  # the block may overwrite it

    def after(self, block: nn.Module | None, args: tuple[Any, ...], output: Any) -> Tensor:
        if not isinstance(output, Tensor) or output.shape != self.input.shape:
            raise ValueError(f"The block {self.name!r} changes the shape of its input. Remove it from skipped.")
        self.is_hooked, self.has_run = False, True
        return torch.where(self.skips, self.input, output)


def is_inside(name: str, blocks: set[str]) -> bool:
    """Whether a tensor or layer belongs to one of the blocks."""
    return any(name.startswith(f"{block}.") for block in blocks)
