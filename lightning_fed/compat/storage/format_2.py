"""Format 2 to 3: files record their format, MoDeST records its network model, and large random graphs change."""

from __future__ import annotations

from lightning_fed.compat.storage.migration import Migration, StoredFederation
from lightning_fed.compat.storage.random_graphs import PAIRWISE


class FromFormat2(Migration):
    """Format 2 did not store a subclass's ``algorithm_state``, and its MoDeST runs always queued uploads."""

    def federation(self, stored: StoredFederation) -> None:
        state = stored.files["algorithm.pt"]
        state.setdefault("algorithm_state_hook", None)
        models = state.get("models")
        if isinstance(models, dict) and {"models", "newest"} <= models.keys():
            models.setdefault("queues_uploads", True)
        stored.header["settings"][PAIRWISE] = True
        stored.header["track_running_stats"] = dict.fromkeys(unfrozen_norms(stored), True)


def unfrozen_norms(stored: StoredFederation) -> list[str]:
    """Normalization layers that start frozen and were trainable when saved; their statistics were unfrozen too."""
    trainable = {name for name, _ in stored.header["layers"]["rows"]} - set(stored.header["frozen"])
    return [
        name
        for name, part in (stored.module.named_modules() if stored.module is not None else ())
        if f"{name}.weight" in trainable
        and getattr(part, "running_mean", None) is not None
        and not any(parameter.requires_grad for parameter in part.parameters())
    ]
