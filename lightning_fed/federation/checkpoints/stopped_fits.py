"""Exact resuming of a fit that ``max_steps`` or ``should_stop`` has ended within an epoch.

Such a fit aggregates its unfinished round, so that it ends with a trained model, and Lightning ends the epoch. An
uninterrupted fit does neither. So the state after the last Trainer step is copied, and later checkpoints hold it in
addition to the final state. A fit that goes on training resumes from the copy; all other readers ignore it.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_fed._lightning import EarlyStopping, Trainer, apply_to_collection
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checkpoints.disks import Disk
from lightning_fed.federation.checkpoints.running_values import RunningValues
from lightning_fed.federation.checkpoints.saving import (
    ALGORITHM,
    KEY,
    LAST_STEP,
    block_name,
    contents_of,
    header_of,
    last_step_name,
    running_of,
)
from lightning_fed.federation.checkpoints.single_file import is_private
from lightning_fed.federation.checkpoints.weights_checksum import weights_checksum
from lightning_fed.federation.clients.values import equal
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.frozen_parameters import copied_frozen

OF_FINAL_HEADER = ("settings", "blocks", "hosts")  # depend on where the checkpoint is saved


@dataclass
class LastStep:
    """What a checkpoint that was saved at the end of a fit's last batch would have, where the final one differs.

    Attributes:
        entries: of Lightning's checkpoint; ``state_dict`` has only frozen weights, and buffers of replaced layers.
            ``callbacks`` has only ``EarlyStopping``, and is absent unless validation scores steer training.
        header: entries of the federation header.
        files: entries of this rank's files, by name.
        was_aggregated: whether the round was aggregated afterwards; otherwise the clients' models are the final ones.
        final_weights: the checksum of the module when the fit had ended; None until then.
    """

    entries: dict[str, Any]
    header: dict[str, Any]
    files: dict[str, dict[str, Any]]
    was_aggregated: bool
    final_weights: int | None = None

    def is_outdated(self, module: nn.Module) -> bool:
        """Whether weights were changed after the fit. They are newer than this step, unlike what its hooks wrote."""
        return self.final_weights is not None and self.final_weights != module_checksum(module)

    def add_to(self, checkpoint: dict[str, Any], disk: Disk, ranks: Ranks) -> dict[str, dict[str, Any]]:
        """Put the entries into a checkpoint, and return the further files that this rank writes; collective."""
        entries = {key: value for key, value in self.entries.items() if key == "epoch" or checkpoint.get(key)}
        frozen = self.entries["state_dict"]
        final = checkpoint.get("current_model_state", checkpoint.get("state_dict")) or {}  # the former with an average
        entries["state_dict"] = {key: old for key, old in frozen.items() if not equal(old, final.get(key, old).cpu())}
        checkpoint[KEY][LAST_STEP] = {"entries": entries, "header": self.header, "was_aggregated": self.was_aggregated}
        files = dict(self.files)
        for name in files.keys() - {ALGORITHM} if ranks.replicas is not None else ():
            files[name] = files[name] | {"running": files[name]["running"].gathered(ranks)}
        names = [name for name in files if (disk.is_writer if name == ALGORITHM else disk.writes_clients)]
        return {last_step_name(name): files[name] for name in names}


def module_checksum(module: nn.Module) -> int:
    """Of the user's weights, without an algorithm's auxiliary module, which is attached only while a Trainer runs."""
    return weights_checksum({key: each for key, each in module.state_dict().items() if key.split(".")[0] != AUXILIARY})


def is_stopping(trainer: Trainer) -> bool:
    return 0 < trainer.max_steps <= trainer.global_step or (trainer.should_stop and trainer.fit_loop._can_stop_early)


def stops_within_epoch(trainer: Trainer, federation: Federation, settings: dict[str, Any]) -> bool:
    """Whether the batch that has just ended is the fit's last but not its epoch's, in a mode that can go back to it.

    With privacy the early aggregate has been released, and the budget must count it.
    """
    loop = trainer.fit_loop.epoch_loop
    if not is_stopping(trainer) or federation.extensions or is_private({"settings": settings}):
        return False
    is_within = bool(federation.joint_index) or federation.round != federation.epoch_start
    return is_within and not loop.batch_progress.is_last_batch


def copy_last_step(
    trainer: Trainer, federation: Federation, running: RunningValues, at_work: Callable[[], AbstractContextManager[Any]]
) -> LastStep | None:
    """Copy the state after a batch; None if that fails, which must not end a fit that may never be saved."""
    bank, clients = federation.bank, federation.exchange.clients
    will_aggregate = bool(federation.joint_index) and len(federation.algorithm.phases) == 1
    disk, bound, last_step = Disk(True, True, [federation.exchange.host]), bank.bound, None
    with at_work():
        bank.put_away()
        with suppress(Exception):
            header: dict[str, Any] = {"epoch_start": federation.epoch_start, "written": []}
            logged = running_of(federation, running.saved())
            files = {block_name(clients.start, clients.stop): {"running": logged}, ALGORITHM: {}}
            if will_aggregate or bank.own.places:  # which the epoch's hooks may reset
                header = header_of(federation, {}, disk)
                header = {key: value for key, value in header.items() if key not in OF_FINAL_HEADER}
                files = contents_of(federation, logged, {}, disk)
            header["replaced_buffers"] = bank.replaced_buffers()  # the epoch's hooks may replace more
            replaced = bank.replaced_buffers(or_resized=False)  # on_load_checkpoint may expect the final size
            buffers = {key: each.to("cpu", copy=True) for key, each in bank.module.named_buffers() if key in replaced}
            entries = trainer_state(trainer) | {"state_dict": frozen_weights(federation) | buffers}
            last_step = LastStep(entries, *copy.deepcopy((header, files)), will_aggregate)
        if bound is not None:
            bank.bind_client(bound)
    return last_step


def frozen_weights(federation: Federation) -> dict[str, Tensor]:
    """Those outside the rows, which an epoch hook or the aggregation may change; not a large backbone."""
    bank = federation.bank
    kept = copied_frozen(bank.module, bank.parameters, bank.rows.width)
    if federation.algorithm._writes_frozen_weights:
        kept.update({*bank.module.parameters()} - {*bank.parameters})
    return {name: each.detach().to("cpu", copy=True) for name, each in bank.module.named_parameters() if each in kept}


def trainer_state(trainer: Trainer) -> dict[str, Any]:
    """The entries of Lightning's checkpoint that the end of an epoch changes, as in ``on_train_batch_end``."""
    state = {
        "epoch": trainer.current_epoch,
        "loops": trainer._checkpoint_connector._get_loops_state_dict(),
        "optimizer_states": [trainer.strategy.optimizer_state(optimizer) for optimizer in trainer.optimizers],
        "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
    }
    stoppers = [each for each in vars(trainer)["callbacks"] if isinstance(each, EarlyStopping)]
    if stoppers or any(isinstance(config.scheduler, ReduceLROnPlateau) for config in trainer.lr_scheduler_configs):
        state["callbacks"] = {each.state_key: each.state_dict() for each in stoppers}
    copied: dict[str, Any] = apply_to_collection(state, Tensor, lambda tensor: tensor.detach().clone())
    progress = copy.deepcopy(copied["loops"]["fit_loop"]["epoch_loop.batch_progress"])
    for counts in (progress["total"], progress["current"]):
        counts["completed"] -= 1
    copied["loops"]["fit_loop"]["epoch_loop.batch_progress"] = progress
    return copied
