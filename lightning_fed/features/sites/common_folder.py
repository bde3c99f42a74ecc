"""Where sites share a folder, the first one writes the ordinary file. The others keep what they have differently.

That covers personalized parameters, local buffers, moving averages, and the state of a DataModule or a hook. It goes
into the site's client file, so that a site resumes as it would from a folder of its own.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from lightning_fed.features.sites.changes.matching import SITES_KEY
from lightning_fed.federation.checkpoints.disks import Disk
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.clients.stacked_states import is_plain_tensor
from lightning_fed.federation.exchange.ranks import Ranks, decode, encode
from lightning_fed.federation.module.initial_model import digest_of

SITE_ENTRIES = "site_entries"  # in a client file; the header has it as a flag
NAMED = "state_dict", "current_model_state", "callbacks"  # whose entries are compared one by one
GROUPS = "param_groups"
Entries = list[tuple[str, Any, Any]]  # a checkpoint's key, a key within that entry or None, and the value


def entries_of(checkpoint: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Without the optimizers' states, which client files have, and ModelCheckpoint's, with the writer's paths."""
    for key, value in checkpoint.items():
        if key in NAMED:
            for name, each in (value or {}).items():
                if not (isinstance(each, dict) and "best_model_path" in each):
                    yield key, name, each
        elif key == "optimizer_states":
            yield from ((key, index, state[GROUPS]) for index, state in enumerate(value) if GROUPS in state)
        elif key not in (KEY, SITES_KEY, "loops"):
            yield key, None, value


def differing_entries(checkpoint: dict[str, Any], ranks: Ranks, disk: Disk) -> Entries:
    """Copies of the tensors and plain values that this rank has otherwise than the writer; collective."""
    entries, digests = {f"{key} {name}": (key, name, value) for key, name, value in entries_of(checkpoint)}, {}
    for path, (_, _, value) in entries.items() if disk.writes_clients and len(disk.hosts) > 1 else ():
        with suppress(Exception):  # saving then reports what cannot be pickled
            digests[path] = digest_of(value) if is_plain_tensor(value) else hashlib.sha256(encode(value)).hexdigest()
    of_writer, differing = ranks.gather_plain(digests if disk.is_writer else {})[disk.writer], []
    for key, name, value in (entries[path] for path in digests if digests[path] != of_writer.get(path)):
        try:
            differing.append((key, name, decode(encode(value.clone() if is_plain_tensor(value) else value))))
        except Exception:  # client files are read without unpickling objects
            if not key.endswith("hyper_parameters"):  # which resuming does not restore
                warnings.warn(
                    f"Sites share the checkpoint folder, and this site's {name or key!r} holds objects other than "
                    "tensors and plain values, so it would resume with the first site's. Save plain values, or give "
                    "each site its own `dirpath`.",
                    stacklevel=1,
                )
    return differing


def put_entries(checkpoint: dict[str, Any], entries: Entries) -> None:
    """Replace those of the writer. What was removed from the file stays out."""
    for key, name, value in (entry for entry in entries if checkpoint.get(entry[0]) is not None):
        if name is None:
            checkpoint[key] = value
        elif key == "optimizer_states" and name < len(checkpoint[key]):
            checkpoint[key][name][GROUPS] = value
        elif key in NAMED and name in checkpoint[key]:
            checkpoint[key][name] = value
