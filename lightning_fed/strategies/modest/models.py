"""The aggregated models that MoDeST keeps between rounds and in checkpoints."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_fed.modest.simulation import SEED_MODEL, Model


class Models:
    """The models that a next round may begin from, as their vectors: parameters, and float buffers.

    Args:
        initial: of the model that all nodes have at the start.

    Attributes:
        newest: the one that is evaluated.
        queues_uploads: of the simulation that chose them, which a resumed run must replay with the same timing.
    """

    def __init__(self, initial: list[Tensor]) -> None:
        self.vectors: dict[Model, list[Tensor]] = {SEED_MODEL: initial}
        self.newest = SEED_MODEL
        self.queues_uploads = True

    def replace(self, newest: Model, others: dict[Model, list[Tensor]]) -> None:
        """Forget all but the initial one, and keep these."""
        self.newest, self.vectors = newest, {SEED_MODEL: self.vectors[SEED_MODEL], **others}

    def state(self) -> dict[str, Any]:
        """For a checkpoint: tensors and plain values."""
        models = [(list(model), vectors) for model, vectors in self.vectors.items()]
        return {"newest": list(self.newest), "models": models, "queues_uploads": self.queues_uploads}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        like = self.vectors[SEED_MODEL]
        self.newest, self.queues_uploads = Model(*state["newest"]), state["queues_uploads"]
        self.vectors = {
            Model(*model): [vector.to(template) for vector, template in zip(vectors, like)]
            for model, vectors in state["models"]
        }
