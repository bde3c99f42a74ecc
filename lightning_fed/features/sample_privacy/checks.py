"""Rejects strategies, Trainers and modules under which the guarantee of DP-SGD would not hold."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from lightning_fed._lightning import LightningModule
from lightning_fed.constraints import shown
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.privacy_options import SampleLevelPrivacy
from lightning_fed.federation.strategy import FederatedStrategy


def reject(*rules: tuple[object, str, str]) -> None:
    """Raise a ValueError for the first rule that applies; each has a condition, what is unsupported, and the fix."""
    for applies, what, fix in rules:
        if applies:
            raise ValueError(f"sample_privacy does not support {what}. {fix}.")


def check_strategy(strategy: FederatedStrategy, privacy: SampleLevelPrivacy) -> None:
    """The options that the base of all strategies knows."""
    federation: Federation = strategy.federation
    policy, rule = federation.policy, federation.participation
    check_rules(federation.rules)
    reject(
        (
            not strategy.declares("supports_sample_privacy"),
            f"{type(strategy).__name__}, which may read data outside the private gradients",
            "Use FedAvgStrategy or GossipStrategy, or set supports_sample_privacy = True in a class that does not",
        ),
        (rule.looks, f"participation={shown(rule)}, which may read data or losses", "Sample clients uniformly"),
        (
            policy.clients_per_step not in (1, "heuristic"),
            f"clients_per_step={policy.clients_per_step!r}",
            "Set it to 1",
        ),
        (strategy.ranks_per_client != 1, f"ranks_per_client={strategy.ranks_per_client}", "Set it to 1"),
        (
            strategy.on_peer_loss != "raise" and policy.data != "own",
            "on_peer_loss='drop' on shared data, where a restarted rank would forget the budget that it has spent",
            "Use on_peer_loss='raise', or data='own'",
        ),
        (
            policy.on_nonfinite != "raise",
            "on_nonfinite='drop', under which one sample can decide whether its client is dropped",
            "Use on_nonfinite='raise'",
        ),
        (
            policy.data == "own" and privacy.secret_seed is not None,
            "secret_seed with data='own', since other sites could subtract the noise",
            "Remove secret_seed",
        ),
    )


def check_rules(rules: Iterable[Any]) -> None:
    """Local rules may change the private gradient, but not compute another one."""
    for rule in rules:
        what = f"{type(rule).__name__}, whose second pass over the minibatch is not accounted for"
        reject((rule.takes_second_pass, what, "Remove it"))


def check_trainer(module: LightningModule, privacy: SampleLevelPrivacy) -> None:
    """The Trainer's settings, and the way in which the module optimizes."""
    trainer: Any = module.trainer
    reject(
        (not module.automatic_optimization, "manual optimization", "Return the loss from training_step"),
        (
            trainer.precision not in ("32-true", "64-true", "bf16-mixed", "bf16-true"),
            f"precision={trainer.precision!r}, whose overflows and skipped steps are not accounted for",
            "Use 'bf16-mixed' or '32-true'",
        ),
        (
            trainer.reload_dataloaders_every_n_epochs,
            "reload_dataloaders_every_n_epochs, which may move samples between the clients' accountants",
            "Set it to 0",
        ),
        (
            privacy.max_epsilon is not None and (trainer.min_epochs or trainer.min_steps),
            "min_epochs or min_steps with max_epsilon, since they would keep the fit from stopping",
            "Remove them",
        ),
        (
            any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in trainer.optimizers),
            "LBFGS, which evaluates a minibatch several times",
            "Use an optimizer such as SGD or Adam",
        ),
        (
            any(config.reduce_on_plateau for config in trainer.lr_scheduler_configs),
            "a scheduler that monitors a metric, since metrics are not private",
            "Use one that depends only on the step or epoch",
        ),
    )


def check_layers(module: LightningModule, trained: Iterable[nn.Parameter]) -> None:
    """Name the first layer that would leak; ``trained`` are the clients' own."""
    known = {*map(id, trained)}
    for name, layer in module.named_modules():
        own = [parameter for parameter in layer.parameters(recurse=False) if parameter.requires_grad]
        it = f"the layer {name!r} ({type(layer).__name__})" if name else type(layer).__name__
        is_batch_norm = isinstance(layer, nn.modules.batchnorm._BatchNorm)
        has_statistics = getattr(layer, "track_running_stats", False)
        reject(
            (
                is_batch_norm and (layer.training or not has_statistics),
                f"{it}, which mixes the samples of a minibatch",
                "Replace it with GroupNorm, as opacus.validators.ModuleValidator.fix does, or put it in eval mode",
            ),
            (has_statistics and layer.training, f"the running statistics of {it}", "Set track_running_stats=False"),
            (
                isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and (layer.max_norm or layer.scale_grad_by_freq),
                f"{it} with max_norm or scale_grad_by_freq, which depend on the minibatch",
                "Remove these arguments",
            ),
            (not known >= {*map(id, own)}, f"{it}, which a callback trains without noise", "Remove the callback"),
        )


def log_with_warning(log: Callable[..., None], hook: str, name: str, *args: Any, **kwargs: Any) -> None:
    """For a log that bypasses ``self.log``. It is not discarded, because programs may read or monitor it."""
    warnings.warn(
        f"{name!r} is logged in {hook} through super().log, a stored self.log or a callback. It has no noise, so "
        "epsilon does not cover it. If it depends on training data, remove it, or call self.log, which is ignored.",
        stacklevel=1,
    )
    log(hook, name, *args, **kwargs | {"batch_size": kwargs["batch_size"] or 1})  # Lightning has no minibatch
