"""Whether a callback keeps something for each weight that clients of a rank would share, such as a moving average.

A hook inside a step sees one client after another, and the callback is common to all of them. Nobody declares such
state: it is found by its shapes, and by its changing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.clients.values import CONSTANTS
from lightning_fed.federation.steps.hooks_in_use import EngineCallback
from lightning_fed.module_state.checksums import fingerprint

Prints = dict[str, list[int | bytes]]  # fingerprints of what is kept, by ``Class.attribute``


class WeightsKeptAside:
    """Looks for them from joint step to joint step.

    Args:
        module: the user's, in a Trainer.
    """

    def __init__(self, module: LightningModule) -> None:
        self._module = module
        self._its_own = {id(tensor) for tensor in tensors_of(module)}
        self._shapes = Counter(parameter.shape for parameter in trained(module))
        self._before: Prints = {}

    def are_in(self, owner: Any) -> bool:
        """Whether an object keeps a value for each weight now."""
        return bool(self._find([owner]))

    def forget(self) -> None:
        """What changes now changes while the module is the consensus model."""
        self._before = {}

    def look(self) -> None:
        """See what there is now, whatever it was; see :meth:`check`."""
        callbacks: list[Any] = self._module.trainer.callbacks  # type: ignore[attr-defined]
        owners = [callback for callback in callbacks if not isinstance(callback, EngineCallback)]
        self._before = self._find(owners)

    def check(self, is_within_step: bool) -> None:
        """Refuse what has changed since the last look.

        Args:
            is_within_step: clients have taken their steps since. Else callbacks alone have seen the module, and a plain
                copy of it does no harm.

        Raises:
            ValueError: naming the attribute.
        """
        before = self._before
        self.look()
        changed = [name for name, prints in self._before.items() if before.get(name, prints) != prints]
        if changed and not is_within_step:
            weights = {fingerprint(parameter) for parameter in trained(self._module)}
            changed = [name for name in changed if not weights <= {*self._before[name]}]
        if changed:
            raise ValueError(
                f"{changed[0]} keeps per-weight state, such as an average, and updates it at each step, which would "
                "mix different clients. Update it where the module is the consensus model: in on_train_epoch_end, or "
                "in the on_train_batch_end of a callback with `runs_per_client = False`. Or keep one copy per client "
                "in a submodule with requires_grad=False."
            )

    def _find(self, owners: Iterable[Any]) -> Prints:
        found: Prints = {}
        for owner in owners:
            for name, value in vars(owner).items():
                tensors = [] if type(value) in CONSTANTS else tensors_in(value)
                kept = [tensor for tensor in tensors if id(tensor) not in self._its_own]
                if kept and not self._shapes - Counter(tensor.shape for tensor in kept):
                    found[f"{type(owner).__name__}.{name}"] = [*map(fingerprint, kept)]
        return found


def trained(module: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def tensors_of(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


def tensors_in(value: Any, opens: bool = True) -> list[Tensor]:
    """The tensors of a model, of a plain container of tensors or models, or of an object that has one of these."""
    if isinstance(value, nn.Module):
        return tensors_of(value)
    if isinstance(value, (Mapping, list, tuple)):
        inner = entries_of(value)
        return [tensor for each in inner for tensor in ([each] if isinstance(each, Tensor) else models_in(each))]
    attributes = vars(value).values() if opens and hasattr(value, "__dict__") and not isinstance(value, type) else ()
    return [tensor for inner in attributes for tensor in tensors_in(inner, opens=False)]


def entries_of(container: Any) -> tuple[Any, ...]:
    """Its entries as they are now, while other threads may add some; none of a long list of numbers or text."""
    entries = container.values() if isinstance(container, Mapping) else container
    return () if type(next(iter(entries), None)) in CONSTANTS else tuple(entries)


def models_in(value: Any) -> list[Tensor]:
    return tensors_of(value) if isinstance(value, nn.Module) else []
