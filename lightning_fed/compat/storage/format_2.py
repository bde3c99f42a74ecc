"""Format 2 to 3: files record their format, and MoDeST records its network model."""

from __future__ import annotations

from lightning_fed.compat.storage.migration import Migration, StoredFederation


class FromFormat2(Migration):
    """Format 2 did not store a subclass's ``algorithm_state``, and its MoDeST runs always queued uploads."""

    def federation(self, stored: StoredFederation) -> None:
        state = stored.files["algorithm.pt"]
        state.setdefault("algorithm_state_hook", None)
        models = state.get("models")
        if isinstance(models, dict) and {"models", "newest"} <= models.keys():
            models.setdefault("queues_uploads", True)
