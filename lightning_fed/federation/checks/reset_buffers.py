"""Notices an epoch hook that resets an averaged buffer, from which it probably wanted a total."""

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.module_state.shared_values import is_users


def watching_resets(bank: ClientBank, hook: Callable[[], Any]) -> Any:
    """Run a hook. The buffers of torch's own layers, such as BatchNorm's statistics, are no sums."""
    averaged = {layer.name for layer in bank.buffer_layers}

    def are_nonzero() -> dict[str, bool]:
        layers = (each for each in bank.module.named_modules() if is_users(type(each[1]).__module__))
        buffers = (each for path, layer in layers for each in layer.named_buffers(path, recurse=False))
        return {name: bool(buffer.any()) for name, buffer in buffers if name in averaged}

    before, result = are_nonzero(), hook()
    if names := [name for name, is_nonzero in are_nonzero().items() if before.get(name) and not is_nonzero]:
        rank_zero_warn(
            f"on_train_epoch_end resets the buffer {names[0]!r}. Buffers are averaged, so if steps add to it, the hook "
            "saw the mean of the clients' sums and not their total. For a total, use torchmetrics.SumMetric."
        )
    return result
