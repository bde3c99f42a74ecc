"""Chooses the W&B run of a fit: that of its checkpoint, and the same one on all fault-tolerant ranks."""

from __future__ import annotations

import inspect
import os
import re
import sys
import uuid
from collections.abc import Sequence
from typing import Any

from lightning_fed._lightning import Trainer, WandbLogger, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.checkpoints.durable_files import path_of, read_mapped
from lightning_fed.federation.checkpoints.manifest import find_newest_complete
from lightning_fed.federation.checkpoints.plain_values import loads_weights_only
from lightning_fed.federation.federation import Federation

KEY = "lightning_fed_wandb"  # in a checkpoint
PROPOSED, OPENED = "wandb proposal", "wandb run"  # in the store of fault-tolerant ranks


class RunIdentity:
    """Gives loggers a run id before they open a run, unless the user has chosen one.

    Args:
        federation: of the fit.
        loggers: of the Trainer; they share one run, since wandb has one per process.
    """

    def __init__(self, federation: Federation, loggers: Sequence[WandbLogger]) -> None:
        self.federation, self.loggers = federation, loggers
        self._arguments = loggers[0]._wandb_init
        self._chosen = loggers[0].version or os.environ.get("WANDB_RUN_ID")
        self._is_free = not self._chosen and continues_runs(self._arguments)
        self._wants_resume = not self._arguments.get("id") and "WANDB_RUN_ID" not in os.environ

    @property
    def id(self) -> str | None:
        """Of the run that is open, or that this rank would open."""
        run = self.loggers[0]._experiment or getattr(sys.modules.get("wandb"), "run", None)
        return run.id if run is not None else self.loggers[0].version

    def choose(self, checkpoint: dict[str, Any]) -> None:
        """Before Lightning opens the run, given the checkpoint from which the fit resumes."""
        peers, run_id = self.federation.peers, self._chosen
        if self._is_free:
            run_id = self.id or self._stored(checkpoint)
        if peers is not None and self._is_free:
            agreed = peers.first_to_publish(PROPOSED, run_id or new_id())[1]
            run_id = run_id or agreed
        self._use(run_id)
        self.follow_leader()
        if self._is_free and run_id and run_id == self._stored(checkpoint):
            self._open_or_replace(run_id)

    def _open_or_replace(self, run_id: str) -> None:
        """Open the checkpoint's run. If that fails, open a new run, or else log offline."""
        if resume_mode(self._arguments) == "must" or (failure := self._try_to_open()) is None:
            return
        self._wants_resume = False
        # The service never accepts the id of a deleted run again. Fault-tolerant ranks must keep it all the same,
        # because the others may already have named their checkpoint folder after it.
        if self.federation.peers is None and self._try_to_open(id=new_id()) is None:
            outcome = f"Logging to the new run {self.id}."
        elif not is_login_error(failure) and self._try_to_open(mode="offline") is None:
            outcome = "Logging offline. Upload the run with `wandb sync`, under a new --id if it was deleted."
        else:
            return  # Lightning tries again, and raises the error
        rank_zero_warn(f"W&B: could not open the run {run_id} ({type(failure).__name__}: {failure}). {outcome}")

    def _try_to_open(self, **changes: Any) -> Exception | None:
        """Open the run, if this rank logs, with other arguments for ``wandb.init``; returns the error, if any."""
        try:
            with Patch(self.loggers[0], "_wandb_init", {**self._arguments, **changes}):
                _ = self.loggers[0].experiment
        except Exception as error:
            return error
        return None

    def announce(self) -> None:
        """Tell later leaders which run this rank has opened."""
        if (peers := self.federation.peers) is not None:
            peers.publish(OPENED, self.id)

    def follow_leader(self) -> None:
        """Take the id of the run that an earlier leader has opened, which may differ from the proposed one."""
        peers = self.federation.peers
        if peers is not None and self._is_free and self.loggers[0]._experiment is None:
            self._use(next(iter(peers.published(OPENED).values()), None))

    def save(self, checkpoint: dict[str, Any]) -> None:
        self.follow_leader()
        if is_run_id(self.id):
            checkpoint[KEY] = {"id": self.id, **self._labels()}

    def warn_if_other_run(self, checkpoint: dict[str, Any]) -> None:
        stored = self._stored(checkpoint)
        if stored and self.id and stored != self.id and self._wants_resume and continues_runs(self._arguments):
            rank_zero_warn(
                f"The checkpoint belongs to the W&B run {stored}, but this fit logs to {self.id}, which was opened "
                f"before the checkpoint was read. To continue the earlier run, pass WandbLogger(id={stored!r})."
            )

    def _labels(self) -> dict[str, str]:
        return {name: str(self._arguments.get(name) or "") for name in ("project", "name")}

    def _stored(self, checkpoint: dict[str, Any]) -> str | None:
        """The checkpoint's run id; another project or run name asks for a new run."""
        stored = checkpoint.get(KEY, {})
        is_same = all(not label or stored.get(name) == label for name, label in self._labels().items())
        return stored.get("id") if is_same else None

    def _use(self, run_id: Any) -> None:
        for logger in self.loggers:
            if is_run_id(run_id) and logger._experiment is None:
                logger._id = run_id  # names the default checkpoint folder, also on ranks that open no run
                if self._is_free:
                    logger._wandb_init["id"] = run_id
                if continues_runs(logger._wandb_init):
                    logger._wandb_init["resume"] = resume_mode(logger._wandb_init)


def new_id() -> str:
    return uuid.uuid4().hex[:8]


def is_login_error(error: Exception) -> bool:
    from wandb.errors import AuthenticationError, UsageError

    return isinstance(error, (AuthenticationError, UsageError))  # the latter if there is no API key


def resume_mode(arguments: dict[str, Any]) -> Any:
    """The ``resume`` argument of ``wandb.init``. The command line passes None instead of the logger's default."""
    resume = arguments.get("resume")
    return os.environ.get("WANDB_RESUME", "allow") if resume is None else resume


def continues_runs(arguments: dict[str, Any]) -> bool:
    """Whether these arguments of ``wandb.init`` leave the choice of run to an id."""
    is_branch = arguments.get("fork_from") or arguments.get("resume_from")
    return resume_mode(arguments) in ("allow", "must") and not is_branch


def is_run_id(value: Any) -> bool:
    """Whether a value from a file or a peer is an id that is safe as a folder name."""
    return isinstance(value, str) and re.fullmatch(r"\w[\w .=+-]*", value) is not None


def upcoming_checkpoint(trainer: Trainer) -> dict[str, Any]:
    """The checkpoint that a starting fit will load; empty if there is none or it is unreadable.

    Lightning opens the W&B run before any hook learns ``ckpt_path``, so the path is read from ``Trainer._run``'s frame.
    """
    frame = inspect.currentframe()
    while frame is not None and not (frame.f_code is Trainer._run.__code__ and frame.f_locals["self"] is trainer):
        frame = frame.f_back
    if frame is None or not frame.f_locals.get("ckpt_path"):
        return {}
    path, weights_only = path_of(frame.f_locals["ckpt_path"]), loads_weights_only(frame.f_locals.get("weights_only"))
    try:
        return read_mapped(path, weights_only=weights_only)
    except FileNotFoundError:
        return {}
    except ValueError:  # a fit replaces a damaged last.ckpt in the same way
        complete = find_newest_complete(path.parent)
        return read_mapped(complete, weights_only=weights_only) if complete and complete != path else {}
