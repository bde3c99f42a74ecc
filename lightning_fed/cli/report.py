"""``lightning-fed report``: one HTML page about a run, or about a comparison of runs.

::

    lightning-fed report runs/quickstart
    lightning-fed report runs/comparison --out comparison.html

The report is self-contained and works offline. It uses the output of ``lightning-fed fit`` or
``lightning-fed compare``, and is most complete for runs with a CSVLogger and a FederationMonitor.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from lightning_fed.cli.errors import ConciseParser
from lightning_fed.report import write_report


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed report``; returns the exit status.

    Args:
        arguments: what follows ``report``; None for those of the process.
    """
    parser = ConciseParser(
        prog="lightning-fed report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", help="directory of a run or a comparison; of several version_N, the latest is used")
    parser.add_argument("--out", help="output .html file (default: report.html in the folder)")
    options = parser.parse_args(arguments)
    try:
        page = write_report(options.folder, options.out)
    except (ValueError, OSError) as error:
        parser.error(str(error))
    print(f"{'report:':<13}{page}")
    return 0
