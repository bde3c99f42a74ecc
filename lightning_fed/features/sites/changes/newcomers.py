"""What a new site receives in place of a checkpoint. Entries are listed one by one, so that nothing private is sent."""

from __future__ import annotations

import os
from typing import Any

from lightning_fed._lightning import (
    BaseFinetuning,
    LightningModule,
    StochasticWeightAveraging,
    Trainer,
    WeightAveraging,
)
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.saving import block_name
from lightning_fed.federation.checkpoints.unfinished_epoch import METRICS_KEY
from lightning_fed.federation.federation import Federation

HEADER = (
    "settings round joint_index epoch_start turns legacy_data_order numbers_by_size sources participation cohorts seed "
    "sent_bytes server_bytes frozen track_running_stats accountants unrecorded"
)
PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")


def trainer_progress(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """The counters, schedulers and optimizer hyperparameters of a Lightning checkpoint, without the loaders' state."""
    return {
        "loops": {"fit_loop": {**checkpoint["loops"]["fit_loop"], "state_dict": {}}},
        "lr_schedulers": checkpoint["lr_schedulers"],
        "optimizer_states": [{"param_groups": each["param_groups"]} for each in checkpoint["optimizer_states"]],
    }


def shared_checkpoint(
    saved: FederationCheckpoint, module: LightningModule, federation: Federation, common: dict[str, Any]
) -> dict[str, Any]:
    """The part of this site's checkpoint that all sites have; ``common`` are the module's shared tensors."""
    site, trainer = federation.exchange.host, module.trainer
    checkpoint = trainer._checkpoint_connector._loaded_checkpoint
    groups = [] if saved.restarts_clients else saved.load(block_name(site, site + 1))["clients"]
    private = {name for _, state in groups for name in state["own"]}  # such as a frozen momentum teacher
    metrics = checkpoint[METRICS_KEY]
    means = {name.rpartition("/site_")[0] for name in metrics}  # step values are this site's own
    shared = common.keys() - private
    return {
        "trainer": {**trainer_progress(checkpoint), METRICS_KEY: {name: metrics[name] for name in means & {*metrics}}},
        "header": {name: saved.header[name] for name in HEADER.split() if name in saved.header},
        "is_written": bool(saved.header["written"]),
        "weights": {name: tensor.detach().clone() for name, tensor in common.items() if name in shared},
        # Replicas of one model step with the same aggregated gradients.
        "optimizers": [
            {key: state.get(key) for key in ("optimizers", "scaler", "weight dtypes")} | {"gradients": None, "own": {}}
            for _, state in (groups if federation.algorithm.one_model else ())
        ],
        "callbacks": {**callback_states(trainer), "averages": averages_of(trainer, shared)},
    }


def callback_states(trainer: Trainer) -> dict[str, Any]:
    """The names of checkpoint files, which sites choose together, and the parameter groups that fine-tuning added."""
    files = [
        {
            "paths": {name: os.path.relpath(path, each.dirpath) for name in PATHS if (path := getattr(each, name))},
            "ranking": {os.path.relpath(path, each.dirpath): score for path, score in each.best_k_models.items()},
        }
        for each in saving_callbacks(trainer)
    ]
    return {"files": files, "finetuning": [each.state_dict() for each in finetuning_callbacks(trainer)]}


def load_callback_states(trainer: Trainer, states: dict[str, Any]) -> None:
    for saving, files in zip(saving_callbacks(trainer), states["files"]):
        folder = str(saving.dirpath)
        for name in PATHS:
            path = files["paths"].get(name, "")
            setattr(saving, name, os.path.join(folder, path) if is_below(path) else "")
        saving.best_k_models = {os.path.join(folder, path): s for path, s in files["ranking"].items() if is_below(path)}
    for callback, state in zip(finetuning_callbacks(trainer), states["finetuning"]):
        callback.load_state_dict(state)
    for averaging, (counters, tensors) in zip(averaging_callbacks(trainer), states["averages"]):
        averaging._average_model.load_state_dict(tensors, strict=False)
        averaging.load_state_dict(counters | {"average_model_state": averaging._average_model.state_dict()})


def averages_of(trainer: Trainer, shared: set[str]) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    """The counters of each callback that averages weights, and its average of the tensors that all sites have."""
    saved = trainer._checkpoint_connector._loaded_checkpoint.get("callbacks", {})
    names = {"n_averaged", *shared, *(f"module.{name}" for name in shared)}
    return [
        (
            saved.get(each.state_key, each.state_dict()) | {"before_cut": None, "average_model_state": None},
            {name: tensor for name, tensor in each._average_model.state_dict().items() if name in names},
        )
        for each in averaging_callbacks(trainer)
    ]


def averaging_callbacks(trainer: Any) -> list[Any]:
    return [each for each in trainer.callbacks if isinstance(each, (WeightAveraging, StochasticWeightAveraging))]


def is_below(path: str) -> bool:
    """Whether a received path stays inside the checkpoint folder; ``ModelCheckpoint`` may delete it."""
    return bool(path) and not os.path.isabs(path) and os.pardir not in path.split(os.sep)


def finetuning_callbacks(trainer: Any) -> list[BaseFinetuning]:
    return [callback for callback in trainer.callbacks if isinstance(callback, BaseFinetuning)]
