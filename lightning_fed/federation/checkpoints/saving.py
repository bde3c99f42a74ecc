"""The federation's part of a checkpoint: a directory of clients beside the ordinary file.

``epoch=3.ckpt`` is an ordinary Lightning checkpoint that holds the consensus model. ``epoch=3.federation-kqzmbtra/``
beside it holds one file a rank with its clients' rows and optimizer states, one with the algorithm's own state, and a
manifest. The ordinary file names its directory, and appears after it: a crash at any moment leaves a pair that belongs
together. Files are keyed by client, so a run can resume on another number of ranks.

If clients keep no state, the ordinary file also resumes alone (``single_file.py``).

If ranks do not share the folder, each disk gets all of this, with the files of its own ranks. A checkpoint that is
replaced then stays, as ``<name>.<token>.previous``, until all disks have the new one.

A ``CheckpointIO`` of the user's own gets one file, as without a federation: what it keeps, and where, it alone knows.
"""

from __future__ import annotations

import copy
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from lightning_fed._lightning import CheckpointIO, get_filesystem, rank_zero_warn
from lightning_fed.compat.storage import NewerFormatError, versioned
from lightning_fed.federation.checkpoints.disks import Disk
from lightning_fed.federation.checkpoints.durable_files import (
    Digest,
    DurableCheckpointIO,
    StagedFile,
    UrlPath,
    delete,
    duplicate,
    path_of,
    remember,
    write_new,
)
from lightning_fed.federation.checkpoints.manifest import (
    DIRECTORY,
    KEY,
    UNFINISHED,
    Manifest,
    begin_change,
    directories_for,
    files_in,
    has_manifest,
    remove_unused,
)
from lightning_fed.federation.checkpoints.protection import protect
from lightning_fed.federation.checkpoints.references import with_references
from lightning_fed.federation.checkpoints.settings import PYTHON
from lightning_fed.federation.checkpoints.single_file import STATELESS, stateless_client_files
from lightning_fed.federation.checkpoints.weights_checksum import WEIGHTS_CHECKSUM, weights_checksum
from lightning_fed.federation.clients.placement import is_device_error
from lightning_fed.federation.clients.stacked_states import on_host, stacked
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation

PREVIOUS = ".previous"
ALGORITHM = "algorithm.pt"
LAST_STEP = "last_step"  # in the header, and in the names of files; see ``stopped_fits.py``
UNFROZEN = "unfrozen_parameters"  # of a checkpoint: those that were added to the rows during the run
FLAGS = "layer_flags"  # likewise: the modes and requires_grad that steps have set
OF_END_HOOKS = "unsaved_numbers"  # likewise; see ``trainer/end_hook_values.py``
OF_START_HOOKS = "epoch_start_values"  # likewise; see ``trainer/start_hook_values.py``
Files = dict[str, dict[str, Any]]


@dataclass
class CheckpointWriter:
    """Writes the clients of all ranks, the algorithm's state, a manifest and the ordinary file.

    Attributes:
        path: of the ordinary file.
        disk: this rank's part in saving there.
        running: what this rank has logged in the epoch, as plain values.
    """

    federation: Federation
    io: CheckpointIO
    path: Path
    disk: Disk
    running: Any
    storage_options: Any
    num_bytes = 0  # on this disk, once its writer has finished

    def write(
        self,
        checkpoint: dict[str, Any],
        settings: Mapping[str, Any],
        depth: int,
        add_last_step: Callable[[dict[str, Any], Disk, Ranks], Files] | None,
    ) -> None:
        """A collective call.

        Args:
            checkpoint: the content of the ordinary file.
            settings: that a run which resumes must share.
            depth: see :class:`Manifest`.
            add_last_step: if the fit was stopped within an epoch, adds its last step to the checkpoint.

        Raises:
            OSError: on all ranks, if one of them cannot write. The checkpoint that was there before is unchanged,
                unless the user's ``io`` has changed it.
            RuntimeError: likewise, if a device fails or runs out of memory.
            NewerFormatError: likewise, if a later release wrote the file that is there.
            ValueError: if the algorithm has state that it does not declare.
        """
        self.federation.state.check_complete()
        self.path = self._path_of_writer()
        token, has_last_step = self._prepare(add_last_step is not None)
        checkpoint[KEY] = versioned(header_of(self.federation, settings, self.disk))
        ranks = self.federation.ranks
        further = add_last_step(checkpoint, self.disk, ranks) if add_last_step is not None and has_last_step else {}
        self.running = self.running if ranks.replicas is None else self.running.gathered(ranks)
        if isinstance(self.io, DurableCheckpointIO):
            self.io.check_options(self.storage_options)
            self._write_with_directory(checkpoint, further, depth, token)
        else:
            self._write_by_plugin(checkpoint, further)

    def _path_of_writer(self) -> Path:
        """As under DDP, the others' paths do not count. Each may contain a score, so sites with own disks keep it."""
        ranks, disk = self.federation.ranks, self.disk
        together = ranks.lockstep if disk.count == 1 else ranks.site
        paths = dict(filter(None, together.gather_plain(disk.is_writer and [disk.writer, str(self.path)])))
        return path_of(paths.get(disk.writer, self.path))

    def _prepare(self, has_last_step: bool) -> tuple[str, bool]:
        """Refuse to overwrite an unreadable checkpoint; return the new one's token, and if all have a last step."""
        ranks, path, disk = self.federation.ranks.lockstep, self.path, self.disk
        newer = failure = ""
        try:
            if disk.is_writer:
                protect(path)
        except NewerFormatError as error:
            newer = str(error)
        except Exception as error:  # the other ranks are waiting
            failure = f"{type(error).__name__}: {error}"
        errors, tokens, last_steps = zip(*ranks.gather_plain(((newer, failure), random_word(), has_last_step)))
        for rank, (newer, failure) in enumerate(errors):
            if newer:
                raise NewerFormatError(f"{newer} It was not overwritten.")
            if failure:
                where = f" by {ranks.name(rank)}" if disk.count > 1 else ""
                raise OSError(f"the checkpoint {str(path)!r} could not be written{where} ({failure}): save elsewhere.")
        return tokens[0], all(last_steps)

    def _write_with_directory(self, checkpoint: dict[str, Any], further: Files, depth: int, token: str) -> None:
        federation, path, disk = self.federation, self.path, self.disk
        directory = path.with_name(f"{path.stem}{DIRECTORY}{token}")
        replaced = directories_for(path) if disk.is_writer else []
        checkpoint[KEY]["directory"] = directory.name
        together = partial(self._failing_together, directory)
        is_marked = disk.count > 1 or not isinstance(path, UrlPath)  # remote folders are never tidied
        with together():
            if disk.is_writer and is_marked:
                begin_change(directory, replaced)
            contents = self._contents(checkpoint)
            if disk.is_writer:
                checkpoint[KEY][WEIGHTS_CHECKSUM] = weights_checksum(checkpoint.get("state_dict") or {})
        make_self_contained(federation, checkpoint[KEY], contents)
        with together() as files:
            files.update(self._write_files(contents | further, directory))
        position = checkpoint[KEY] | checkpoint[KEY].get(LAST_STEP, {}).get("header", {})
        progress = position["round"], position["joint_index"]
        with ExitStack() as undo:
            with together():
                if disk.is_writer:
                    file = StagedFile(checkpoint, path)
                    undo.callback(file.discard)
                    Manifest(file.digest, files, progress, depth, disk.count, token).write(directory)
                    if disk.count == 1:
                        file.commit()
                    elif get_filesystem(path).isfile(str(path)):
                        duplicate(path, path.with_name(f"{path.name}.{token}{PREVIOUS}"))
            if disk.count > 1:  # only now that no disk has turned out to be full
                with together():
                    if disk.is_writer:
                        file.commit()
            undo.pop_all()
        if disk.is_writer:
            remember(path, file.digest)
            self.num_bytes = file.digest.size + sum(size for size, _ in files.values())
            with going_on(f"what {str(path)!r} has replaced"):
                for other in files_in(path.parent) if disk.count > 1 else ():
                    if other.name.startswith(f"{path.name}.") and other.suffix == PREVIOUS:
                        delete(other)
                remove_unused(replaced)
                if is_marked:
                    delete(directory / UNFINISHED)

    def _contents(self, checkpoint: dict[str, Any]) -> Files:
        return contents_of(self.federation, self.running, checkpoint.get("state_dict") or {}, self.disk)

    def _write_files(self, contents: Files, directory: Path) -> dict[str, Digest]:
        return {name: write_new(content, directory / name) for name, content in contents.items()}

    def _embed(self, header: dict[str, Any], contents: Files) -> None:
        header["files"] = self.federation.ranks.gather_files(contents)
        if self.disk.count > 1:
            header["blocks"] = blocks_of(self.federation, range(self.federation.layout.num_hosts))

    def _write_by_plugin(self, checkpoint: dict[str, Any], further: Files) -> None:
        """Give a plugin of the user's one file with all clients."""
        path, disk = self.path, self.disk
        with self._failing_together():
            contents = self._contents(checkpoint)
            contents = copy.deepcopy(contents) | further  # a plugin may write later, while clients train on
        self._embed(checkpoint[KEY], contents)
        with self._failing_together():
            if disk.is_writer:
                self.io.save_checkpoint(checkpoint, str(path), self.storage_options)
        if disk.is_writer:  # an earlier run may have had no plugin
            remove_replaced(path)

    @contextmanager
    def _failing_together(self, directory: Path | None = None) -> Iterator[dict[str, Digest]]:
        """If a rank fails inside, all ranks raise, and the clients' directory is removed; a plugin has none.

        It yields a dictionary for the files that this rank writes. Afterwards that has those of its whole disk.
        """
        ranks, path, disk = self.federation.ranks, self.path, self.disk
        failure, cause = "", None
        files: dict[str, Digest] = {}
        try:
            yield files
        except Exception as error:  # clients of object stores raise all kinds, and the other ranks wait to hear of it
            failure, cause = f"{type(error).__name__}: {error}", error
        first = ranks.global_rank - ranks.lockstep.global_rank
        reports = ranks.lockstep.gather_plain((failure, disk.writer, files))
        files.update([file for _, writer, found in reports if writer == disk.writer for file in found.items()])
        failures = {first + rank: words for rank, (words, _, _) in enumerate(reports) if words}
        if failures:
            named = "; ".join(f"{ranks.name(rank)}: {words}" for rank, words in failures.items())
            what = f"the checkpoint {str(path)!r} could not be written ({named})"
            is_of_device = any(ranks.lockstep.gather_plain(cause is not None and is_device_error(cause)))
            if directory is not None and disk.is_writer:
                with suppress(Exception):  # a store that takes nothing may not delete either
                    remove_unused([directory])
            if is_of_device:
                raise RuntimeError(f"{what}: this is a device error. Fix it and resume from an earlier one.") from cause
            if directory is None:
                raise OSError(f"{what}: the error came from the Trainer's CheckpointIO plugin.") from cause
            fix = "Free disk space, or save elsewhere (the `dirpath` of ModelCheckpoint)"
            if "pickle" in named.lower():
                fix = "Keep that object out of the checkpoint and of the saved hyperparameters"
            raise OSError(f"{what}. {fix}. Existing checkpoints are unchanged.") from cause


def make_self_contained(federation: Federation, header: dict[str, Any], contents: Files) -> None:
    """If clients keep no state, move the algorithm's state from its file into the header; a collective call."""
    clients = {name: content for name, content in contents.items() if name != ALGORITHM}
    if (files := stateless_client_files(federation, header, clients)) is not None and ALGORITHM in contents:
        files[ALGORITHM], contents[ALGORITHM] = contents[ALGORITHM], {}
        header[STATELESS] = {"files": files, "blocks": blocks_of(federation, range(federation.layout.num_hosts))}


def remove_replaced(path: Path) -> None:
    """Delete the clients of the checkpoint in whose place a file without a directory was written."""
    with going_on(f"what {str(path)!r} has replaced"):
        remove_unused(directories_for(path))


def remove_checkpoint(path: Path, io: CheckpointIO, *, kept: Iterable[Path] = ()) -> list[Path]:
    """Delete an ordinary file, and its clients. Returns the directories that copies need, also of those ``kept``."""
    with going_on(f"the checkpoint {str(path)!r}"):
        protect(path)
        directories = directories_for(path)
        if isinstance(io, DurableCheckpointIO) and not isinstance(path, UrlPath):
            for directory in directories:
                begin_change(directory)
        io.remove_checkpoint(str(path))
        earlier = [each for each in kept if each not in directories and has_manifest(each)]
        kept = remove_unused([*directories, *earlier])
    return [*kept]


@contextmanager
def going_on(what: str) -> Iterator[None]:
    """One rank deletes inside. If it cannot, the fit goes on: the other ranks do, and nothing is lost."""
    try:
        yield
    except Exception as error:
        rank_zero_warn(f"{what} could not be deleted, and stays: {type(error).__name__}: {error}")


def header_of(federation: Federation, settings: Mapping[str, Any], disk: Disk) -> dict[str, Any]:
    """What the ordinary file says about the federation."""
    bank, clock = federation.bank, federation.clock
    all_layers = {"rows": bank.whole_layers, "buffers": bank.buffer_layers, "counters": bank.counter_layers}
    # By what was seen before the round, or by settings of the Trainer that may change on resume.
    is_chosen = federation.joint_index and (federation.participation.looks or federation.phases[-1].after_mix)
    is_chosen = is_chosen or federation.has_asked_rule  # a resumed run prefetches before it finishes an epoch
    return {
        "settings": dict(settings),
        "python": PYTHON,
        "round": federation.round,
        "joint_index": federation.joint_index,
        "previous_step": federation.position.previous_step,
        "typical_step": {**federation.position.typical_step},
        "applied_rates": federation.position.applied_rates.state(),
        "epoch_start": federation.epoch_start,
        "turns": federation.turns.tolist(),
        "legacy_data_order": federation.data.legacy_data_order,
        "numbers_by_size": federation.data.numbers_by_size,
        "client_ids": None if federation.algorithm.hides_clients else federation.data.ids,
        "sources": None if federation.sources is None else federation.sources.description,
        "participation": federation.participation.state(),
        "cohorts": list(map(np.ndarray.tolist, federation.cohorts_of(federation.round))) if is_chosen else None,
        "seed": federation.seed,
        "sent_bytes": federation.exchange.sent_bytes.tolist(),
        "server_bytes": federation.exchange.server_bytes,
        "clock": clock.state() if clock is not None else None,
        "frozen": bank.frozen_names(),
        "track_running_stats": {name: norm.track_running_stats for name, norm in norm_layers(bank.module).items()},
        "layers": {name: [(layer.name, list(layer.shape)) for layer in layers] for name, layers in all_layers.items()},
        "written": federation.consensus.written(),
        **({"model": bank.training.model} if federation.algorithm.extra_models else {}),
        **({"accountants": federation.local_privacy.state()} if federation.local_privacy is not None else {}),
        **({"export_warning": warning} if (warning := federation.algorithm._export_warning()) else {}),
        **({"replaced_buffers": replaced} if (replaced := bank.replaced_buffers()) else {}),
        **({"own_buffers": own} if (own := bank.own.saved_buffers()) else {}),
        "tied": further_names(bank.module),
        "blocks": blocks_of(federation, disk.hosts),
        **({"hosts": federation.layout.num_hosts} if disk.is_part else {}),
        **({"balances_cohorts": True} if federation.exchange.balances_cohorts else {}),
    }


def blocks_of(federation: Federation, hosts: Iterable[int]) -> list[tuple[int, int]]:
    """The first client of each host, and the one after its last."""
    return [(block.start, block.stop) for block in map(federation.layout.clients_of, hosts)]


def norm_layers(module: nn.Module) -> dict[str, _NormBase]:
    """The batch and instance normalization layers, by name."""
    return {name: part for name, part in module.named_modules() if isinstance(part, _NormBase)}


def further_names(module: nn.Module) -> dict[str, str]:
    """Of parameters and buffers that have several: each further one, and the first."""
    first: dict[int, str] = {}
    named = [
        *module.named_parameters(remove_duplicate=False),
        *module.named_buffers(remove_duplicate=False),
    ]
    return {name: known for name, tensor in named if (known := first.setdefault(id(tensor), name)) != name}


def running_of(federation: Federation, running: dict[str, Any] | None) -> Any:
    """What this rank has logged, in the form in which the replicas of a client gather it."""
    if federation.ranks.replicas is None:
        return running
    from lightning_fed.federation.checkpoints.replica_values import ReplicaValues

    return ReplicaValues.of(federation, running)


def contents_of(
    federation: Federation, running: Any, weights: Mapping[str, Any], disk: Disk
) -> dict[str, dict[str, Any]]:
    """What this rank writes, by the names of the files; ``weights`` is the ``state_dict`` of the ordinary file."""
    bank, now, contents = federation.bank, federation.position, {}
    own_state, is_within_epoch = federation.state.of_clients(), isinstance(running, dict) and "logs" in running
    if disk.writes_clients:
        clients, sources = federation.exchange.clients, federation.sources
        kept = sorted({*clients, *bank.present, *bank.own.clients})
        contents[block_name(clients.start, clients.stop)] = {
            **models_of(federation),
            "counters": torch.stack([bank.counters_of(client) for client in clients]).cpu(),
            **personal_models(federation),
            "own": {name: on_host(matrix) for name, matrix in own_state.items()},
            "clients": stacked({client: bank.state_of(client) for client in kept if bank.has_state(client)}),
            **({"initial": initial} if (initial := bank.own.initial_values()) else {}),
            **({"results": results} if is_within_epoch and (results := bank.own.saved_results()) else {}),
            "running": running,
            **({"steps_taken": taken} if (taken := federation.position.steps_taken) else {}),
            **({"last_work": now.last_work, "applied_rates": now.applied_rates.state()} if now.joint_index else {}),
            **({"clients_per_step": bank.timed_group_size} if bank.timed_group_size else {}),
            "positions": {} if sources is None else sources.positions(federation.round, federation.joint_index),
        }
    if not disk.is_writer:  # only the writer knows which weights are saved
        return contents
    contents[ALGORITHM] = federation.state.of_all()
    layouts = [[layer.name for layer in layers] for layers in (bank.shared_layers, bank.buffer_layers)]
    return {name: with_references(content, weights, layouts) for name, content in contents.items()}


def models_of(federation: Federation) -> dict[str, Any]:
    """The models of this rank's clients; none if the next round overwrites them and the user has opted out."""
    bank, is_in_round = federation.bank, federation.joint_index > 0
    if not (bank.keeps_rows or is_in_round or federation.policy.save_client_models):
        rows, buffers = (torch.empty(0, each.width) for each in (bank.rows, bank.buffers))
        return {"present": [], "rows": rows, "buffers": buffers, "buffers_before": None}
    may_undo = federation.may_undo_steps and is_in_round
    return {
        "present": list(bank.present),
        "rows": bank.rows.snapshot(),
        "buffers": bank.buffers.snapshot(),
        "buffers_before": federation.position.buffers_before.to("cpu", copy=True) if may_undo else None,
    }


def personal_models(federation: Federation) -> dict[str, Any]:
    """The models that are exported for this rank's clients, if the algorithm names others than their rows."""
    bank, models = federation.bank, []
    for client in bank.present:
        if (model := federation.algorithm.personal_model(client)) is None:
            return {}
        models.append([vector.cpu() for vector in model])
    return {"personal": dict(zip(("rows", "buffers"), map(torch.stack, zip(*models))))} if models else {}


def random_word() -> str:
    """Tells directories apart. Of letters alone: Lightning takes digits behind ``hpc_ckpt_`` for a version."""
    return "".join(chr(ord("a") + byte % 26) for byte in uuid.uuid4().bytes[:8])


def last_step_name(name: str) -> str:
    """The file with the entries of another file as they were after the last step of a stopped fit."""
    return f"{LAST_STEP}-{name}"


def block_name(start: int, stop: int) -> str:
    """The file of a rank's clients ``start .. stop - 1``."""
    return f"clients-{start:05d}-{stop - 1:05d}.pt"
