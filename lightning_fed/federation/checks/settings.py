"""Checks of a strategy's settings: against each other, and against the module that it trains."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch.optim import SGD, Optimizer

from lightning_fed._lightning import LightningModule, _MockOptimizer, is_param_in_hook_signature, rank_zero_warn
from lightning_fed.checks import check_kinds, check_names, given
from lightning_fed.federation.callbacks.lightning_callbacks import may_unfreeze
from lightning_fed.federation.clients.optimizer_state import has_evaluation_point, with_inner
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.rules import LocalRule

# What gloo's links are made of; by default plain TCP.
TRANSPORT = "GLOO_DEVICE_TRANSPORT"


def listed_rules(local_rule: LocalRule | Sequence[LocalRule] | None) -> list[LocalRule]:
    """The local rules of a setting that may be none, one, or several.

    Raises:
        ValueError: for what is no rule, or if two of them take a second pass.
    """
    given_rules = [] if local_rule is None else [local_rule] if isinstance(local_rule, LocalRule) else local_rule
    if not isinstance(given_rules, (list, tuple)):
        check_kinds(LocalRule, local_rule=local_rule)
    for rule in given_rules:
        check_kinds(LocalRule, local_rule=rule)
    check_second_passes(given_rules)
    return list(given_rules)


def check_second_passes(rules: Sequence[LocalRule]) -> None:
    """Raise a ValueError for two rules that both evaluate a minibatch again."""
    twice = [type(rule).__name__ for rule in rules if rule.takes_second_pass]
    if len(twice) > 1:
        raise ValueError(
            f"The local rules {twice[0]} and {twice[1]} both evaluate every minibatch a second time, so one would "
            "overwrite the other's gradient. Remove one of them."
        )


def check_backend(process_group_backend: str | None) -> None:
    """Refuse a backend that torch does not know, alone or as in ``"cpu:gloo,cuda:nccl"``; None stands for a default.

    Raises:
        ValueError: naming the setting, its value and the backends that there are.
    """
    check_names(**given(process_group_backend=process_group_backend))
    names = [part.split(":")[-1].lower() for part in (process_group_backend or "gloo").split(",")]
    known = [name for name in dist.Backend.backend_list if name != dist.Backend.UNDEFINED]
    if set(names) - set(known):
        raise ValueError(f"process_group_backend={process_group_backend!r} is not one of {tuple(known)}.")


def check_transport() -> None:
    """Raise a ValueError for an encryption of gloo's links that would not take place."""
    transport = os.environ.get(TRANSPORT)
    certificates = [name for name in os.environ if name.startswith(f"{TRANSPORT}_TCP_TLS")]
    if certificates and transport != "TCP_TLS":
        raise ValueError(f"{certificates[0]} has no effect without {TRANSPORT}=TCP_TLS: set both, or none.")
    if transport is None:
        return
    try:
        dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")
    except RuntimeError as error:
        raise ValueError(
            f"{TRANSPORT}={transport!r} does not work with this build of torch ({error}): leave it out, and encrypt by "
            "a tunnel between the machines (docs/guides/security.md)."
        ) from None


def check_undecided(federation: dict[str, Any], **instead: str) -> None:
    """Refuse settings of every federation that an algorithm decides for itself.

    Args:
        federation: what the user has set.
        **instead: for each setting that is decided, what to set in its place.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, way_out in instead.items():
        if name in federation:
            raise ValueError(f"{name}={federation[name]!r} cannot be set for this algorithm: {way_out}.")


def check_training(federation: Federation, module: LightningModule) -> None:
    """Raise a ValueError for a module, its optimizers and its schedulers if the federation cannot train them."""
    if is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True):
        raise ValueError(
            f"{type(module).__name__}.training_step takes dataloader_iter and fetches batches itself, but in a "
            "federation each client has its own minibatches: take (batch, batch_idx)."
        )
    name, trainer = type(module).__name__, module.trainer
    check_trainable(federation, module)
    for optimizer in filter(has_evaluation_point, with_inner(trainer.optimizers)):
        raise ValueError(
            f"{type(optimizer).__name__} uses different weights for training and evaluation, but clients would only "
            "exchange the training weights. Use an optimizer without train() and eval(), such as AdamW."
        )
    if federation.algorithm.changes_loss and not module.automatic_optimization:
        raise ValueError(
            f"{type(federation.algorithm).__name__} changes the loss that training_step returns, but {name} has "
            "automatic_optimization=False. Return the loss from training_step instead."
        )
    algorithm = federation.algorithm
    needs_steps = algorithm.corrects or algorithm.gathers_gradients or federation.single_step_required_by
    check_optimizers_are_known(federation, module, accepts_sgd=not (needs_steps or federation.rules))
    check_stepped(federation, module)
    rule, policy = federation.participation, federation.policy
    if rule.has_partial_work and federation.whole_turns == 1:
        raise ValueError(
            f"{type(rule).__name__} lets clients stop early, but a round has only one local epoch or step. Set "
            "local_epochs or local_steps to 2 or more."
        )
    if rule.looks and policy.rounds_per_epoch != 1:
        raise ValueError(
            f"{type(rule).__name__} selects each cohort from the current training state, but the "
            f"{policy.rounds_per_epoch} rounds of an epoch are planned together: set rounds_per_epoch=1."
        )
    if federation.algorithm.gathers_gradients and policy.local_steps != 1:
        raise ValueError(
            f"{type(federation.algorithm).__name__} exchanges gradients at every step, but local_steps="
            f"{policy.local_steps}: set local_steps=1 (and rounds_per_epoch='pass')."
        )
    for extension in federation.extensions:
        extension.check_training(trainer)


def rows_include_frozen(module: LightningModule) -> bool:
    """Whether rows hold frozen parameters: those that a callback may unfreeze, or all of a module without others."""
    return may_unfreeze(module.trainer) or not any(parameter.requires_grad for parameter in module.parameters())


def check_trainable(federation: Federation, module: LightningModule) -> None:
    """Raise a ValueError for an optimizer that has nothing to train, or an algorithm that needs a missing optimizer."""
    name, algorithm = type(module).__name__, federation.algorithm
    if any(isinstance(optimizer, _MockOptimizer) for optimizer in module.trainer.optimizers):
        if algorithm.gathers_gradients or algorithm.corrects:
            raise ValueError(
                f"{name}.configure_optimizers returns None, but {type(algorithm).__name__} works on the optimizer's "
                "steps. Return an optimizer, or use FedAvg or gossip."
            )
    elif rows_include_frozen(module) and not may_unfreeze(module.trainer):
        raise ValueError(
            f"{name} has no parameter with requires_grad=True, so there is nothing to federate: unfreeze the parts "
            "that clients should train."
        )


def check_optimizers_are_known(federation: Federation, module: LightningModule, accepts_sgd: bool) -> None:
    """Raise a ValueError for another optimizer than the Trainer's. SGD without momentum has no state to share."""
    optimizers = with_inner(module.trainer.optimizers)
    for name, value in vars(module).items() if federation.num_clients > 1 else ():
        if accepts_sgd and type(value) is SGD and not any(group["momentum"] for group in value.param_groups):
            continue
        if isinstance(value, Optimizer) and not any(value is optimizer for optimizer in optimizers):
            raise ValueError(
                f"{type(module).__name__}.{name} is an optimizer that configure_optimizers has not returned, so the "
                "strategy would see neither its state nor its steps. Return it there, and step it in manual "
                "optimization."
            )


def check_stepped(federation: Federation, module: LightningModule) -> None:
    """Raise a ValueError for a tensor that an optimizer trains beside the module, which clients would share."""
    known = {id(parameter) for parameter in module.parameters()}
    for optimizer in with_inner(module.trainer.optimizers):
        for parameter in (
            each for group in optimizer.param_groups for each in group["params"] if id(each) not in known
        ):
            if federation.num_clients > 1:
                raise ValueError(
                    f"{type(optimizer).__name__} trains a tensor of shape {list(parameter.shape)} that is not a "
                    f"parameter of {type(module).__name__}, so clients would share it. Make it an nn.Parameter, and "
                    "put layers into an nn.ModuleList instead of a list."
                )
            rank_zero_warn(
                f"{type(optimizer).__name__} holds a tensor that is not a registered parameter. The strategy may "
                "replace it by a copy, which is then not trained. Make it an nn.Parameter of the module."
            )


def listed_patterns(patterns: str | Sequence[str] | None, setting: str = "own_parameters") -> Sequence[str]:
    """The patterns of a setting that may be none, one, or several.

    Raises:
        ValueError: for what is no name.
    """
    if patterns is None:
        return ()
    listed: list[Any] = list(patterns) if isinstance(patterns, (list, tuple)) else [patterns]
    for pattern in listed:
        check_names(**{setting: pattern})
    return listed
