"""Writes the HTML report of a run or a comparison."""

from __future__ import annotations

from pathlib import Path

from lightning_fed.comparison.results import NUMBERS
from lightning_fed.report.comparison_page import comparison_page
from lightning_fed.report.page import write_page
from lightning_fed.report.run_folder import RunFolder, latest_version, runs_within
from lightning_fed.report.run_page import run_page


def write_report(folder: str | Path, out: str | Path | None = None) -> Path:
    """Write one self-contained HTML page, of about 5 MB.

    Args:
        folder: folder of a run of ``lightning-fed fit``, or the ``out`` of ``lightning-fed compare``. A folder
            of ``version_N`` folders stands for the latest run.
        out: the page; by default ``report.html`` in the folder.

    Returns:
        the page.

    Raises:
        ValueError: if the folder is neither.
    """
    folder = latest_version(Path(folder))
    path = folder / "report.html" if out is None else Path(out)
    if path.suffix != ".html":
        raise ValueError(f"out={str(path)!r}: its name must end in .html.")
    if folder.joinpath(NUMBERS).is_file():
        write_page(comparison_page(folder), path)
    elif (run := RunFolder.read(folder)) is not None:
        write_page(run_page(run), path)
    else:
        raise ValueError(f"folder={str(folder)!r} {what_else(folder)}")
    return path


def what_else(folder: Path) -> str:
    """Why a folder is no run, and where one may be."""
    if not folder.is_dir():
        return "does not exist."
    if runs := runs_within(folder):
        return f"is not a run directory. Use a run inside it ({len(runs)} found), such as {str(runs[-1])!r}."
    return (
        f"is not a run directory or a finished comparison: it has no metrics.csv, history.csv or {NUMBERS}. Train "
        "with a CSVLogger to write metrics.csv. At a site, pass the Trainer's default_root_dir."
    )
