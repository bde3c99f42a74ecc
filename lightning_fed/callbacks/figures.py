"""What all figures of this package share: how they are made, where they go, and how a line looks."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_fed._lightning import TensorBoardLogger, Trainer, WandbLogger, rank_zero_warn

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MARKED_POINTS = 30


def new_figure(width: float, height: float) -> Figure:
    """A figure of this size in inches that no pyplot state knows of."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")


def plot_line(axes: Axes, x: Any, y: Any, **style: Any) -> None:
    axes.plot(x, y, marker="o" if len(x) <= MARKED_POINTS else None, markersize=4, **style)
    axes.grid(color="0.9")
    axes.spines[["top", "right"]].set_visible(False)


def style(axes: Axes, title: str, x: str = "epoch", legend: bool = False) -> None:
    """Title and label of a panel over epochs, or over something else."""
    axes.set(xlabel=x, title=title)
    if x == "epoch":
        from matplotlib.ticker import MaxNLocator

        axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    if legend:
        axes.legend(frameon=False)


def figure_directory(trainer: Trainer, name: str, directory: str | None = None) -> Path:
    """``directory``, or the folder of this name beside the logs; a collective call.

    If logs are at a remote address, it is in the working directory: pictures are written to local disks only.
    """
    place = str(trainer.log_dir or trainer.default_root_dir)
    if directory is None and "://" in place:
        rank_zero_warn(
            f"{place} is not a local folder, so plots are written to ./{name}. To choose a folder, pass directory=..."
        )
        return Path(name)
    return Path(place) / name if directory is None else Path(directory)


def save_figure(trainer: Trainer, directory: Path, name: str, figure: Figure) -> Path:
    """Write ``name.png``, and show it under its logged name to the loggers that take images.

    Args:
        trainer: whose loggers.
        directory: of the file; it is made if need be.
        name: for loggers, ``"nc/curves"``; the file is named after the last part.
        figure: to save.

    Returns:
        the file.
    """
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name.split('/')[-1]}.png"
    figure.savefig(path, dpi=150)
    step = trainer.fit_loop.epoch_loop._batches_that_stepped
    for logger in trainer.loggers:
        if isinstance(logger, WandbLogger):
            logger.log_image(name, [str(path)], step=step)
        elif isinstance(logger, TensorBoardLogger):
            logger.experiment.add_figure(name, figure, global_step=step)
    return path
