"""``lightning-fed configs``: the configurations that the documentation names, to run and to change."""

from __future__ import annotations

import shutil

from lightning_fed.cli.errors import ConciseParser
from lightning_fed.configuration.arguments import CONFIGS


def main(argv: list[str]) -> int:
    """Write them into the current folder.

    Args:
        argv: what follows ``lightning-fed configs``.

    Returns:
        the exit code.
    """
    parser = ConciseParser("lightning-fed configs", description="Write the example configurations.")
    parser.add_argument("--out", default="configs", help="a new folder (default: configs)")
    out = parser.parse_args(argv).out
    try:
        shutil.copytree(CONFIGS, out)
    except FileExistsError:
        parser.error(f"--out {out} exists already: name another folder.")
    print(f"{'configs:':<13}{out}")
    return 0
