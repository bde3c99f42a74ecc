"""Cuts a forked process off from loggers, checkpoints and other ranks. Nothing is undone: the process is discarded."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import MagicMock

import torch.distributed as dist

from lightning_fed._lightning import Callback, Checkpoint, DummyLogger, EarlyStopping, ProgressBar, Trainer

IN_PLACE = ("allreduce", "allreduce_coalesced", "barrier", "broadcast", "reduce", "send")
SILENCED = (Checkpoint, EarlyStopping, ProgressBar)
HOOKS = [name for name in vars(Callback) if name.startswith(("on_train", "on_validation"))]


class OutsideEffect(BaseException):
    """Ends a forked process; user code does not catch it and try again."""


def ignore(*args: Any, **kwargs: Any) -> None:
    """Stands in for a method with an effect outside the process."""


def silence(trainer: Trainer) -> None:
    """Loggers and callbacks keep their types and attributes, so that user code takes the same branches."""
    for logger in trainer.loggers:
        methods = dict.fromkeys(("log_metrics", "log_hyperparams", "log_graph", "save", "finalize"), ignore)
        logger.__class__ = type(
            type(logger).__name__, (type(logger),), {**methods, "experiment": DummyLogger().experiment}
        )
        for name in methods:
            vars(logger).pop(name, None)
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        if isinstance(callback, SILENCED):
            vars(callback).update(dict.fromkeys(HOOKS, ignore))
    vars(trainer)["save_checkpoint"] = ignore
    if (run := getattr(sys.modules.get("wandb"), "run", None)) is not None:  # else `wandb.log` reconnects to the run
        vars(run).update(_attach_pid=os.getpid(), _interface=MagicMock())
    if (tensorboard := sys.modules.get("torch.utils.tensorboard.writer")) is not None:
        tensorboard.FileWriter.add_event = tensorboard.FileWriter.flush = ignore  # they wait for a thread
    if dist.is_available():
        answer_collectives()


@contextmanager
def offline() -> Iterator[None]:
    """Inside, the process ends before it connects to a host or starts a program: epoch hooks upload and notify."""
    is_active = True

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        is_connection = event in ("socket.connect", "socket.sendto") and isinstance(arguments[1], tuple)
        if is_active and (is_connection or event in ("os.system", "subprocess.Popen")):
            raise OutsideEffect(f"{event} is not repeated")

    sys.addaudithook(audit)
    try:
        yield
    finally:
        is_active = False


def answer_collectives() -> None:
    """Let collectives return at once with this rank's own values, which is exact in a group of one."""
    done = MagicMock()

    def gather(group: Any, outputs: Any, inputs: Any, *options: Any) -> Any:
        for places, tensor in zip(outputs, inputs):
            for place in places:
                place.copy_(tensor)
        return done

    def gather_into_one(group: Any, output: Any, tensor: Any, *options: Any) -> Any:
        output.view(group.size(), -1).copy_(tensor.reshape(1, -1))
        return done

    def refuse(*args: Any, **kwargs: Any) -> None:
        raise RuntimeError("A forked process cannot receive from other ranks. Run the check with devices=1.")

    methods: dict[str, Any] = {
        **dict.fromkeys(IN_PLACE, lambda *args, **kwargs: done),
        **dict.fromkeys(("allgather", "gather"), gather),
        **dict.fromkeys(("_allgather_base", "all_gather_single"), gather_into_one),
        **dict.fromkeys(("recv", "recv_anysource", "scatter", "reduce_scatter", "alltoall", "alltoall_base"), refuse),
    }
    for name, method in methods.items():
        setattr(dist.ProcessGroup, name, method)
