"""Ranks compare their settings, models and data before the first step; a difference raises on all of them."""

from __future__ import annotations

import hashlib
import json
import os
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import (
    EarlyStopping,
    LRSchedulerConfig,
    ModelCheckpoint,
    Trainer,
    is_overridden,
    rank_zero_warn,
)
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import site_name

Facts = dict[str, Any]

SAME_PROGRAM = "Use the same settings and package version on all ranks."
SAME_MODEL = "Build the same model on all ranks."
TRAINER_SETTINGS = (
    "max_epochs min_epochs max_steps min_steps accumulate_grad_batches limit_train_batches check_val_every_n_epoch "
    "val_check_interval num_sanity_val_steps reload_dataloaders_every_n_epochs precision"
)


def find_difference(federation: Federation, topic: str, facts: Mapping[str, Any]) -> str:
    """The first fact in which two ranks differ, in words; empty if there is none. A collective call.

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
    own_name = site_name(ranks.site_of[ranks.global_rank]) if ranks.are_sites else f"rank {ranks.global_rank}"
    return describe([*earlier.values(), mine], [*earlier, own_name]) if earlier else ""


def describe(everyone: Sequence[Facts], names: Sequence[str]) -> str:
    """Name the first rank that differs from most others."""
    for fact in dict.fromkeys(fact for facts in everyone for fact in facts):
        texts = [json.dumps(facts.get(fact), sort_keys=True) for facts in everyone]
        usual = texts.index(Counter(texts).most_common(1)[0][0])
        for rank, text in enumerate(texts):
            if text != texts[usual]:
                odd, common = (f"{everyone[each].get(fact)!r:.300}" for each in (rank, usual))
                return f"{names[rank]} has {fact}={odd}, but {names[usual]} has {common}."
    return ""


def require_agreement(federation: Federation, topic: str, facts: Mapping[str, Any], fix: str) -> None:
    """Raise a ValueError on all ranks if they differ in a fact; a collective call."""
    if federation.ranks.world_size > 1 and (difference := find_difference(federation, topic, facts)):
        refuse(federation, f"{difference} {fix}")


def refuse(federation: Federation, why: str) -> None:
    """Raise a ValueError here, and on fault-tolerant ranks that wait for this one to start."""
    if federation.peers is not None:
        federation.peers.object_to(why)
    raise ValueError(why)


def agree_on_seed(federation: Federation) -> None:
    """Use one seed for client sampling and data order, also if ``seed_everything`` was given one per rank."""
    ranks = federation.ranks
    seeds = [*ranks.first_entered("seed", federation.seed).values(), *ranks.gather_plain(federation.seed)]
    federation.is_seeded_alike = len({*seeds}) == 1 and "PL_GLOBAL_SEED" in os.environ
    if len({*seeds}) > 1:
        federation.seed = seeds[0]
        rank_zero_warn(
            f"The ranks have different seeds ({seeds[:8]}), but client sampling and data order must agree, so all use "
            f"{seeds[0]}. Pass seed= to the strategy to choose another one."
        )


def program_facts(strategy: Any, trainer: Trainer) -> Facts:
    """The package version and all settings that decide when and what ranks communicate."""
    federation: Federation = strategy.federation
    facts: Facts = {
        "lightning_fed version": import_module("lightning_fed").__version__,
        "Trainer method": trainer.state.fn,
        "strategy": type(strategy).__name__,
        "data": federation.policy.data,
        "ranks per site": strategy.layout.site_ranks or strategy.ranks_per_client,
        **strategy.agreed_settings,
    }
    if trainer.state.fn != "fit":
        return facts
    facts |= {name: getattr(trainer, name, None) for name in TRAINER_SETTINGS.split()}
    if not strategy.layout.site_ranks:  # a site may lack validation data
        facts["validation"] = bool(trainer.enable_validation)
    facts["validation_step"] = is_overridden("validation_step", trainer.lightning_module)
    if not federation.ranks.is_elastic:  # these callbacks make collective calls
        callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
        saving = [(c.state_key, c.save_top_k, c.save_last) for c in callbacks if isinstance(c, ModelCheckpoint)]
        facts["ModelCheckpoint (with save_top_k and save_last)"] = saving
        facts["EarlyStopping"] = [c.state_key for c in callbacks if isinstance(c, EarlyStopping)]
    return facts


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
            refuse(federation, f"{difference} {SAME_PROGRAM}")
        rank_zero_warn(f"{difference} Each rank's clients train with its own value.")


def compare_schedules(federation: Federation, configs: Sequence[LRSchedulerConfig]) -> None:
    """Raise a ValueError if the sites' schedules differ in length, as when each is sized by its own loader.

    With fault tolerance it warns, since a site may have started without the sizes of the others.
    """
    if not federation.ranks.are_sites:
        return
    facts = {f"scheduler {number}": lengths_of(config.scheduler) for number, config in enumerate(configs)}
    if difference := find_difference(federation, "schedulers", facts):
        why = f"{difference} All sites take equally many Trainer steps: use trainer.estimated_stepping_batches."
        if not federation.ranks.is_elastic:
            raise ValueError(why)
        warnings.warn(why, stacklevel=2)


def lengths_of(scheduler: Any) -> Facts:
    """A scheduler's class and step counts, also those in its functions and in the schedulers that it chains."""
    attributes = vars(scheduler)
    counts = {name: value for name, value in attributes.items() if type(value) is int and not name.startswith("_")}
    inner = [*map(lengths_of, attributes.get("_schedulers", ())), *plain(attributes.get("lr_lambdas", []))]
    return {"class": type(scheduler).__name__, **counts, **({"parts": inner} if inner else {})}
