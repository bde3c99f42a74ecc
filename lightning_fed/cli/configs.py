"""``lightning-fed configs``: the configurations that the documentation names, to run and to change."""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path

# The repository's own folder: here it is a link, and an installed package has the files.
CONFIGS = Path(__file__).parents[1] / "configs"


def main(argv: list[str]) -> int:
    """Write them into the current folder.

    Args:
        argv: what follows ``lightning-fed configs``.

    Returns:
        the exit code.
    """
    parser = argparse.ArgumentParser("lightning-fed configs", description="Write the example configurations.")
    parser.add_argument("--out", default="configs", help="a new folder (default: configs)")
    out = parser.parse_args(argv).out
    try:
        shutil.copytree(CONFIGS, out)
    except FileExistsError:
        parser.error(f"--out {out} exists already: name another folder.")
    print(f"{'configs:':<13}{out}")
    return 0
