"""Ranks compare their settings, models and data before the first step; a difference raises on all of them."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import (
    rank_zero_warn,
)
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.federation.federation import Federation

Facts = dict[str, Any]

SAME_PROGRAM = "Use the same settings and package version on all ranks."
SAME_MODEL = "Build the same model on all ranks."


def find_difference(federation: Federation, topic: str, facts: Mapping[str, Any]) -> str:
    """The facts in which two ranks differ, in words; empty if there are none. A collective call.

    Fault-tolerant ranks do not synchronize: each compares with the facts that were first written to the store.
    """
    ranks, mine = federation.ranks, json.loads(json.dumps(facts, default=str))
    digest = hashlib.sha256(json.dumps(mine, sort_keys=True).encode()).hexdigest()
    if len({*ranks.lockstep.gather_plain(digest)}) > 1:  # equal facts cost one short message
        first = ranks.global_rank - ranks.lockstep.global_rank
        names = [ranks.name(first + rank) for rank in range(ranks.lockstep.world_size)]
        if difference := describe(ranks.lockstep.gather_plain(mine), names):
            return difference
    earlier = ranks.first_entered(topic, mine)
    return describe([*earlier.values(), mine], [*earlier, ranks.host_name]) if earlier else ""


def describe(everyone: Sequence[Facts], names: Sequence[str]) -> str:
    """For the first few facts that differ, name the first rank that differs from most others."""
    sentences = []
    for fact in dict.fromkeys(fact for facts in everyone for fact in facts):
        texts = [json.dumps(facts.get(fact), sort_keys=True) for facts in everyone]
        usual = texts.index(Counter(texts).most_common(1)[0][0])
        for rank in [rank for rank, text in enumerate(texts) if text != texts[usual]][:1]:
            odd, common = (f"{everyone[each].get(fact)!r:.300}" for each in (rank, usual))
            sentences.append(f"{names[rank]} has {fact}={odd}, but {names[usual]} has {common}.")
    return " ".join(sentences[:5])


def require_agreement(federation: Federation, topic: str, facts: Mapping[str, Any], fix: str) -> None:
    """Raise a ValueError on all ranks if they differ in a fact; a collective call."""
    if federation.ranks.world_size > 1 and (difference := find_difference(federation, topic, facts)):
        federation.ranks.refuse(f"{difference} {fix}")


def agree_on_seed(federation: Federation) -> None:
    """Use one seed for client sampling and data order, also if ``seed_everything`` was given one per rank."""
    ranks = federation.ranks
    seeds = [*ranks.first_entered("seed", federation.seed).values(), *ranks.gather_plain(federation.seed)]
    federation.ranks.is_seeded_alike = len({*seeds}) == 1 and "PL_GLOBAL_SEED" in os.environ
    if len({*seeds}) > 1:
        federation.seed = seeds[0]
        rank_zero_warn(
            f"The ranks have different seeds ({seeds[:8]}), but client sampling and data order must agree, so all use "
            f"{seeds[0]}. Pass seed= to the strategy to choose another one."
        )


def model_facts(tensors: Mapping[str, Tensor]) -> Facts:
    """The name, shape and dtype of each tensor, and their order."""
    facts = {
        f"the tensor {name}": f"{list(tensor.shape)} {tensor.dtype}{'' if tensor.requires_grad else ', not trained'}"
        for name, tensor in tensors.items()
    }
    return facts | {"the order of tensors": hashlib.sha256(" ".join(tensors).encode()).hexdigest()[:8]}


def compare_optimizers(federation: Federation, optimizers: Sequence[Optimizer], must_agree: bool) -> None:
    """Raise a ValueError, or else warn, if the ranks' optimizers differ; a collective call."""
    facts: Facts = {"optimizer": [type(optimizer).__name__ for optimizer in optimizers]}
    require_agreement(federation, "optimizers", facts, SAME_PROGRAM)
    if federation.ranks.world_size == 1:
        return
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    names = {name for group in groups for name, value in group.items() if isinstance(value, (float, tuple))}
    facts = {f"optimizer {name}": [plain(group.get(name)) for group in groups] for name in sorted(names)}
    if difference := find_difference(federation, "hyperparameters", facts):
        if must_agree:
            federation.ranks.refuse(f"{difference} {SAME_PROGRAM}")
        rank_zero_warn(f"{difference} Each rank's clients train with its own value.")
