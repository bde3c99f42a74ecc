"""What all figures of this package share: how they are made, where they go, and how a line looks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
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


def literal_legend(owner: Axes | Figure, entries: Sequence[tuple[Any, str]], **style: Any) -> None:
    """A legend of (handle, name). Matplotlib would hide names with a leading ``_``, and parse ``$...$`` as math."""
    legend = owner.legend([handle for handle, _ in entries], ["name"] * len(entries), frameon=False, **style)
    for text, (_, name) in zip(legend.get_texts(), entries):
        text.set(text=name, parse_math=False)


def or_placeholder[**Arguments](draw: Callable[Arguments, Figure]) -> Callable[Arguments, Figure]:
    """Make a drawing function warn and return a placeholder if it fails, so that training continues."""

    @wraps(draw)
    def guarded(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Figure:
        try:
            return draw(*args, **kwargs)
        except Exception as error:
            rank_zero_warn(f"A plot could not be drawn ({draw.__name__}): {error!r}")
            figure = new_figure(5, 2)
            figure.text(0.5, 0.5, "This plot could not be drawn.", horizontalalignment="center")
            return figure

    return guarded


def figure_directory(trainer: Trainer, name: str, directory: str | None = None) -> Path:
    """``directory``, or the folder of this name beside the logs; a collective call.

    If logs are at a remote address, it is in the working directory: pictures are written to local disks only.
    A site that writes no logs uses a subfolder, since it may share a disk with the site that does.
    """
    place, own = str(trainer.log_dir or trainer.default_root_dir), site_subfolder(trainer)
    place = trainer.default_root_dir if own else place
    if directory is None and "://" in place:
        rank_zero_warn(
            f"{place} is not a local folder, so plots are written to ./{name}. To choose a folder, pass directory=..."
        )
        return Path(own, name)
    return Path(place, own, name) if directory is None else Path(directory, own)


def site_subfolder(trainer: Trainer) -> str:
    """``site_<k>`` at a site that writes no logs; otherwise empty."""
    ranks = _ranks_of_sites(trainer)
    return f"site_{ranks.site_of[ranks.global_rank]}" if ranks and not trainer.is_global_zero else ""


def writes_files(trainer: Trainer) -> bool:
    """Whether this rank writes plots and summaries: rank zero does, and the first rank of every site."""
    ranks = _ranks_of_sites(trainer)
    return bool(ranks.site.is_global_zero if ranks else trainer.is_global_zero)


def _ranks_of_sites(trainer: Trainer) -> Any:
    federation = getattr(trainer.strategy, "federation", None)
    return federation.ranks if federation is not None and federation.ranks.are_sites else None


def save_figure(trainer: Trainer, directory: Path, name: str, figure: Figure) -> Path:
    """Write ``name.png``, and show it under its logged name to the loggers that take images; a failure only warns.

    Args:
        trainer: whose loggers.
        directory: of the file; it is made if need be.
        name: for loggers, ``"nc/curves"``; the file is named after the last part.
        figure: to save.

    Returns:
        the file.
    """
    path = directory / f"{name.split('/')[-1]}.png"
    for title in figure.texts:  # they name the user's classes and data
        title.set_parse_math(False)
    with warning_on_failure(path):
        directory.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=150)
        step = trainer.fit_loop.epoch_loop._batches_that_stepped
        for logger in trainer.loggers:
            if isinstance(logger, WandbLogger):
                logger.log_image(name, [str(path)], step=step)
            elif isinstance(logger, TensorBoardLogger):
                logger.experiment.add_figure(name, figure, global_step=step)
    return path


@contextmanager
def warning_on_failure(path: Path) -> Iterator[None]:
    """Turn an error in writing or logging a plot into a warning, so that training continues."""
    try:
        yield
    except Exception as error:
        rank_zero_warn(f"The plot {path} could not be saved or logged: {error!r}")
