"""From a checkpoint back to clients: which one a run resumes from, and what it finds there."""

from __future__ import annotations

import copy
import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import wraps
from itertools import groupby
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import CheckpointIO, Strategy, rank_zero_warn
from lightning_fed.compat.storage import federation_migrations
from lightning_fed.compression import Layer
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO, followed, read_mapped
from lightning_fed.federation.checkpoints.earlier_formats import migrated_files
from lightning_fed.federation.checkpoints.manifest import DIRECTORY, MANIFEST, Manifest, has_manifest
from lightning_fed.federation.checkpoints.references import resolved
from lightning_fed.federation.checkpoints.resaved_files import WEIGHTS_CHECKSUM, has_intact_records, weights_checksum
from lightning_fed.federation.checkpoints.saving import (
    ALGORITHM,
    KEY,
    LAST_STEP,
    block_name,
    last_step_name,
    norm_layers,
)
from lightning_fed.federation.checkpoints.settings import require_equal
from lightning_fed.federation.checkpoints.sharded_files import part_of_file, read_shards
from lightning_fed.federation.checkpoints.single_file import (
    STATELESS,
    can_restart_clients,
    is_missing,
    require_directory,
)
from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.placement import is_device_error
from lightning_fed.federation.clients.sharding import Sharding
from lightning_fed.federation.clients.values import copied
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.rounds.consensus import exchanged_part, refresh_consensus
from lightning_fed.federation.rounds.ends import hold_rows

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def refusing_by_name(
    restore: Callable[Concatenate[FederationCheckpoint, Arguments], Result],
) -> Callable[Concatenate[FederationCheckpoint, Arguments], Result]:
    """Let a method name the checkpoint if that holds something else than the method expects."""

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
        states: what clients of this rank need to go on training, from :meth:`restore` until it is theirs: each client's
            row in a state that several have together, and that state.
        logged: what ranks had logged in the epoch, as far as it falls to this one.
        positions: of this rank's data sources, by their first client.
        migrated: the files of a checkpoint of an earlier format, by name, in the current format.
        referenced: the stored weights, to which the client files may refer.
        weights_only: False if the user has allowed unpickling arbitrary objects.
        sharding: of the run that resumes.
        shared_layers: how many of its parameters are not personalized.
        restarts_clients: their state is missing, so they and the algorithm start again from the consensus model.
        has_edited_weights: the file's weights were changed after it was saved.
        reads_last_step: the files are read as they were after the last step of a stopped fit.
    """

    header: dict[str, Any]
    path: Path
    directory: Path | None
    weights: dict[str, Tensor]
    states: list[tuple[dict[int, int], dict[str, Any]]] = field(default_factory=list)
    logged: list[dict[str, Any]] = field(default_factory=list)
    migrated: dict[str, dict[str, Any]] = field(default_factory=dict)
    positions: dict[int, dict[str, Any]] = field(default_factory=dict)
    referenced: dict[str, Tensor] = field(default_factory=dict)
    weights_only: bool = True
    sharding: Sharding | None = None
    shared_layers: int = 0
    restarts_clients: bool = False
    has_edited_weights: bool = False
    reads_last_step: bool = False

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
                if isinstance(io, DurableCheckpointIO) and Manifest.read(directory) is not None:
                    raise ValueError(
                        f"The checkpoint {str(path)!r} is damaged: it does not match the checksum in "
                        f"{directory.name}/{MANIFEST}. Restore it from a backup, or resume from another checkpoint."
                    )
            weights = {name: copied(value) for name, value in checkpoint["state_dict"].items()} if required else {}
            checksum = header.get(WEIGHTS_CHECKSUM) if required else None
            is_edited = checksum is not None and checksum != weights_checksum(weights)
            return cls(header, path, directory, weights, has_edited_weights=is_edited)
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
        checkpoint.update(last_step["entries"])
        self.header.update(last_step["header"])
        self.reads_last_step = has_files

    @refusing_by_name
    def open_files(self, checkpoint: dict[str, Any], strategy: Strategy, weights_only: bool) -> None:
        """Prepare to read the client files, before hooks can edit the checkpoint; migrates an earlier format."""
        self.weights_only = weights_only
        self.referenced = self.weights or copied(dict(checkpoint["state_dict"]))
        if not federation_migrations(self.header, self.path):
            return
        directory, io = self.directory, strategy.checkpoint_io
        require_directory(directory, self.path, self.header)

        def load(name: str) -> dict[str, Any]:
            if directory is None or has_manifest(directory):
                return self._load(name)
            return io.load_checkpoint(directory / name, map_location=torch.device("cpu"), weights_only=weights_only)

        self.migrated = migrated_files(checkpoint, self.path, load, strategy.lightning_module, strategy)

    def epoch_start(self, rounds_per_epoch: int) -> int:
        """The first round of the interrupted epoch; if it is not recorded, all epochs had the same length."""
        start, round = self.header["epoch_start"], self.header["round"]
        return int(round - round % rounds_per_epoch if start is None else start)

    @refusing_by_name
    def check(self, settings: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
        """Refuse to resume another federation. An argument that was added since it was saved must have its default.

        Raises:
            ValueError: naming what differs.
        """
        implied = {name: value for name, value in defaults.items() if name not in self.header.get("unrecorded", ())}
        require_equal(implied | self.header["settings"], settings, str(self.path))
        require_directory(self.directory, self.path, self.header)

    @refusing_by_name
    def restore(self, federation: Federation) -> None:
        """Rows, buffers, counters, bytes, the algorithm's state, and the position in the run."""
        bank, exchange = federation.bank, federation.exchange
        self._check_order(bank.whole_layers)
        self.sharding, self.shared_layers = federation.sharding, len(bank.shared_layers)
        federation.round, federation.joint_index = self.header["round"], self.header["joint_index"]
        federation.epoch_start = self.epoch_start(rounds_per_epoch=1)  # until the training data are known
        federation.applied_rates = AppliedRates(self.header.get("applied_rates"))
        bank.training.model = self.header.get("model", MAIN)
        federation.turns[:] = self.header["turns"]
        federation.legacy_data_order = self.header.get("legacy_data_order", False)
        federation.numbers_by_size = self.header.get("numbers_by_size", True)
        exchange.sent_bytes[:] = np.array(self.header["sent_bytes"], dtype=np.int64)
        exchange.deals_evenly &= self.header.get("sources") is None
        exchange.server_bytes = self.header["server_bytes"]
        self._require_own_clients(federation)
        if federation.clock is not None:
            self._restore_clock(federation.clock)
        for parameter, is_frozen in self._frozen(bank):  # a callback does not unfreeze some again
            parameter.requires_grad_(parameter.requires_grad or not is_frozen)
        for name, norm in norm_layers(bank.module).items():  # fine-tuning callbacks freeze their statistics too
            norm.track_running_stats = self.header.get("track_running_stats", {}).get(name, norm.track_running_stats)
        if not self.restarts_clients:
            federation.state.load_of_all(copy.deepcopy(self._load(ALGORITHM)))  # first: a secret names the cohort
        federation.participation.load_state(self.header["participation"])
        if federation.local_privacy is not None:
            federation.local_privacy.load_state(self.header["accountants"])
        chosen = self.header["cohorts"]
        federation.set_cohorts(None if chosen is None else [np.array(cohort, dtype=np.int64) for cohort in chosen])
        if not federation.algorithm.keeps_rows and federation.joint_index:
            hold_rows(federation, federation.cohort)
        matrices = [(bank.rows.matrix, "rows"), (bank.buffers.matrix, "buffers")]
        if federation.may_undo_steps and federation.joint_index:
            federation.buffers_before = torch.empty_like(bank.buffers.matrix)
            matrices.append((federation.buffers_before, "buffers_before"))
        own_state = federation.state.of_clients()
        without_rows = {*exchange.clients} - {*exchange.holders.tolist()}
        for start, stop, content in self._blocks(federation):
            if self.weights and start in exchange.clients and content["running"] is not None:
                self.logged.append(copy.deepcopy(content["running"]))
            self.positions |= copy.deepcopy(content.get("positions", {}))
            positions = dict(clients_of_block(federation, start, stop, content))
            for clients, state in content["clients"]:
                idle = without_rows if state["own"] else ()  # module attributes persist between rounds
                if rows := {client: row for row, client in enumerate(clients) if client in positions or client in idle}:
                    self.states.append((rows, state))
            at_home = {client: position for client, position in positions.items() if position is not None}
            for client, position in at_home.items() if bank.counters.width else ():
                bank.set_counters(client, content["counters"][position])
            places = {client - bank.clients.start: position for client, position in at_home.items()}
            for name, matrix in own_state.items():
                copy_rows(content["own"][name], matrix, places)
            with_rows = filter(bank.has_row, positions)
            slots = {bank.slot(client): self._saved_row(client, content["present"]) for client in with_rows}
            for matrix, name in matrices:
                copy_rows(content[name], matrix, slots)
        if federation.sources is not None:  # a `setup` hook may have requested the data already
            federation.sources.restore(self.positions)
        federation.state.hold(stores=False)
        federation.consensus_is_stale = True

    @refusing_by_name
    def restore_written(self, federation: Federation) -> None:
        """What hooks had written into the consensus model, and no client had yet; a collective call."""
        if self.header["written"] or (federation.ranks.are_sites and not federation.ranks.is_elastic):
            refresh_consensus(federation)  # at all sites, if any may have written
        # Other ranks round a mean otherwise, and that is nothing that was written.
        rounding = 0.0 if self.header.get("hosts", len(self.header["blocks"])) == federation.layout.num_hosts else 1e-6
        vectors, saved = federation.bank.consensus, self.header["written"]
        if saved and self.sharding is not None:
            saved = [self.sharding.part_of_rows(saved[0], self._shapes), *saved[1:]]
        if saved and self.is_of_another_site(federation):
            vectors, saved = exchanged_part(federation, vectors), exchanged_part(federation, saved)
        for vector, written in zip(vectors, saved):
            changed = ~torch.isclose(vector, written.to(vector), rtol=rounding, atol=rounding)
            vector[changed] = written.to(vector)[changed]

    def _frozen(self, bank: ClientBank) -> Iterator[tuple[Tensor, bool]]:
        """Each parameter, and whether it was frozen; matched by position, since names may have changed."""
        return zip(bank.parameters, (name in self.header["frozen"] for name, _ in self.header["layers"]["rows"]))

    def is_of_another_site(self, federation: Federation) -> bool:
        """Whether another site has written the ordinary file, with its personalized values, into a common folder."""
        return federation.ranks.are_sites and self.header["blocks"][0][0] != federation.exchange.clients.start

    def _require_own_clients(self, federation: Federation) -> None:
        """Raise a ValueError if this is one disk's part of a checkpoint, and this rank's clients are in another."""
        blocks, hosts, exchange = self.header["blocks"], self.header.get("hosts"), federation.exchange
        if hosts is None or (exchange.deals_evenly and not federation.joint_index):
            return
        saved = {client for start, stop in blocks for client in range(start, stop)}
        if not saved >= {*exchange.clients} or (exchange.deals_evenly and hosts != federation.layout.num_hosts):
            raise ValueError(
                f"The checkpoint {str(self.path)!r} has only clients {sorted(saved)[:10]}, because its run saved on "
                f"several disks, but {federation.ranks.name(federation.ranks.global_rank)} needs clients "
                f"{[*exchange.clients][:10]}. Resume with the same ranks on the same disks, or load only its weights "
                "with `load_from_checkpoint`."
            )

    def _check_order(self, layers: Sequence[Layer]) -> None:
        """Refuse a module whose parameters come in another order: rows are read by place, so that names may change.

        Raises:
            ValueError: naming the first two that differ.
        """
        saved = self.header["layers"]["rows"]
        names = {name for name, _ in saved}
        for (name, shape), layer in zip(saved, layers):
            if list(shape) != list(layer.shape) or (name != layer.name and layer.name in names):
                raise ValueError(
                    f"The checkpoint {str(self.path)!r} has {name!r} {list(shape)} where this module has "
                    f"{layer.name!r} {list(layer.shape)}. Client models are restored by position, so keep the order "
                    "of parameters, or load only the weights with `load_from_checkpoint`."
                )

    def edits(self, loaded: Sequence[Tensor]) -> list[Tensor]:
        """Where the module has loaded other numbers than the file has: masks of rows, float buffers, integer buffers.

        Args:
            loaded: what the module has.
        """
        if self.has_edited_weights:
            return [torch.ones_like(vector, dtype=torch.bool) for vector in loaded]
        masks = []
        for (kind, layers), vector in zip(self.header["layers"].items(), loaded):
            weights = self.weights
            if kind == "rows" and (sharding := self.sharding) is not None:
                weights = {name: sharding.part_of(weights[name]) for name, _ in layers if name in weights}
                layers = [(name, sharding.local_shape(shape)) for name, shape in layers]
            parts = vector.split([math.prod(shape) for _, shape in layers])
            if kind != "rows":  # a hook may have resized a buffer, which then left the rows
                sizes = {name: math.prod(shape) for name, shape in layers}
                present = sizes.keys() & weights.keys()
                weights = {name: weights[name] for name in present if weights[name].numel() == sizes[name]}
            saved = [weights.get(name, part).flatten().to(part.device) for (name, _), part in zip(layers, parts)]
            # A module is loaded before it becomes float64.
            eps, tiny = torch.finfo(torch.float32).eps, torch.finfo(torch.float32).tiny
            masks.append(~torch.isclose(vector, torch.cat([*saved, vector[:0]]).to(vector), rtol=eps, atol=tiny))
        return masks

    def _saved_row(self, client: int, present: list[int]) -> int:
        """Which row of a file is a client's.

        Raises:
            ValueError: if it has none, because the run that saved it kept no rows of idle clients.
        """
        row = bisect_left(present, client)
        if present[row : row + 1] != [client]:
            raise ValueError(
                f"The checkpoint {str(self.path)!r} has no model for client {client}: it was saved with "
                "evaluate='consensus' and float_buffers='mix', which do not keep the models of idle clients. Use the "
                "same settings, or load only its weights with `load_from_checkpoint`."
            )
        return row

    def _restore_clock(self, clock: VirtualClock) -> None:
        state = self.header.get("clock")
        if state is not None:
            clock.load_state(state)
        else:
            rank_zero_warn(
                f"{str(self.path)!r} was saved without a clock, so virtual time starts at the resumed round."
            )

    @refusing_by_name
    def restore_training(self, bank: ClientBank, keeps_states: bool) -> None:
        """What exists in a fit only: the clients' optimizers, loss scalers and gradients.

        Args:
            bank: of the clients.
            keeps_states: of optimizers; else these begin anew.
        """
        for parameter, is_frozen in self._frozen(bank):  # only now, since configure_optimizers may leave these out
            parameter.requires_grad_(not is_frozen)
        while self.states:
            rows, state = self.states.pop()
            bank.load_states(rows, state if keeps_states else {**state, "optimizers": [], "other optimizers": {}})
        bank.training.detach()  # from what Lightning's file has of the client that was bound

    @refusing_by_name
    def restore_own_values(self, bank: ClientBank) -> None:
        """Instead, to evaluate: what clients have changed in the module beside their rows."""
        for rows, state in self.states:
            bank.load_own_values(rows, state)

    def _blocks(self, federation: Federation) -> Iterator[tuple[int, int, dict[str, Any]]]:
        """Yields (start, stop, content) for each file that may tell of this rank's clients."""
        mine, exchange = federation.exchange.clients, federation.exchange
        for start, stop in () if self.restarts_clients else self.header["blocks"]:
            if exchange.deals_evenly or range(max(start, mine.start), min(stop, mine.stop)):
                yield start, stop, self._load(block_name(start, stop))

    @property
    def buffer_shapes(self) -> dict[str, list[int]]:
        """The shapes that the buffers have in the saved rows, by name."""
        return {name: shape for kind in ("buffers", "counters") for name, shape in self.header["layers"][kind]}

    @property
    def _shapes(self) -> list[list[int]]:
        return [shape for _, shape in self.header["layers"]["rows"]]

    def _load(self, name: str) -> dict[str, Any]:
        """What is kept of it must be copied: the run goes on to delete the file."""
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
                return dict(read_shards(content, self.directory, self._shapes, self.sharding))
        if self.sharding is not None:
            content = part_of_file(name, content, self.sharding, self._shapes, self.shared_layers)
        return dict(content)


def copy_rows(saved: Tensor, matrix: Tensor, rows: Mapping[int, int]) -> None:
    """``matrix[row] = saved[rows[row]]``, neighbours at once, and without a second matrix on its device."""
    pairs = sorted(rows.items())[-1 if matrix.stride(0) == 0 else 0 :]  # replicas of one model have one row together
    for _, run in groupby(range(len(pairs)), key=lambda i: (pairs[i][0] - i, pairs[i][1] - i)):
        first, *others = run
        (row, saved_row), length = pairs[first], 1 + len(others)
        matrix.narrow(0, row, length).copy_(saved.narrow(0, saved_row, length))


def clients_of_block(
    federation: Federation, start: int, stop: int, content: dict[str, Any]
) -> Iterator[tuple[int, int | None]]:
    """Yields (client, its position in the file's block) for each client of this rank that a file tells of.

    The position is None for clients that are not at home anywhere, of which only the present ones have a state.
    """
    mine, exchange = federation.exchange.clients, federation.exchange
    if exchange.deals_evenly:
        for client in set(content["present"]) & set(exchange.present.tolist()):
            yield client, None
        return
    for client in range(max(start, mine.start), min(stop, mine.stop)):
        yield client, client - start
