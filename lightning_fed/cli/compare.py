"""``lightning-fed compare``: compare algorithms or settings at an equal budget, with error bars.

::

    lightning-fed compare --config configs/comparison.yaml --jobs 2

Each run is a ``lightning-fed fit`` in its own process and folder. Finished runs are skipped, so the same command
continues after an interruption or with more variants or seeds.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from lightning_fed.comparison import compare
from lightning_fed.comparison.configs import check_names_differ
from lightning_fed.configuration.federated_cli import FederatedParser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed compare``; returns the exit status.

    Args:
        arguments: what follows ``compare``; None for those of the process.
    """
    parser = parser_of_settings()
    settings = parser.parse_args(arguments).as_dict()
    files = settings.pop("config") or []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # else runs would outlive this program
    try:
        for file in files:
            check_names_differ(Path(str(file)))
        compare(**settings)
    except ValueError as error:
        parser.error(str(error))
    except RuntimeError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def parser_of_settings() -> FederatedParser:
    """Reads the settings of :func:`compare`."""
    parser = FederatedParser(prog="lightning-fed compare", description=(__doc__ or "").partition("::")[0])
    parser.add_argument("--config", action="config", help="file with any of these settings")
    parser.add_function_arguments(compare)
    return parser
