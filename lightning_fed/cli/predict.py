"""``lightning-fed predict RUN ROWS``: the predictions of a table's model, as a table.

::

    lightning-fed predict runs/table new_patients.csv --out predictions.csv
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from lightning_fed.callbacks.tables.table_monitor import FOLDER, SCORES
from lightning_fed.cli.errors import ConciseParser
from lightning_fed.compat.storage.records import read_record
from lightning_fed.configuration.predictions import write_predictions
from lightning_fed.federation.checkpoints.manifest import peek
from lightning_fed.modules.tabular_model import TabularModel
from lightning_fed.report.run_folder import latest_version


def main(arguments: Sequence[str]) -> int:
    """Run the command with what follows ``predict``; returns the exit status."""
    parser = ConciseParser(
        prog="lightning-fed predict", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("run", help="a checkpoint, or a run's directory for its best or else last round")
    parser.add_argument("rows", nargs="+", help="the table to predict")
    parser.add_argument("--out", help="output .csv or .parquet file (default: a new predictions.csv)")
    options = parser.parse_args(arguments)
    try:
        checkpoint = checkpoint_of(Path(options.run).expanduser())
        if "target" not in peek(checkpoint).get("hyper_parameters", {}):
            raise ValueError(
                f"{str(checkpoint)!r} is not a checkpoint of a TabularModel. Pass the run, then the table."
            )
        model = TabularModel.load_from_checkpoint(checkpoint, map_location="cpu", weights_only=True)
        path = write_predictions(model, options.rows if options.rows[1:] else options.rows[0], options.out)
    except (ValueError, OSError) as error:
        parser.error(str(error))
    print(f"{'checkpoint:':<13}{checkpoint}\n{'predictions:':<13}{path}")
    return 0


def checkpoint_of(run: Path) -> Path:
    if run.is_file():
        return run
    run = latest_version(run)
    record = read_record(run / FOLDER / SCORES) if (run / FOLDER / SCORES).is_file() else {}
    if (best := run / FOLDER / record.get("checkpoint", "best.ckpt")).is_file():
        return best
    if saved := [*run.glob("checkpoints/*.ckpt"), *run.glob("*.ckpt")]:
        return max(saved, key=lambda path: path.stat().st_mtime)
    raise ValueError(
        f"{str(run)!r} has no checkpoint. Pass the directory of a run, such as runs/table, or a .ckpt file."
    )
