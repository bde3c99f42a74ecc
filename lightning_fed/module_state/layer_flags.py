"""Follows ``requires_grad`` and the layers' training modes, which the clients of a rank share."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from lightning_fed.module_state.objects import walk


class LayerFlags:
    """Postpones a change that follows a client's ``training_step``, so that it reaches all clients after their step."""

    def __init__(self, module: nn.Module) -> None:
        self._places: dict[str, tuple[Any, str]] = {name: (each, "training") for name, each in module.named_modules()}
        self._places |= {name: (each, "requires_grad") for name, each in module.named_parameters()}
        self._at_step: list[bool] = []
        self._after_forward: list[bool] = []
        self._in_steps: dict[str, tuple[bool, set[int]]] = {}  # the new value, and the clients that have set it
        self._postponed: dict[str, bool] = {}
        self._of_clients: dict[int, list[bool]] = {}  # after each one's `training_step` in this joint step
        self._of_steps: dict[str, bool] = {}  # those that steps have changed
        self._warned: set[str] = set()  # the kinds of flags

    def read(self) -> list[bool]:
        return [getattr(owner, name) for owner, name in self._places.values()]

    def write(self, flags: list[bool]) -> None:
        self._in_steps = {}
        for place, flag in zip(self._places.values(), flags):
            setattr(*place, flag)

    def restorer(self) -> Callable[[], None]:
        """A function that undoes the turns that follow."""
        flags, earlier = self.read(), copy.deepcopy((self._postponed, self._in_steps))
        of_clients = self._of_clients.copy()

        def restore() -> None:
            (self._postponed, self._in_steps), self._of_clients = earlier, of_clients
            for place, first, then in zip(self._places.values(), self._at_step, flags):
                if first == then:  # else an earlier client has changed it, or a phase that is over by now
                    setattr(*place, first)

        return restore

    def begin_step(self) -> None:
        self._at_step, self._after_forward, self._in_steps = self.read(), [], {}

    def run_alone(self, client: int, step: Callable[[], Any], is_repeated: bool, is_first: bool) -> Any:
        """Run a client's ``training_step`` without what other clients' have changed in this joint step.

        It does see a parameter that they have unfrozen in time for their own gradient. A second pass does not see the
        changes of the first either. A fit's first step sets up the module, so only its late unfreezing is hidden.
        """
        hidden = {name: flag for name, (flag, by) in self._in_steps.items() if is_repeated or client not in by}
        undone = {name for name, flag in hidden.items() if getattr(*self._places[name]) != flag}  # by a hook
        for name, flag in hidden.items():
            setattr(*self._places[name], not flag)
        before = self.read()
        try:
            output, after = step(), self.read()
        finally:
            for name, flag in hidden.items():
                is_trained = isinstance(owner := self._places[name][0], Tensor) and owner.requires_grad
                if flag or not is_trained or client in self._in_steps[name][1]:
                    setattr(*self._places[name], flag)
                elif name not in undone:
                    self._postponed[name] = flag  # freezing it before the backward pass would drop its gradient
        self._of_clients.setdefault(client, after)
        if after != before:
            trained = leaves_of(output)
            for (name, (owner, _)), first, old, new in zip(self._places.items(), self._at_step, before, after):
                is_unfrozen = new and isinstance(owner, Tensor)
                is_in_time = (owner in trained or owner.grad is not None) if is_unfrozen else is_first
                if first == old != new and not is_in_time:
                    self._in_steps.setdefault(name, (new, set()))[1].add(client)
        return output

    def is_hidden(self, name: str) -> bool:
        """Whether a step has changed a flag too late for its own gradient, so that this joint step ignores that."""
        return name in self._in_steps

    def after_forward(self) -> None:
        self._after_forward = self.read()

    def end_turn(self) -> None:
        """A hook that only undoes a change of this step is not postponed."""
        before, self._after_forward = self._after_forward, []
        if (flags := self.read()) != before:
            for name, first, old, new in zip(self._places, self._at_step, before, flags):
                if first == old != new:
                    self._postponed[name] = new
                    setattr(*self._places[name], old)

    def changes(self) -> dict[str, bool]:
        """The flags that steps have changed, as they are going to be after this one."""
        if (flags := self.read()) == self._at_step and not self._of_steps:
            return self._postponed
        pairs = zip(self._places, self._at_step, flags)
        return {name: new for name, old, new in pairs if old != new or name in self._of_steps} | self._postponed

    def _warn_of_disagreement(self) -> None:
        of_clients, self._of_clients = [*self._of_clients.values()], {}
        have_agreed = all(flags == of_clients[0] for flags in of_clients)
        for (name, (_, flag)), *flags in () if have_agreed else zip(self._places.items(), *of_clients):
            if len({*flags}) > 1 and flag not in self._warned:
                self._warned.add(flag)
                did = "frozen or unfrozen" if flag == "requires_grad" else "set the mode of"
                warnings.warn(
                    f"Only some clients have {did} {name!r} in a step, but the clients of a rank share its `{flag}`, "
                    "so the others train differently unless each step sets it. Change it for all alike: by global_step "
                    "or in an epoch hook, and not by the data.",
                    stacklevel=1,
                )

    def end_step(self) -> None:
        self._warn_of_disagreement()
        self.load(self._postponed)
        self._of_steps, self._postponed, self._in_steps = self._of_steps | self.changes(), {}, {}

    def state(self, is_validating: bool) -> dict[str, bool]:
        """What steps have changed. A resumed fit does not repeat that if a saved attribute says that it is done."""
        return {name: last if is_validating else getattr(*self._places[name]) for name, last in self._of_steps.items()}

    def load(self, flags: Mapping[str, bool]) -> None:
        for name in flags.keys() & self._places.keys():
            setattr(*self._places[name], flags[name])
            self._of_steps[name] = flags[name]


def leaves_of(output: Any) -> set[Tensor]:
    """The parameters to which the tensors in a step's output pass a gradient."""
    roots = [(0, each.grad_fn) for each in tree_leaves(output) if isinstance(each, Tensor)]
    nodes = walk(roots, lambda _, node: [(0, earlier) for earlier, _ in getattr(node, "next_functions", ())])
    return {node.variable for _, node in nodes if hasattr(node, "variable")}
