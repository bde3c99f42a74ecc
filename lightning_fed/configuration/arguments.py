"""Rewrites command-line arguments: short names of strategies, and example configs."""

from __future__ import annotations

import filecmp
import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from lightning_fed._lightning import rank_zero_info
from lightning_fed.configuration.earlier_table_config import earlier_table_options
from lightning_fed.configuration.strategy_names import stays_a_name, strategy_config

# In the repository this is a link; an installed package has the files.
CONFIGS = Path(__file__).parents[1] / "configs"
CONFIG, STRATEGY = ("--config", "-c"), ("--trainer.strategy", "--trainer.strategy.class_path")


def expanded(arguments: Iterable[str]) -> Iterator[str]:
    """The arguments as jsonargparse needs them."""
    given = [*joined(arguments, *CONFIG, *STRATEGY)]
    for place, argument in enumerate(given):
        has_options = any(later.startswith("--trainer.strategy.") for later in given[place:])
        option, _, value = argument.partition("=")
        if option in CONFIG and (example := _example(value)):
            rank_zero_info(f"There is no {value} here, so the example config {example} is used.")
            yield f"--config={example}"
        elif option in STRATEGY and (has_options or not stays_a_name(value)) and (config := strategy_config(value)):
            if option == "--trainer.strategy":  # a name drops earlier options, and a class_path keeps them
                yield "--trainer.strategy=auto"
            yield f"--trainer.strategy={json.dumps(config)}"
        else:
            yield argument
        if option in CONFIG and _is_table_example(value):
            yield from earlier_table_options([*joined(given[place + 1 :] + given[:place], "--ckpt_path")])


def joined(arguments: Iterable[str], *options: str) -> Iterator[str]:
    """Write ``--option value`` as ``--option=value`` for some options."""
    remaining = iter(arguments)
    for argument in remaining:
        value = next(remaining, None) if argument in options else None
        yield argument if value is None else f"{argument}={value}"


def _example(name: str) -> Path | None:
    example = CONFIGS / name.removeprefix("configs/")
    return example if not os.path.lexists(name) and os.path.isfile(example) else None


def _is_table_example(name: str) -> bool:
    """Also true of an unchanged copy."""
    path = _example(name) or name
    return name.endswith("table.yaml") and os.path.isfile(path) and filecmp.cmp(path, CONFIGS / "table.yaml", False)
