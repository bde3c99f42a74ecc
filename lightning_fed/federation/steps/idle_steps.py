"""Under manual optimization, a rank without work assumes that the others step as its own last client did."""

from __future__ import annotations

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.steps.local_step import LocalStep


class IdleSteps:
    """Ranks in one process group correct this after each step. Sites and fault-tolerant ranks cannot, and warn."""

    def __init__(self, local: LocalStep) -> None:
        self._local, self._typical = local, local.federation.position.typical_step
        self._seen: set[int] = set()  # increments of `global_step`
        self._is_first, self._guesses = True, 0  # joint steps before this rank knew of any client's

    def follow(self, joint: JointBatch, counts: list[int] | None) -> list[int]:
        """By how much a joint step advances Lightning's counters; ``counts`` are a client's, if this rank had one."""
        federation, schedulers, ranks = self._local.federation, self._local.schedulers, self._local.federation.ranks
        if self._is_first and (joint.index or len(federation.cohort) < federation.num_clients):
            answers = ranks.gather_plain(counts and [counts, schedulers.stepped()])
            if counts is None and any(answers):
                counts, stepped = next(filter(None, answers))
                schedulers.follow(stepped)
        self._is_first, missed = False, 0
        if counts is not None:
            missed, self._typical["counts"] = 0 if "counts" in self._typical else self._guesses, counts
        has_other_groups = ranks.world_size > ranks.site.world_size
        self._guesses += has_other_groups and "counts" not in self._typical
        typical = self._typical.get("counts", [1] * 4)
        self._seen.add(typical[1])
        has_missed_schedulers = missed and schedulers.stepped()
        is_uncertain = (has_missed_schedulers or len(self._seen) > 1) and has_other_groups
        if is_uncertain and (counts is None or self._guesses or has_unequal_work(federation)):
            rank_zero_warn(
                "training_step takes a varying number of optimizer steps, or steps schedulers before every site has "
                "trained. An idle site must guess them, so its global_step and per-step schedulers can differ from the "
                "others'. Use automatic optimization, or set local_steps and train all clients in every round."
            )
        return [count + missed * max(count - 1, 0) for count in typical]


def has_unequal_work(federation: Federation) -> bool:
    """Whether some clients take fewer steps than others in the round of the present joint step."""
    sampler, joint = federation.sampler, federation.position.joint_batch
    if len(federation.cohort_of(joint.round)) < federation.num_clients:  # choosing the next one may be collective
        return True
    turns = sampler.turns_in(joint.round)[joint.phase].tolist()
    return len({*map(sampler.work.batches_per_phase, sampler.sizes, turns)}) > 1
