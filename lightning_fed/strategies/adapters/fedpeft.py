"""FedPEFT: FedAvg on a small part of a pretrained model (Sun et al. 2022)."""

import difflib
from fnmatch import fnmatchcase
from typing import Any

from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_names
from lightning_fed.strategies.adapters.freezing import trainable_names, training_only
from lightning_fed.strategies.layer_search import find_head, warn_of_default
from lightning_fed.strategies.server.fedavg import FedAvgStrategy

ADAPTERS = ("lora_", "ia3_", "adapter", "prompt")


class FedPEFTStrategy(FedAvgStrategy):
    """Clients train and send only the named parameters. All others are frozen until the run ends.

    Args:
        trains: presets (``"biases"``, ``"head"``, ``"adapters"``) or name patterns of layers and parameters, in which
            ``*`` stands for anything; by default biases and head.
        **fedavg: see :class:`~lightning_fed.strategies.server.fedavg.FedAvgStrategy`.
    """

    is_plain_average = True
    supports_sample_privacy = True
    supports_secure_aggregation = True

    def __init__(self, *, trains: str | list[str] | None = None, **fedavg: Any) -> None:
        trains = ["biases", "head"] if trains is None else trains
        self.trains = [*trains] if isinstance(trains, (list, tuple)) and trains else [trains]
        for pattern in self.trains:
            check_names(trains=pattern)
        super().__init__(**fedavg)

    def prepare(self, module: nn.Module) -> None:
        names = {name for pattern in self.trains for name in selected(module, str(pattern))}
        if (thawed := names - {*trainable_names(module)}) and any(hasattr(x, "peft_config") for x in module.modules()):
            rank_zero_warn(
                f"trains={self.trains} unfreezes {min(thawed)!r}, which peft's save_pretrained does not save. Use "
                "bias= or modules_to_save= in the peft config, or export the merged model."
            )
        self._until_teardown.enter_context(training_only(module, names))


def parameters_of(head: str | None, names: list[str]) -> list[str]:
    return [n for n in names if f"{n}.".startswith(f"{head}.") and "lora_" not in n.removeprefix(str(head))]


def selected(module: nn.Module, pattern: str) -> list[str]:
    """The names of the parameters that a preset or a pattern stands for; raises a ValueError if there are none."""
    # peft keeps an unused original beside each of its modules_to_save.
    names = [n for n, each in module.named_parameters() if each.is_floating_point() and ".original_module." not in n]
    if pattern == "biases":
        found = [name for name in names if name.endswith("bias")]
    elif pattern == "adapters":
        found = [name for name in trainable_names(module) if any(word in name.lower() for word in ADAPTERS)]
    elif pattern == "head":
        linear = [name for name, each in module.named_modules() if isinstance(each, nn.Linear) and "lora_" not in name]
        head = find_head(module, linear[-1] if linear else None)
        found = parameters_of(head, names)
        if head and all(name.endswith("bias") for name in found):
            if not linear or f"{linear[-1]}.weight" not in names:
                raise ValueError(f"trains='head' found {head!r}, which has no weight of its own. Name the layer.")
            warn_of_default(f"The output layer {head!r} has no weight of its own", linear[-1])
            found = parameters_of(linear[-1], names)
    else:
        found = [name for name in names if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")]
    if not found:
        raise ValueError(
            f"trains={pattern!r} matches no parameter of {type(module).__name__}. Use 'biases', 'head', 'adapters' or "
            f"a name such as {difflib.get_close_matches(pattern, names, n=3, cutoff=0.0)}."
        )
    return found
