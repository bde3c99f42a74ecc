"""Opens the checkpoint that a run resumes from, and reads its files; ``restoring.py`` applies them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate

import torch
from torch import Tensor

from lightning_fed._lightning import CheckpointIO, LightningModule, Strategy, Trainer, is_overridden, rank_zero_warn
from lightning_fed.compat.storage import federation_migrations
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO, followed, read_mapped
from lightning_fed.federation.checkpoints.earlier_formats import migrated_files
from lightning_fed.federation.checkpoints.function_constants import accept_other_constants
from lightning_fed.federation.checkpoints.manifest import DIRECTORY, MANIFEST, Manifest, has_manifest
from lightning_fed.federation.checkpoints.references import resolved
from lightning_fed.federation.checkpoints.resaved_files import has_intact_records, is_resaved
from lightning_fed.federation.checkpoints.saving import ALGORITHM, KEY, LAST_STEP, block_name, last_step_name
from lightning_fed.federation.checkpoints.settings import PYTHON, require_equal
from lightning_fed.federation.checkpoints.single_file import (
    STATELESS,
    can_restart_clients,
    is_missing,
    require_directory,
)
from lightning_fed.federation.checkpoints.weights_checksum import WEIGHTS_CHECKSUM, weights_checksum
from lightning_fed.federation.clients.placement import is_device_error
from lightning_fed.federation.clients.unsharded import Unsharded
from lightning_fed.federation.clients.values import copied
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.selection import load


def refusing_by_name[Result, **Arguments](
    restore: Callable[Concatenate[FederationCheckpoint, Arguments], Result],
) -> Callable[Concatenate[FederationCheckpoint, Arguments], Result]:
    """Let a function of a checkpoint name it if it holds something else than the function expects."""

    @wraps(restore)
    def restoring(self: FederationCheckpoint, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        try:
            return restore(self, *args, **kwargs)
        except Exception as error:
            is_of_the_disk = isinstance(error, OSError) and not isinstance(error, FileNotFoundError)
            if is_of_the_disk or is_device_error(error) or repr(str(self.path)) in str(error):
                raise
            raise ValueError(
                f"the checkpoint {str(self.path)!r} cannot be restored here ({type(error).__name__}: {error}): restore "
                "it from a copy, resume from another one, or load only its weights with `load_from_checkpoint`."
            ) from error

    return restoring


@dataclass
class FederationCheckpoint:
    """A checkpoint that a run resumes from.

    Attributes:
        header: what the ordinary file says about the federation.
        path: of the ordinary file.
        directory: of the clients; None if they are in the ordinary file, as a plugin of the user's has it.
        weights: of the consensus model, as the file has them, whatever user code makes of what was read; none if no fit
            is resumed.
        unaveraged: that model, if ``WeightAveraging`` has put its average into ``weights``.
        states: what clients of this rank need to go on training, from ``restore`` until it is theirs: each client's
            row in a state that several have together, and that state.
        logged: what ranks had logged in the epoch, as far as it falls to this one.
        positions: of this rank's data sources, by their first client.
        initial: the per-client values of clients that have not trained.
        results: the paths and saved entries of the lists in which steps have collected outputs.
        migrated: the files of a checkpoint of an earlier format, by name, in the current format.
        referenced: the stored weights, to which the client files may refer.
        weights_only: False if the user has allowed unpickling arbitrary objects.
        sharding: of the run that resumes.
        shared_layers: how many of its parameters are not personalized.
        resumes_fit: else it is only evaluated.
        restarts_clients: their state is missing, so they and the algorithm start again from the consensus model.
        has_edited_weights: the file's weights were changed after it was saved.
        next_epoch: that of the next training step.
        has_begun: that epoch, so that its data was loaded before the save.
        reads_last_step: the files are read as they were after the last step of a stopped fit.
        is_of_another_site: which has written the ordinary file, with its personalized values, into a common folder.
        has_other_sites: sites have joined, left or changed places since it was saved.
        renumbered: then this site's index in the files, and its present one.
    """

    header: dict[str, Any]
    path: Path
    directory: Path | None
    weights: dict[str, Tensor]
    states: list[tuple[dict[int, int], dict[str, Any]]] = field(default_factory=list)
    logged: list[dict[str, Any]] = field(default_factory=list)
    migrated: dict[str, dict[str, Any]] = field(default_factory=dict)
    positions: dict[int, dict[str, Any]] = field(default_factory=dict)
    initial: dict[str, Any] = field(default_factory=dict)
    results: list[tuple[str, Any]] = field(default_factory=list)
    referenced: dict[str, Tensor] = field(default_factory=dict)
    unaveraged: dict[str, Tensor] = field(default_factory=dict)
    weights_only: bool = True
    sharding: Unsharded = field(default_factory=Unsharded)
    shared_layers: int = 0
    restarts_clients: bool = False
    has_edited_weights: bool = False
    next_epoch: int = 0
    has_begun: bool = False
    reads_last_step: bool = False
    is_of_another_site: bool = False
    has_other_sites: bool = False
    renumbered: tuple[int, int] | None = None
    resumes_fit: bool = False

    @classmethod
    def read(
        cls, checkpoint: dict[str, Any], path: Path, directory: Path | None, io: CheckpointIO, required: bool
    ) -> FederationCheckpoint | None:
        """Take the header out of an ordinary checkpoint.

        Args:
            checkpoint: what the ordinary file holds.
            path: of that file.
            directory: of the clients, if a manifest tells which it is; else the file's own word counts.
            io: of the Trainer.
            required: whether a fit is to be resumed.

        Raises:
            ValueError: if it is required (to resume a fit) and absent.
        """
        header = checkpoint.get(KEY)
        if header is not None:
            path = followed(path)
            if directory is None and "files" not in header:
                directory = path.with_name(str(header.get("directory", f"{path.stem}{DIRECTORY}...")))
                manifest = Manifest.read(directory) if isinstance(io, DurableCheckpointIO) else None
                # Only now is the header known if the file has objects that need weights_only=False.
                if manifest and (not is_resaved(path, header, manifest.ordinary.size) or manifest.damage(directory)):
                    raise ValueError(
                        f"The checkpoint {str(path)!r} is damaged: it does not match the checksum in "
                        f"{directory.name}/{MANIFEST}. Restore it from a backup, or resume from another checkpoint."
                    )
            stored = checkpoint.get("state_dict") or {}  # on_load_checkpoint may restore it from another key
            weights = {name: copied(value) for name, value in stored.items()} if required else {}
            checksum = header.get(WEIGHTS_CHECKSUM) if required else None
            is_edited = checksum is not None and checksum != weights_checksum(weights)
            unaveraged = copied(dict(checkpoint.get("current_model_state", {}))) if required else {}
            resumed = cls(
                header,
                path,
                directory,
                weights,
                unaveraged=unaveraged,
                has_edited_weights=is_edited,
                resumes_fit=required,
            )
            if loop := checkpoint.get("loops", {}).get("fit_loop"):
                is_over = loop["epoch_loop.batch_progress"]["is_last_batch"]
                epochs = loop["epoch_progress"]["current"]
                resumed.next_epoch = epochs["started" if is_over else "completed"]
                resumed.has_begun = epochs["started"] > epochs["processed"] and not is_over
            return resumed
        if required:
            raise ValueError(
                f"ckpt_path={str(path)!r} was not saved by a federated strategy (or with save_weights_only=True), so "
                "there is no federation to resume: load its weights with `load_from_checkpoint` and fit without "
                "ckpt_path."
            )
        return None

    @refusing_by_name
    def handle_missing_directory(self, ranks: Ranks, may_restart: bool) -> None:
        """If any rank lacks the directory, let a fit resume from the ordinary file alone; a collective call.

        Raises:
            ValueError: if the directory is needed, or the file is damaged.
        """
        header = self.header
        if not (STATELESS in header or (may_restart and can_restart_clients(header, self.path))):
            require_directory(self.directory, self.path, header)
        if not any(ranks.gather_plain(is_missing(self.directory))):
            return
        if not all(ranks.gather_plain(not ranks.site.is_global_zero or has_intact_records(self.path))):
            raise ValueError(
                f"The checkpoint {str(self.path)!r} is damaged: it does not match the checksums inside it. Restore it "
                "from a backup, or resume from another checkpoint."
            )
        self.directory = None
        header.pop("hosts", None)
        if STATELESS in header:
            header.update(header[STATELESS])
            return
        rank_zero_warn(
            f"The clients' directory of {str(self.path)!r} is missing, so round {header['round']} starts with all "
            "clients at the global model, and with new optimizer and algorithm state (on_missing_state='restart')."
        )
        self.restarts_clients = True
        header.update(joint_index=0, applied_rates=None, cohorts=None, model=MAIN, written=[])

    def return_to_last_step(self, checkpoint: dict[str, Any]) -> None:
        """Resume a stopped fit from before it ended its round and epoch early (``stopped_fits.py``)."""
        last_step = self.header[LAST_STEP]
        has_files = self.directory is not None or last_step_name(ALGORITHM) in self.header.get("files", ())
        if self.restarts_clients or self.has_edited_weights:
            return
        if last_step["was_aggregated"] and not has_files:
            rank_zero_warn(
                f"{str(self.path)!r} was saved after a fit had stopped within a round. Without its directory, training "
                "goes on after that round's early aggregation, and differs from an uninterrupted fit."
            )
            return
        entries, weights = dict(last_step["entries"]), checkpoint.get("state_dict") or {}
        checkpoint.get("current_model_state", weights).update(entries.pop("state_dict", {}))
        checkpoint.get("callbacks", {}).update(entries.pop("callbacks", {}))
        checkpoint.update(entries)
        self.header.update(last_step["header"])
        self.reads_last_step = has_files

    @refusing_by_name
    def open_files(self, checkpoint: dict[str, Any], strategy: Strategy, weights_only: bool) -> None:
        """Prepare to read the client files, before hooks can edit the checkpoint; migrates an earlier format."""
        self.weights_only = weights_only
        self.referenced = self.weights or copied(dict(checkpoint.get("state_dict") or {}))
        if not federation_migrations(self.header, self.path):
            return
        directory, io = self.directory, strategy.checkpoint_io
        require_directory(directory, self.path, self.header)

        def read(name: str) -> dict[str, Any]:
            if directory is None or has_manifest(directory):
                return self.load(name)
            return io.load_checkpoint(directory / name, map_location=torch.device("cpu"), weights_only=weights_only)

        self.migrated = migrated_files(checkpoint, self.path, read, strategy.lightning_module, strategy)

    def epoch_start(self, rounds_per_epoch: int) -> int:
        """The first round of the interrupted epoch; if it is not recorded, all epochs had the same length."""
        start, round = self.header["epoch_start"], self.header["round"]
        return int(round - round % rounds_per_epoch if start is None else start)

    def begins_with_reload(self, federation: Federation, period: int) -> bool:
        """Whether the next step is the first of an epoch for which the Trainer reloads its data."""
        begins_epoch = (federation.round, federation.joint_index) == (federation.epoch_start, 0)
        return period > 0 and begins_epoch and self.next_epoch % period == 0 and not self.has_begun

    @refusing_by_name
    def check(self, settings: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
        """Refuse to resume another federation. An argument that was added since it was saved must have its default.

        Raises:
            ValueError: naming what differs.
        """
        implied = {name: value for name, value in defaults.items() if name not in self.header.get("unrecorded", ())}
        saved = implied | self.header["settings"]
        if self.header.get("python") != PYTHON:
            saved |= accept_other_constants(saved, settings, str(self.path))
        require_equal(saved, settings, str(self.path))
        require_directory(self.directory, self.path, self.header)

    def warn_of_missing_clients(self, federation: Federation) -> None:
        """A fault-tolerant leader saves only its own clients."""
        missing = federation.num_clients - sum(stop - start for start, stop in self.header["blocks"])
        has_state = federation.algorithm.keeps_rows or federation.policy.optimizer_state == "keep"
        if missing > 0 and has_state and "hosts" not in self.header:
            rank_zero_warn(
                f"{str(self.path)!r} was saved with on_peer_loss='drop' and lacks {missing} clients, which "
                "resume from the consensus model with new optimizers. To save all clients, use "
                "on_peer_loss='raise' or data='own'."
            )

    def columns(self) -> dict[str, Any]:
        """The arguments that give a ``ClientBank`` the saved columns. Optimizers need the module's order to match."""
        layers = self.header["layers"]
        rows, *buffers = ([name for name, _ in layers[kind]] for kind in ("rows", "buffers", "counters"))
        return {
            "buffer_shapes": dict([*layers["buffers"], *layers["counters"]]),
            "replaced_buffers": self.header.get("replaced_buffers", ()),
            "saved_names": [None if self.resumes_fit else rows, *buffers],
        }

    @property
    def shapes(self) -> list[list[int]]:
        """Those of the parameters in the saved rows."""
        return [shape for _, shape in self.header["layers"]["rows"]]

    def load(self, name: str) -> dict[str, Any]:
        """The content of a file. What is kept of it must be copied: the run goes on to delete the file."""
        if self.renumbered is not None and name != ALGORITHM:
            old, new = self.renumbered
            block = self._read(block_name(old, old + 1))
            return block | {
                "present": [new] * len(block["present"]),
                "clients": [([new], state) for _, state in block["clients"]],
                "positions": dict(zip([new], block["positions"].values())),
            }
        content = self._read(name)
        return content | self._read(last_step_name(name)) if self.reads_last_step else content

    def _read(self, name: str) -> dict[str, Any]:
        if self.migrated:
            content = self.migrated[name]
        elif self.directory is None:
            content = resolved(self.header["files"][name], self.referenced)
        else:
            content = read_mapped(self.directory / name, weights_only=self.weights_only)
            if name == ALGORITHM and STATELESS in self.header:
                content = self.header[STATELESS]["files"][name]
            content = resolved(content, self.referenced)
            if self.header.get("sharded"):
                return dict(load("sharding.files").read_shards(content, self.directory, self.shapes, self.sharding))
        if self.sharding.size > 1:
            content = load("sharding.files").part_of_file(name, content, self.sharding, self.shapes, self.shared_layers)
        return dict(content)


def goes_on_after(checkpoint: dict[str, Any], trainer: Trainer) -> bool:
    """Whether a checkpoint has a last step, and the Trainer's limits allow another."""
    if (last_step := checkpoint[KEY].get(LAST_STEP)) is None or 0 <= trainer.max_steps <= checkpoint["global_step"]:
        return False
    return trainer.max_epochs is None or not 0 <= trainer.max_epochs <= last_step["entries"]["epoch"]


def warn_of_own_entries(module: LightningModule) -> None:
    """What the module saves or rebuilds itself is not part of the copy."""
    if all(is_overridden(hook, module) for hook in ("on_train_epoch_end", "on_load_checkpoint")):
        rank_zero_warn(
            "Training continues the epoch in which the saved fit had stopped, but what on_save_checkpoint has added "
            "or on_load_checkpoint rebuilds may follow that epoch's on_train_epoch_end. If it matters, end fits by "
            "max_epochs."
        )
