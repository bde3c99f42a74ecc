"""The interface of one step in the migration chain."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import nn


@dataclass
class StoredFederation:
    """The federated part of a checkpoint while it is migrated.

    Attributes:
        path: of the ``.ckpt`` file.
        header: its ``"lightning_fed"`` entry.
        files: contents of the client directory, by file name.
        state_dict: of the global model.
        module: that the checkpoint is read for, if any.
        strategy: that resumes from it, if any.
        must_match: settings that have no equivalent in the next format, each with its stored value and the value of
            ``strategy`` in the same notation. The reader refuses to resume if they differ.
    """

    path: Path
    header: dict[str, Any]
    files: dict[str, dict[str, Any]]
    state_dict: Mapping[str, Any]
    module: nn.Module | None = None
    strategy: Any = None
    must_match: dict[str, tuple[Any, Any]] = field(default_factory=dict)

    @property
    def blocks(self) -> list[dict[str, Any]]:
        """The client files, one per rank."""
        return [content for name, content in self.files.items() if name.startswith("clients-")]


class Migration:
    """Converts one format to the next. Each method edits its argument in place, and by default changes nothing."""

    changes_content = True  # if not, files of the earlier format are read as current ones

    def checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """A ``.ckpt`` file, federated or not: weights, hyperparameters and callback states."""

    def federation(self, stored: StoredFederation) -> None:
        """The federation header with its settings, the client files and the algorithm state."""

    def manifest(self, manifest: dict[str, Any], read_header: Callable[[], Mapping[str, Any]]) -> None:
        """``manifest.json``; ``read_header`` returns the header as stored, or an empty one if it is unreadable."""

    def record(self, name: str, content: dict[str, Any]) -> None:
        """``federation.json``, ``metric.json``, or the ``config.yaml`` of a run in a comparison."""
