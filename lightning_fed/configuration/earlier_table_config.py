"""Keeps commands working that need the training settings which ``table.yaml`` had in 0.3."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from lightning_fed._lightning import rank_zero_info
from lightning_fed.configuration.last_run import EXPERIMENT
from lightning_fed.federation.checkpoints.manifest import peek

# A privacy budget was chosen for a sampling rate and a number of rounds. A strategy's name resets local_steps.
NEEDS_EPOCHS = re.compile(
    r"""local_epochs|strategy=[a-z]+( |$)|sample_privacy|strategy\.(init_args\.)?privacy|privacy["']?:"""
)
EARLIER = {
    "trainer.strategy.local_steps": "null",
    "trainer.strategy.rounds_per_epoch": "1",
    "trainer.gradient_clip_val": "null",
    "model.optimizer": "adamw",
    "model.lr": "0.003",
    "model.weight_decay": "0.0",
    "data.batch_size": "32",
}


def earlier_table_options(arguments: Sequence[str]) -> Iterator[str]:
    """Options to put after the example config, if the command sets local epochs or privacy, or loads such a run.

    Args:
        arguments: all others, with ``--config`` and ``--ckpt_path`` joined to their values.
    """
    pairs = [argument.partition("=")[::2] for argument in arguments]
    files = [value for option, value in pairs if option in ("--config", "-c") and os.path.isfile(value)]
    text = " ".join([*arguments, *(Path(file).read_text(errors="replace") for file in files)])
    if "local_steps" not in text and (
        NEEDS_EPOCHS.search(text) or _counted_epochs(dict(pairs).get("--ckpt_path"), text)
    ):
        rank_zero_info(
            "This run counts local epochs, so table.yaml defaults to AdamW and minibatches of 32, as in 0.3."
        )
        yield from (f"--{name}={value}" for name, value in EARLIER.items())


def _counted_epochs(checkpoint: str | None, command: str) -> bool:
    paths = [*Path("runs/table").glob("*/checkpoints/last.ckpt")] if checkpoint == "last" else [Path(checkpoint or "")]
    for path in sorted(filter(Path.is_file, paths), key=os.path.getmtime, reverse=True):
        stored = json.loads(peek(path).get(EXPERIMENT, "{}"))
        if checkpoint != "last" or stored.get("data.train", "").strip('"') in command:
            return bool(stored.get("trainer.strategy.local_steps") == "null")
    return False
