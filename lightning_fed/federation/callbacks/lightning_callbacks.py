"""Callbacks of Lightning that take the module for the one model of the training: what they mean in a federation."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

from torch import nn
from torch.nn.utils.prune import BasePruningMethod

from lightning_fed._lightning import (
    BaseFinetuning,
    BatchSizeFinder,
    Callback,
    EarlyStopping,
    GradientAccumulationScheduler,
    LearningRateFinder,
    LightningModule,
    ModelPruning,
    StochasticWeightAveraging,
    ThroughputMonitor,
    Trainer,
    WeightAveraging,
    rank_zero_warn,
)
from lightning_fed._lightning.early_stopping import check_once_per_round
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.consensus import has_model_per_round


def adapt_callbacks(
    trainer: Trainer,
    module: LightningModule,
    federation: Federation,
    patches: Patches,
    is_of_training: Callable[[str], bool],
) -> None:
    """Let averages of weights be those of the consensus model, and refuse what cannot work.

    Raises:
        ValueError: naming the callback and the way out.
    """
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    warn_of_unsaved_clients(trainer, federation)
    for callback in callbacks:
        name = type(callback).__name__
        if isinstance(callback, LearningRateFinder):
            if federation.is_private or federation.ranks.is_elastic:
                raise ValueError(
                    f"{name} (Tuner.lr_find) trains on the pooled data, without privacy or fault tolerance. Tune with "
                    "a Trainer without these options, then set the learning rate."
                )
            from lightning_fed.federation.callbacks.learning_rate_finder import find_learning_rate

            patches.set(callback, "lr_find", partial(find_learning_rate, callback))
        if isinstance(callback, BatchSizeFinder):
            raise ValueError(
                f"{name} (Tuner.scale_batch_size) disables all other callbacks, including the one that "
                "federated training needs. Tune with a Trainer without this strategy, then set the value."
            )
        if isinstance(callback, GradientAccumulationScheduler):
            raise ValueError(
                f"{name}({callback.scheduling}) changes gradient accumulation between epochs, but federated rounds "
                "need a fixed value. Use Trainer(accumulate_grad_batches=...)."
            )
        if isinstance(callback, StochasticWeightAveraging) and has_batch_norm(module):
            raise ValueError(
                f"{name} ends with an epoch that only updates BatchNorm statistics, which federated strategies do not "
                "support. Use EMAWeightAveraging, or a network without BatchNorm."
            )
        if isinstance(callback, WeightAveraging):
            from lightning_fed.federation.callbacks.weight_averaging import ConsensusAverage

            ConsensusAverage(callback, federation, patches)
        if isinstance(callback, ModelPruning) and federation.num_clients > 1:
            patches.hide_from_copies(callback)
            patches.wrap(callback, "apply_pruning", partial(prune_consensus, module))
            # Without the copy, one client's updates of a frozen teacher would change the weights to rewind to.
            patches.wrap(callback, "_copy_param", lambda rewind, new, old, name: rewind(new, deepcopy(old), name))
        if isinstance(callback, ThroughputMonitor):
            patches.wrap(callback, "_update", partial(count_minibatches, federation))
        if isinstance(callback, EarlyStopping) and is_of_global_model(callback.monitor, federation):
            check_once_per_round(callback, lambda: (federation.round, federation.joint_index), is_of_training, patches)
    interval = getattr(trainer, "val_check_interval", None)
    if not (isinstance(interval, float) and interval == 1):
        from lightning_fed.federation.callbacks.plateau_schedulers import step_once_per_round

        step_once_per_round(
            trainer, federation, lambda name: is_of_global_model(name, federation) and not is_of_training(name), patches
        )


def is_of_global_model(metric: str, federation: Federation) -> bool:
    """Whether a metric is that of a model which, unlike gossip's, changes only at the end of a round."""
    algorithm, evaluate = federation.algorithm, federation.policy.evaluate
    is_live = not has_model_per_round(algorithm) or hasattr(algorithm, "topology")
    return not is_live and (evaluate == "consensus" or (evaluate == "both" and "/clients_" not in metric))


def warn_of_unsaved_clients(trainer: Trainer, federation: Federation) -> None:
    """A weights-only file has the consensus model, which is not the result of a personalized run."""
    only_weights = {callback.save_weights_only for callback in saving_callbacks(trainer)} == {True}
    if only_weights and federation.policy.evaluate == "personal" and not federation.algorithm.hides_clients:
        rank_zero_warn(
            "ModelCheckpoint(save_weights_only=True) saves none of the clients' models, so they cannot be tested or "
            "exported later. Set save_weights_only=False."
        )


def count_minibatches(
    federation: Federation, update: Callable[..., None], trainer: Trainer, module: LightningModule, batch: Any, at: int
) -> None:
    """Let a ``ThroughputMonitor`` count every client's minibatch, not one per Trainer step."""
    for minibatch in [part.batch for part in federation.position.joint_batch.parts] if trainer.training else [batch]:
        update(trainer, module, minibatch, at)


def prune_consensus(module: nn.Module, apply_pruning: Callable[[float], None], amount: float) -> None:
    """Pruning ranks the masked weights of the last forward pass, which may have been a client's."""
    for part in module.modules():
        for hook in (each for each in part._forward_pre_hooks.values() if isinstance(each, BasePruningMethod)):
            hook(part, None)
    apply_pruning(amount)


def has_batch_norm(module: nn.Module) -> bool:
    return any(isinstance(part, nn.modules.batchnorm._BatchNorm) for part in module.modules())


def may_unfreeze(trainer: Trainer) -> bool:
    """Whether frozen parameters may be trained later in the fit."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    return any(isinstance(callback, BaseFinetuning) for callback in callbacks)
