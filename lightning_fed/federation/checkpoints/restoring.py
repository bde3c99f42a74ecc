"""Gives new clients, the algorithm and the federation the state of a checkpoint that has been opened."""

from __future__ import annotations

import copy
import math
import warnings
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.compression import Layer
from lightning_fed.federation.checkpoints.replica_values import as_replica
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint, refusing_by_name
from lightning_fed.federation.checkpoints.saving import ALGORITHM, block_name, norm_layers
from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.clients.placement import host_mask, moved
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.saved_buffers import register_own_buffers
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.rounds.ends import hold_rows
from lightning_fed.federation.rounds.written import take_over_loaded


def restore_clients(
    saved: FederationCheckpoint,
    federation: Federation,
    fitting: bool,
    begin: Callable[[], None],
    share: Callable[[], None] = lambda: None,
) -> None:
    """Restore all but the optimizers, with what user code has changed in the model.

    ``share`` completes the state from other ranks, and ``begin`` sets up the algorithm.
    """
    loaded = [vector.clone() for vector in federation.bank.consensus]
    register_own_buffers(federation.bank.module, saved.header.get("own_buffers", {}), saved.referenced)
    restore(saved, federation)
    if not fitting:
        restore_own_values(saved, federation.bank)
    share()
    restore_written(saved, federation)
    edited = edits(saved, saved.weights, loaded)
    if saved.unaveraged:
        edited = [*map(torch.logical_and, edited, edits(saved, saved.unaveraged, loaded))]
    take_over_loaded(federation, loaded, edited, begin)
    if not fitting:
        show_loaded(saved, federation, loaded)


def show_loaded(saved: FederationCheckpoint, federation: Federation, loaded: list[Tensor]) -> None:
    """Evaluate the global model that the module has loaded, which may be a moving average or edited."""
    bank = federation.bank
    vectors = federation.consensus.exchanged_part(bank.consensus) if saved.is_of_another_site else bank.consensus
    for kind, rows, whole, vector, values in zip(("rows", "buffers"), bank.matrices, bank.consensus, vectors, loaded):
        restored, stop = rows.rounded(whole).to(values), 0
        for name, shape in saved.header["layers"][kind]:
            start, stop = stop, stop + math.prod(saved.sharding.local_shape(shape) if kind == "rows" else shape)
            is_same = torch.allclose(restored[start:stop], values[start:stop], 1e-6, 1e-6)  # also on other ranks
            if name in saved.referenced and stop <= len(vector) and not is_same:
                vector[start:stop] = values[start:stop]
    bank.sync()


@refusing_by_name
def restore(saved: FederationCheckpoint, federation: Federation) -> None:
    """Rows, buffers, counters, bytes, the algorithm's state, and the position in the run."""
    bank, exchange, now = federation.bank, federation.exchange, federation.position
    check_order(saved, bank.whole_layers)
    saved.sharding, saved.shared_layers = federation.sharding, len(bank.shared_layers)
    now.go_to(saved.header["round"], saved.header["joint_index"], AppliedRates(saved.header.get("applied_rates")))
    now.begin_epoch(saved.epoch_start(rounds_per_epoch=1))  # until the training data are known
    now.previous_step = saved.header.get("previous_step")
    now.typical_step = {**saved.header.get("typical_step", {})}
    bank.training.model = saved.header.get("model", MAIN)
    federation.turns[:] = saved.header["turns"]
    federation.data.legacy_data_order = saved.header.get("legacy_data_order", False)
    federation.data.numbers_by_size = saved.header.get("numbers_by_size", True)
    exchange.sent_bytes[:] = np.array(saved.header["sent_bytes"], dtype=np.int64)
    exchange.balances_cohorts &= saved.header.get("sources") is None
    exchange.server_bytes = saved.header["server_bytes"]
    require_own_clients(saved, federation)
    if federation.clock is not None and saved.header.get("clock") is not None:
        federation.clock.load_state(saved.header["clock"])
    elif federation.clock is not None:
        rank_zero_warn(f"{str(saved.path)!r} was saved without a clock, so virtual time starts at the resumed round.")
    for parameter, is_frozen in frozen_parameters(saved, bank):  # a callback does not unfreeze some again
        parameter.requires_grad_(parameter.requires_grad or not is_frozen)
    for name, norm in norm_layers(bank.module).items():  # fine-tuning callbacks freeze their statistics too
        norm.track_running_stats = saved.header.get("track_running_stats", {}).get(name, norm.track_running_stats)
    if not saved.restarts_clients:
        federation.state.load_of_all(copy.deepcopy(saved.load(ALGORITHM)))  # first: a secret names the cohort
    federation.participation.load_state(saved.header["participation"])
    if (privacy := federation.local_privacy) is not None:
        privacy.load_state(saved.header["accountants"])
    chosen = saved.header["cohorts"]
    federation.set_cohorts(None if chosen is None else [np.array(cohort, dtype=np.int64) for cohort in chosen])
    if not federation.algorithm.keeps_rows and federation.joint_index:
        hold_rows(federation, federation.cohort)
    matrices = [(bank.rows.matrix, "rows"), (bank.buffers.matrix, "buffers")]
    if federation.may_undo_steps and federation.joint_index:
        now.buffers_before = torch.empty_like(bank.buffers.matrix)
        matrices.append((now.buffers_before, "buffers_before"))
    own_state = federation.state.of_clients()
    without_rows = {*exchange.clients} - {*exchange.holders.tolist()}
    for start, stop, content in blocks(saved, federation):
        if saved.resumes_fit:
            take_running_values(saved, federation, start, content)
        if range(start, stop) == exchange.clients:  # a rank with other clients times them again
            bank.timed_group_size = content.get("clients_per_step")
        saved.positions |= copy.deepcopy(content.get("positions", {}))
        saved.initial |= content.get("initial", {})
        positions = clients_of_block(federation, start, stop, content)
        if now.joint_index and positions and content.get("last_work", -1) >= now.last_work:  # who has worked longest
            now.last_work, now.applied_rates = content["last_work"], AppliedRates(content["applied_rates"])
        for index, taken in content.get("steps_taken", {}).items():
            mine = copy.deepcopy({client: step for client, step in taken.items() if client in positions})
            now.steps_taken.setdefault(index, {}).update(moved(mine, bank.placement.compute))
        for clients, state in content["clients"]:
            idle = without_rows if state["own"] else ()  # module attributes persist between rounds
            if rows := {client: row for row, client in enumerate(clients) if client in positions or client in idle}:
                saved.states.append((rows, state))
        at_home = {client: position for client, position in positions.items() if position is not None}
        for client, position in at_home.items() if bank.counters.width else ():
            bank.set_counters(client, content["counters"][position])
        places = {client - bank.clients.start: position for client, position in at_home.items()}
        for name, matrix in own_state.items():
            copy_rows(content["own"][name], matrix, places)
        with_rows = filter(bank.has_row, positions)
        slots = {bank.slot(client): saved_row(saved, client, content["present"]) for client in with_rows}
        for matrix, name in matrices:
            copy_rows(content[name], matrix, slots)
    if federation.sources is not None:  # a `setup` hook may have requested the data already
        federation.sources.restore(saved.positions)
    federation.state.hold(stores=False)
    federation.consensus.invalidate()


def take_running_values(
    saved: FederationCheckpoint, federation: Federation, start: int, content: dict[str, Any]
) -> None:
    """Give the logs and outputs of each saved rank in a file to one rank."""
    layout, parts = federation.layout, (content["running"] or {}).get("replicas", [content])
    replica = layout.replica_of_rank(federation.ranks.global_rank)
    count = len(layout.ranks_of(federation.exchange.host))
    for number, part in enumerate(parts):
        is_mine = start in federation.exchange.clients and number % count == replica
        if is_mine:
            saved.logged.append(copy.deepcopy(part["running"] or {}))
        for path, entries in part.get("results", {}).items():
            saved.results.append((path, copy.deepcopy(entries) if is_mine or entries is None else [[], host_mask([])]))


@refusing_by_name
def restore_written(saved: FederationCheckpoint, federation: Federation) -> None:
    """What hooks had written into the consensus model, and no client had yet; a collective call."""
    if saved.header["written"]:
        federation.consensus.refresh()
    # Other ranks round a mean otherwise, and that is nothing that was written.
    rounding = 0.0 if saved.header.get("hosts", len(saved.header["blocks"])) == federation.layout.num_hosts else 1e-6
    vectors, model = federation.bank.consensus, saved.header["written"]
    if model:
        model = [saved.sharding.part_of_rows(model[0], saved.shapes), *model[1:]]
    if model and saved.is_of_another_site:
        vectors, model = federation.consensus.exchanged_part(vectors), federation.consensus.exchanged_part(model)
    for vector, written in zip(vectors, model):
        changed = ~torch.isclose(vector, written.to(vector), rtol=rounding, atol=rounding)
        vector[changed] = written.to(vector)[changed]


def frozen_parameters(saved: FederationCheckpoint, bank: ClientBank) -> Iterator[tuple[Tensor, bool]]:
    """Each parameter, and whether it was frozen; matched by position, since names may have changed."""
    return zip(bank.parameters, (name in saved.header["frozen"] for name, _ in saved.header["layers"]["rows"]))


@refusing_by_name
def freeze_omitted(saved: FederationCheckpoint, bank: ClientBank, pairs: Iterable[tuple[Optimizer, Any]]) -> bool:
    """If the saved run had set up its optimizers again without frozen parameters, freeze these and return True."""
    frozen = {parameter for parameter, is_frozen in frozen_parameters(saved, bank) if is_frozen}
    omitted = any(
        sum(len(group["params"]) for group in state["param_groups"]) < len(held_by([optimizer]))
        for optimizer, state in pairs
        if not frozen.isdisjoint(held_by([optimizer]))
    )
    for parameter in frozen if omitted else ():
        parameter.requires_grad_(False)
    return omitted


def require_own_clients(saved: FederationCheckpoint, federation: Federation) -> None:
    """Raise a ValueError if this is one disk's part of a checkpoint, and this rank's clients are in another."""
    blocks, hosts, exchange = saved.header["blocks"], saved.header.get("hosts"), federation.exchange
    if hosts is None or (exchange.balances_cohorts and not federation.joint_index):
        return
    clients = {client for start, stop in blocks for client in range(start, stop)}
    if not clients >= {*exchange.clients} or (exchange.balances_cohorts and hosts != federation.layout.num_hosts):
        raise ValueError(
            f"The checkpoint {str(saved.path)!r} has only clients {sorted(clients)[:10]}, because its run saved on "
            f"several disks, but {federation.ranks.name(federation.ranks.global_rank)} needs clients "
            f"{[*exchange.clients][:10]}. Resume with the same ranks on the same disks, or load only its weights "
            "with `load_from_checkpoint`."
        )


def check_order(saved: FederationCheckpoint, layers: Sequence[Layer]) -> None:
    """Refuse a module whose parameters come in another order: rows are read by place, so that names may change.

    Raises:
        ValueError: naming the first two that differ.
    """
    stored = saved.header["layers"]["rows"]
    names = {name for name, _ in stored}
    for (name, shape), layer in zip(stored, layers):
        if list(shape) != list(layer.shape) or (name != layer.name and layer.name in names):
            raise ValueError(
                f"The checkpoint {str(saved.path)!r} has {name!r} {list(shape)} where this module has "
                f"{layer.name!r} {list(layer.shape)}. Client models are restored by position, so keep the order "
                "of parameters, or load only the weights with `load_from_checkpoint`."
            )


def edits(saved: FederationCheckpoint, model: Mapping[str, Tensor], loaded: Sequence[Tensor]) -> list[Tensor]:
    """Where the module has loaded other numbers than the file has: masks of rows, float buffers, integer buffers.

    Args:
        model: a state dict in the file.
        loaded: what the module has.
    """
    if saved.has_edited_weights:
        return [torch.ones_like(vector, dtype=torch.bool) for vector in loaded]
    masks = []
    for (kind, layers), vector in zip(saved.header["layers"].items(), loaded):
        # A hook may have converted the tensors.
        weights = {name: model[name] for name, _ in layers if torch.is_tensor(model.get(name))}
        if kind == "rows":
            weights = {name: saved.sharding.part_of(value) for name, value in weights.items()}
            layers = [(name, saved.sharding.local_shape(shape)) for name, shape in layers]
        stored = []
        for (name, _), part in zip(layers, vector.split([math.prod(shape) for _, shape in layers])):
            value = weights.get(name, part).flatten().to(part.device)
            stored.append(value if len(value) == len(part) else part)  # a resized buffer has left the rows
        # A module is loaded before it becomes float64.
        eps, tiny = torch.finfo(torch.float32).eps, torch.finfo(torch.float32).tiny
        masks.append(~torch.isclose(vector, torch.cat([*stored, vector[:0]]).to(vector), rtol=eps, atol=tiny))
    return masks


def saved_row(saved: FederationCheckpoint, client: int, present: list[int]) -> int:
    """Which row of a file is a client's.

    Raises:
        ValueError: if it has none, because the run that saved it kept no rows of idle clients.
    """
    row = bisect_left(present, client)
    if present[row : row + 1] != [client]:
        raise ValueError(
            f"The checkpoint {str(saved.path)!r} has no model for client {client}: it was saved with "
            "evaluate='consensus' and float_buffers='mix', which do not keep the models of idle clients. Use the "
            "same settings, or load only its weights with `load_from_checkpoint`."
        )
    return row


@refusing_by_name
def restore_training(saved: FederationCheckpoint, bank: ClientBank, keeps_states: bool) -> None:
    """What exists in a fit only: the clients' optimizers, loss scalers and gradients.

    Args:
        bank: of the clients.
        keeps_states: of optimizers; else these begin anew.
    """
    frozen = [*frozen_parameters(saved, bank)]
    is_temporary = all(is_frozen for _, is_frozen in frozen)  # as after `freeze()` for a validation
    for parameter, is_frozen in () if is_temporary else frozen:  # only now: configure_optimizers may leave these out
        parameter.requires_grad_(not is_frozen)
    while saved.states:
        rows, state = saved.states.pop()
        bank.load_states(rows, state if keeps_states else {**state, "optimizers": [], "other optimizers": {}})
    bank.own.load_initial_values(saved.initial, bank.placement.compute)
    bank.own.load_results(saved.results, bank.placement.compute)
    is_within_epoch = any("logs" in each for each in saved.logged)
    if is_within_epoch and (lost := [path.removesuffix(CONTENTS) for path, entries in saved.results if not entries]):
        warnings.warn(
            f"The fit resumes within an epoch, and {lost[0]!r} lacks the outputs that steps had collected, which were "
            "too large or not plain values. What hooks compute from it covers only a part of this epoch. Use self.log "
            "or a torchmetrics object, or resume from the end of an epoch.",
            stacklevel=1,
        )
    bank.training.detach()  # from what Lightning's file has of the client that was bound


@refusing_by_name
def restore_own_values(saved: FederationCheckpoint, bank: ClientBank) -> None:
    """Instead, to evaluate: what clients have changed in the module beside their rows."""
    for rows, state in saved.states:
        bank.load_own_values(rows, state)
    bank.own.load_initial_values(saved.initial, bank.placement.compute)


def blocks(saved: FederationCheckpoint, federation: Federation) -> Iterator[tuple[int, int, dict[str, Any]]]:
    """Yields (start, stop, content) for each file that may tell of this rank's clients."""
    mine, exchange = federation.exchange.clients, federation.exchange
    for start, stop in () if saved.restarts_clients else saved.header["blocks"]:
        if exchange.balances_cohorts or range(max(start, mine.start), min(stop, mine.stop)):
            content = saved.load(block_name(start, stop))
            has_replicas = "replicas" in (content.get("running") or {})
            yield start, stop, as_replica(federation, content) if has_replicas else content


def copy_rows(saved: Tensor, matrix: Tensor, rows: Mapping[int, int]) -> None:
    """``matrix[row] = saved[rows[row]]``, neighbours at once, and without a second matrix on its device."""
    pairs = sorted(rows.items())[-1 if matrix.stride(0) == 0 else 0 :]  # replicas of one model have one row together
    for _, run in groupby(range(len(pairs)), key=lambda i: (pairs[i][0] - i, pairs[i][1] - i)):
        first, *others = run
        (row, saved_row), length = pairs[first], 1 + len(others)
        matrix.narrow(0, row, length).copy_(saved.narrow(0, saved_row, length))


def clients_of_block(federation: Federation, start: int, stop: int, content: dict[str, Any]) -> dict[int, int | None]:
    """The position in the file's block of each client of this rank that a file tells of.

    The position is None for clients that are not at home anywhere, of which only the present ones have a state.
    """
    mine, exchange = federation.exchange.clients, federation.exchange
    if exchange.balances_cohorts:
        return dict.fromkeys(set(content["present"]) & set(exchange.present.tolist()))
    return {client: client - start for client in range(max(start, mine.start), min(stop, mine.stop))}
