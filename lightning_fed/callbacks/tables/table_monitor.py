"""Keeps the best round of a table's model, and records what the report needs."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from lightning_fed._lightning import Callback, LightningModule, Trainer, TrainerFn, rank_zero_info, rank_zero_warn
from lightning_fed.callbacks.figures import figure_directory
from lightning_fed.callbacks.tables.best_round import BestRound
from lightning_fed.callbacks.tables.held_out import HeldOut
from lightning_fed.compat.storage.records import write_record
from lightning_fed.modules.tabular_model import TabularModel

FOLDER, SCORES, CHOICE = "table", "scores.json", "best_round.npz"


class TableMonitor(Callback):
    """Keeps the best round of a ``TabularModel``, and compares it with baselines for ``lightning-fed report``.

    The round with the least validation loss is saved as ``table/best.ckpt`` beside the logs, unless checkpointing is
    off. In the reported scores, each half of the validation rows is predicted by the round that was best on the other.

    With differential privacy, fault tolerance or separate sites, no round is chosen, and the last validation is scored.
    A site scores only its own rows, and sends nothing.

    Attributes:
        best_model_path: empty if no round was kept.
    """

    def __init__(self) -> None:
        self.best_model_path = self._resumed = ""
        self._folder: Path | None = None
        self._parts: list[HeldOut] = []
        self._rows: HeldOut | None = None
        self._best: BestRound | None = None

    def state_dict(self) -> dict[str, Any]:
        # Predictions stay out of checkpoints, which are passed on.
        return {"choice": str(self._folder / CHOICE) if self._folder and self._best else self._resumed}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._resumed = state_dict["choice"]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._folder = self._rows = self._best = None
        self.best_model_path = ""
        federation = getattr(trainer.strategy, "federation", None)
        if federation is None or not isinstance(pl_module, TabularModel):
            rank_zero_warn("TableMonitor does nothing, because it needs a TabularModel and a federated strategy.")
        elif federation.ranks.is_elastic and not federation.ranks.are_sites:
            rank_zero_warn("TableMonitor does nothing with on_peer_loss='drop' on shared data.")
        elif not trainer.fast_dev_run:  # type: ignore[attr-defined]
            self._folder = figure_directory(trainer, FOLDER)

    def on_validation_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, *_: Any, **__: Any
    ) -> None:
        from scipy import sparse

        if self._is_recording(trainer) and isinstance(outputs, dict) and "losses" in outputs:
            inputs, targets, predicted, losses = (
                (each.detach().float() if each.is_floating_point() else each).cpu().numpy()
                for each in (*batch, outputs["predicted"], outputs["losses"])
            )
            sites = np.full(len(targets), outputs["site"] or "")
            self._parts.append(HeldOut(sites, targets, predicted, losses, sparse.csr_matrix(inputs)))

    def _is_recording(self, trainer: Trainer) -> bool:
        return self._folder is not None and trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking

    def on_validation_end(self, trainer: Any, pl_module: LightningModule) -> None:
        if not self._is_recording(trainer):
            return
        federation, parts, self._parts = trainer.strategy.federation, self._parts, []
        if federation.ranks.site.world_size > 1:
            gathered = federation.ranks.site.gather_plain([part.to_plain() for part in parts])
            parts = [HeldOut.from_plain(part) for of_rank in gathered for part in of_rank]
        if not parts:
            return
        self._rows = rows = HeldOut.join(parts)
        if federation.is_private or federation.ranks.are_sites or not trainer.checkpoint_callbacks:
            return
        if self._best is None:
            self._best = self._earlier_choice(rows, federation.round)
        if self._best is None or self._best.kept.shape != rows.predicted.shape:
            classes = rows.targets if pl_module.classes else None
            self._best = BestRound.start(rows.persons(trainer.datamodule), rows.predicted, classes)
        is_best = trainer.strategy.broadcast(self._best.update(federation.round, rows.predicted, rows.losses))
        self._save(trainer, is_best)

    def _earlier_choice(self, rows: HeldOut, round: int) -> BestRound | None:
        """That of the resumed run, if it has these rows and has not gone further."""
        with suppress(OSError, ValueError, EOFError, BadZipFile), np.load(self._resumed) as file:
            saved = dict(file)
            path, targets, last = str(saved.pop("path")), saved.pop("targets"), saved.pop("last")
            if last <= round and np.array_equal(targets, rows.targets) and os.path.isfile(path):
                self.best_model_path = path
                return BestRound(**saved)
        if self._resumed:
            rank_zero_info(f"{self._resumed} is missing or does not match, so the best round is chosen from now on.")
        return None

    def _save(self, trainer: Any, is_best: bool) -> None:
        assert self._folder is not None and self._rows is not None
        if is_best:
            self.best_model_path = str(self._folder / "best.ckpt")
            trainer.save_checkpoint(self.best_model_path, weights_only=False)
        if trainer.is_global_zero:
            self._folder.mkdir(parents=True, exist_ok=True)
            context = {"path": self.best_model_path, "targets": self._rows.targets, "last": trainer.strategy.round}
            np.savez(self._folder / CHOICE, **vars(self._best), **context)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        from lightning_fed.callbacks.tables.summary import columns_of, scores_of

        if self._folder is None or not (federation := trainer.strategy.federation).ranks.site.is_global_zero:
            return
        is_site, best, rows = federation.ranks.are_sites, self._best, self._rows
        record = columns_of(pl_module, trainer.datamodule)
        record |= {"is_private": federation.is_private, "is_site": is_site, "rounds": federation.round}
        if best is not None and self.best_model_path:
            record |= {"best_round": int(best.round), "checkpoint": os.path.relpath(self.best_model_path, self._folder)}
            rank_zero_info(f"Round {best.round} had the least validation loss: {self.best_model_path}")
        if rows is None and getattr(trainer.strategy, "evaluate", None) == "clients":
            rank_zero_warn("With evaluate='clients', TableMonitor keeps no best round and no scores. Use 'both'.")
        if rows is not None:
            predictions = {"federated": best.independent, "kept": best.kept} if best else {"federated": rows.predicted}
            if np.isfinite(predictions["federated"]).all():
                record |= scores_of(pl_module, trainer.datamodule, rows, predictions, is_site)
        try:
            write_record(self._folder / SCORES, record)
        except (OSError, ValueError) as error:
            rank_zero_warn(f"The scores for the report could not be written: {error}")
