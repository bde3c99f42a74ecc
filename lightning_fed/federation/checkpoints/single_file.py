"""Lets a ``.ckpt`` file resume without its client directory.

If clients keep no state, the header holds all that resuming needs: the algorithm's shared state, and the client files
without their models. Otherwise the user may choose to restart the clients from the global model.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from lightning_fed._lightning import get_filesystem
from lightning_fed.compat.storage import federation_migrations
from lightning_fed.federation.federation import Federation

STATELESS = "stateless"  # in the federation header: the entries that replace the directory


def is_private(header: Mapping[str, Any]) -> bool:
    """Whether the run has differential privacy, whose secret seeds must stay out of a file that may be published."""
    return any(header.get("settings", {}).get(name) is not None for name in ("privacy", "sample_privacy"))


def stateless_client_files(
    federation: Federation, header: Mapping[str, Any], files: Mapping[str, dict[str, Any]]
) -> dict[str, Any] | None:
    """The client files of all ranks without models; None if any client has state. A collective call.

    Args:
        federation: whose clients.
        header: of the checkpoint.
        files: this rank's client files, by name.
    """
    if federation.extensions or is_private(header) or federation.bank.keeps_rows or federation.joint_index:
        return None
    everyone = federation.ranks.gather_files({name: without_models(content) for name, content in files.items()})
    return None if None in everyone.values() else everyone


def without_models(content: Mapping[str, Any]) -> dict[str, Any] | None:
    """A client file with only its integer buffers, data positions and logs; None if its clients have other state."""
    if content["own"] or content["clients"]:
        return None
    kept = {name: content[name] for name in ("counters", "own", "clients", "running", "positions")}
    return {**kept, "present": [], "rows": torch.empty(0, 0), "buffers": torch.empty(0, 0), "buffers_before": None}


def can_restart_clients(header: Mapping[str, Any], path: Path) -> bool:
    """Whether the header tells where training stands; formats 1 and 2 keep some of that in the directory."""
    return not is_private(header) and not federation_migrations(header, path)


def is_missing(directory: Path | None) -> bool:
    return directory is not None and not get_filesystem(directory).exists(str(directory))


def require_directory(directory: Path | None, path: Path, header: Mapping[str, Any]) -> None:
    """Raise a ValueError if a checkpoint has a client directory that is not there."""
    if not is_missing(directory):
        return
    other_way = ""
    if can_restart_clients(header, path) and STATELESS not in header:
        other_way = (
            " To resume a fit without the clients' state, pass on_missing_state='restart' to the strategy: all clients "
            "then restart from the global model."
        )
    elif is_private(header):
        other_way = " A run with differential privacy cannot resume without the secret state in that directory."
    raise ValueError(
        f"the clients' directory {str(directory)!r} of the checkpoint {str(path)!r} is missing: keep it beside the "
        f"file, or load only the file's weights with `load_from_checkpoint`.{other_way}"
    )
