"""The two ends of a round: what happens before the first local step, and the communication after the last one."""

from __future__ import annotations

import warnings
from functools import partial

import numpy as np
import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.position import no_clients
from lightning_fed.federation.rounds.nonfinite import nonfinite_slots, settle_nonfinite
from lightning_fed.federation.rounds.status import send_status_along, sends_status_along


@torch.no_grad()
def start_round(federation: Federation) -> None:
    """Give the cohort what it starts from."""
    algorithm, bank = federation.algorithm, federation.bank
    if federation.policy.optimizer_state == "reset":
        bank.training.reset()
    if not algorithm.keeps_rows:
        move_clients(federation, federation.cohort)
    federation.position.dropped, federation.status.of_any = no_clients(), None
    if federation.may_undo_steps:
        federation.position.buffers_before = bank.buffers.matrix.clone()
    for extension in federation.extensions:
        extension.start_round()
    algorithm.start_round(federation.rows, bank.buffers.matrix, federation.exchange)


@torch.no_grad()
def start_phase(federation: Federation, number: int) -> None:
    """Let the algorithm give the cohort what the next phase of the round begins with."""
    bank, phase = federation.bank, federation.phases[number]
    bank.bind_nothing()
    if number == first_phase_after_mix(federation):
        communicate(federation)
    federation.state.models.activate(phase.model)
    if federation.policy.optimizer_state == "reset":
        bank.training.reset()
    elif phase.after_mix:
        for client in federation.cohorts_of(federation.round)[number].tolist():
            bank.training.reset_model(client)
    federation.algorithm.start_phase(phase, federation.rows, federation.exchange)


def first_phase_after_mix(federation: Federation) -> int | None:
    """The number of the phase that the current round's communication precedes; None if that ends the round."""
    phases = zip(federation.phases, federation.cohorts_of(federation.round))
    return next((number for number, (phase, cohort) in enumerate(phases) if phase.after_mix and len(cohort)), None)


def finish_joint_step(federation: Federation, joint: JointBatch, is_last_round: bool = False) -> None:
    """Count a joint step; after a round's last one communicate, after an epoch's last one make the consensus model.

    Comes before Lightning steps the schedulers, so that an algorithm mixes with the rate that its clients have used,
    and before any callback sees the batch's end.

    Args:
        federation: whose joint step.
        joint: which one.
        is_last_round: no other round follows in this fit.
    """
    federation.position.end_step(joint)
    if (privacy := federation.local_privacy) is not None:
        privacy.end_step()
    federation.algorithm.after_joint_step(joint)
    if joint.is_last_of_round:
        finish_round(federation, is_last_round)
        if federation.round == federation.epoch_start + federation.sampler.rounds_per_epoch:
            federation.position.begin_epoch(federation.round)
            federation.consensus.refresh(ends_epoch=True)
    federation.bank.end_step()


def cut_round(federation: Federation, is_last: bool) -> None:
    """Let clients communicate now: ``max_steps``, a callback or the module has ended the epoch within a round.

    Args:
        federation: whose round.
        is_last: no other one follows in this fit.
    """
    bank = federation.bank
    if federation.position.steps_taken:
        warnings.warn(
            f"Round {federation.round} ends after {federation.joint_index} Trainer steps, but the resumed checkpoint "
            "holds later steps of some clients, which stay in the model. Let the round finish, or resume from an "
            "earlier checkpoint.",
            stacklevel=1,
        )
    bank.bind_nothing()
    for client in bank.present:
        bank.training.take_gradients(client)  # of optimizer steps to which it has not come
    if is_last and federation.sources is not None:
        federation.sources.stop(federation.round, federation.joint_index, federation.sampler)
    federation.position.most_steps = federation.joint_index // federation.sampler.work.accumulate
    if not (federation.position.most_steps or is_last) and (method := federation.single_step_required_by):
        rank_zero_warn(
            f"A round has ended before its first optimizer step, so {method} takes the clients' gradients as zero. "
            "End an epoch only after a whole accumulation window."
        )
    federation.consensus.invalidate()
    finish_round(federation, is_last)
    federation.consensus.refresh(ends_epoch=True)


@torch.no_grad()
def finish_round(federation: Federation, is_last: bool) -> None:
    """Communicate, unless that has preceded a phase, and count the round."""
    bank = federation.bank
    bank.bind_nothing()
    federation.state.models.activate(MAIN)
    if first_phase_after_mix(federation) is None:
        communicate(federation)
    if federation.policy.optimizer_state == "reset":
        bank.training.reset()
    turns = federation.counted_turns(federation.turns_in(federation.round))
    federation.position.end_round(1 if federation.data.legacy_data_order else turns.sum(axis=0))
    if is_last:
        federation.algorithm.finish(federation.rows, federation.exchange)
    elif (privacy := federation.local_privacy) is not None:
        privacy.between_rounds()


def communicate(federation: Federation) -> None:
    """Check the clients' main models, and aggregate them."""
    algorithm, exchange = federation.algorithm, federation.exchange
    federation.state.models.activate(MAIN)
    federation.agree_on_rows(True)
    for extension in federation.extensions:
        extension.end_local_training()
    if federation.clock is not None:
        algorithm.pass_time(federation.clock, federation.cohort, federation.local_steps)
    algorithm.corrupt_rows(federation.rows, exchange)
    if any(extension.communicate(partial(mix, federation)) for extension in federation.extensions):
        return
    if sends_status_along(federation):
        send_status_along(federation)
    elif not algorithm.settles_nonfinite:
        settle_nonfinite(federation)
    mix(federation)


def mix(federation: Federation) -> None:
    """Run the algorithm's communication, of parameters and then of float buffers."""
    algorithm, bank, exchange = federation.algorithm, federation.bank, federation.exchange
    federation.consensus.before_mix()
    mixes_buffers = bank.buffers.width and federation.policy.float_buffers == "mix"
    kept = algorithm._averaged_buffers()[:1] if mixes_buffers else []
    earlier = [each.clone() for each in kept if each.dtype == torch.float64]
    algorithm.mix(federation.rows, exchange)
    if mixes_buffers:
        from lightning_fed.federation.rounds.equal_buffers import keep_exact_in_float64, parts_of, undo_rounding

        bank.unit_vectors = bank.unit_vectors.kept_by(bank.buffers.matrix, federation.ranks.gather_plain)
        before = federation.state.marks() if type(algorithm).mix_buffers is Algorithm.mix_buffers else {}
        own = [] if algorithm._averaged_buffers() else [*map(torch.clone, parts_of(federation, bank.buffers.matrix))]
        algorithm.mix_buffers(bank.buffers.matrix, exchange)
        after = federation.state.marks() if before else {}
        if changed := [name for name, mark in before.items() if after.get(name) != mark]:
            rank_zero_warn(
                f"{type(algorithm).__name__}.mix runs a second time in each round, for the module's float buffers, and "
                f"has changed {changed[0]!r} again. Override mix_buffers, or derive from ServerStrategy."
            )
        keep_exact_in_float64(federation, earlier)
        for buffers in (bank.buffers.matrix, *algorithm._averaged_buffers()):
            bank.unit_vectors.restore(buffers)
        bank.infinite_entries.restore(bank.buffers.matrix)
        if own:
            undo_rounding(federation, bank.buffers.matrix, own, exchange.message_dtype)
    federation.state.store()


def hold_rows(federation: Federation, clients: np.ndarray) -> None:
    """Give rows, and their own state, to these clients (sorted) alone, on all ranks."""
    federation.state.store()
    federation.exchange.hold(clients)
    may_move = federation.exchange.balances_cohorts and len(clients) < federation.num_clients
    federation.bank.hold(federation.exchange.present.tolist(), may_move=may_move)
    federation.state.hold()


def move_clients(federation: Federation, clients: np.ndarray) -> None:
    """:func:`hold_rows`, and bring the clients' module attributes to their rows; a collective call."""
    hold_rows(federation, clients)
    ranks, layout = federation.ranks, federation.layout
    may_move = federation.exchange.balances_cohorts and layout.num_hosts > 1 and not ranks.is_elastic
    if may_move and federation.may_have_own_values:
        from lightning_fed.federation.clients.handover import hand_over

        hand_over(federation.bank, {*clients.tolist()}, layout.replica_of_rank(ranks.global_rank), ranks.gather_files)


def leave_out_round(federation: Federation) -> None:
    """Let clients go on as if they had not trained, because the row of one of them is not finite."""
    restore_buffers(federation)
    for slot in nonfinite_slots(federation):
        federation.bank.forget(federation.bank.present[slot])  # its momentum is not finite either


def restore_buffers(federation: Federation) -> None:
    """Undo what a step that is left out has done to float buffers: its batches may not have been finite."""
    federation.bank.bind_nothing()
    federation.bank.buffers.matrix.copy_(federation.position.buffers_before)
