"""``lightning-fed compare``: compare algorithms or settings at an equal budget, with error bars.

::

    lightning-fed compare --config configs/comparison.yaml --jobs 2

Each run is a ``lightning-fed fit`` in its own process and folder. Finished runs are skipped, so the same command
continues after an interruption or with more variants or seeds.
"""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lightning_fed._lightning import Namespace
from lightning_fed.comparison import compare
from lightning_fed.comparison.configs import check_names_differ
from lightning_fed.comparison.names import with_quoted_variants
from lightning_fed.comparison.runs import RunsFailed
from lightning_fed.configuration.federated_cli import FederatedParser


class ComparisonParser(FederatedParser):
    """Reads the names of variants as text."""

    def parse_string(self, *args: Any, **kwargs: Any) -> Namespace:
        def quoted(value: Any) -> Any:  # of any argument: releases of jsonargparse name the text differently
            return with_quoted_variants(value) if isinstance(value, str) else value

        return super().parse_string(*map(quoted, args), **{name: quoted(each) for name, each in kwargs.items()})


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed compare``; returns the exit status, which is 1 if a run ended with an error.

    Args:
        arguments: what follows ``compare``; None for those of the process.
    """
    parser = parser_of_settings()
    settings = parser.parse_args(arguments).as_dict()
    files = filter(None, settings.pop("config") or [])
    settings = {name: value for name, value in settings.items() if value is not None}  # an empty value is the default
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # else runs would outlive this program
    try:
        for file in files:
            check_names_differ(Path(str(file)))
        results = compare(**settings)
    except ValueError as error:
        parser.error(str(error))
    except RuntimeError as error:
        print(error.summary if isinstance(error, RunsFailed) else error, file=sys.stderr)  # its runs have told why
        return 1
    except KeyboardInterrupt:
        command = shlex.join(["lightning-fed", "compare", *(sys.argv[1:] if arguments is None else arguments)])
        print(f"\nFinished runs are kept. To resume, run:\n  {command}")
        return 128 + signal.SIGINT
    return int(any(run.was_aborted for runs in results.histories.values() for run in runs))


def parser_of_settings() -> FederatedParser:
    """Reads the settings of :func:`compare`."""
    parser = ComparisonParser(prog="lightning-fed compare", description=(__doc__ or "").partition("::")[0])
    parser.add_argument("--config", action="config", help="file with any of these settings")
    parser.add_function_arguments(compare)
    return parser
