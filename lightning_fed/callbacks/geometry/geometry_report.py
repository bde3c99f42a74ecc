"""One picture of where training has led: what the monitors of the loss have measured, and neural collapse."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_fed._lightning import Callback, LightningModule, Trainer, rank_zero_info
from lightning_fed.callbacks.figures import (
    figure_directory,
    new_figure,
    or_placeholder,
    plot_line,
    save_figure,
    style,
    writes_files,
)
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor
from lightning_fed.callbacks.geometry.neural_collapse import NeuralCollapseMonitor
from lightning_fed.callbacks.geometry.neural_collapse_plots import Curves
from lightning_fed.checks import check_paths, given

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLLAPSE = ("nc1", "nc2", "nc3", "nc4")


class GeometryReport(Callback):
    """Plots the measurements of the Trainer's monitors in ``geometry.png`` after training.

    Panels are those of each :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`, for example
    :class:`~lightning_fed.callbacks.SharpnessMonitor`: the top eigenvalue, with the edge of stability; the trace, with
    its standard error; the loss along the ascent direction at the first and at the last measurement. NC1 to NC4 are
    added if the Trainer has a :class:`~lightning_fed.callbacks.NeuralCollapseMonitor`. Only the first monitor of each
    type is plotted. Weights & Biases and TensorBoard also receive the plot. A resumed run draws its curves from the
    start.

    Args:
        directory: output directory for the plot; by default ``geometry`` in the logger's directory, or in the Trainer's
            ``default_root_dir`` if there is no logger.

    Raises:
        ValueError: at the start of the fit, if the Trainer has no monitor of the loss.
    """

    def __init__(self, directory: str | None = None) -> None:
        check_paths(**given(directory=directory))
        self.directory = directory
        self._images: Path | None = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not monitors_of(trainer):
            raise ValueError(
                "GeometryReport needs a SharpnessMonitor or another loss monitor, but the Trainer has none. Use "
                "callbacks=[SharpnessMonitor(), GeometryReport()]."
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.fast_dev_run:  # type: ignore[attr-defined]
            self._images = figure_directory(trainer, "geometry", self.directory)

    # After `on_train_end`, so that monitors have measured the last model whatever the order of callbacks.
    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        panels = [panel for monitor in monitors_of(trainer) if monitor.curves for panel in monitor.draw()]
        if self._images is not None and writes_files(trainer) and panels:
            path = save_figure(trainer, self._images, "geometry", draw_panels(panels + collapse_of(trainer)))
            rank_zero_info(f"Geometry of the loss: {path}")
        self._images = None


def monitors_of(trainer: Trainer) -> list[LossMonitor]:
    """The Trainer's monitors of the loss, the first of each kind."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    kinds: dict[type, LossMonitor] = {}
    for callback in callbacks:
        if isinstance(callback, LossMonitor):
            kinds.setdefault(type(callback), callback)
    return list(kinds.values())


def collapse_of(trainer: Trainer) -> list[Callable[[Axes], None]]:
    """The panel of neural collapse, if it is measured."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    monitors = [callback for callback in callbacks if isinstance(callback, NeuralCollapseMonitor) and callback.curves]
    labelled = [monitor for monitor in monitors if monitor.labels]
    return [partial(draw_collapse, monitor.curves) for monitor in labelled[:1]]


@or_placeholder
def draw_panels(panels: list[Callable[[Axes], None]]) -> Figure:
    """Up to three in a row; four are a square."""
    columns = 2 if len(panels) == 4 else min(len(panels), 3)
    rows = math.ceil(len(panels) / columns)
    figure = new_figure(5 * columns, 3.2 * rows)
    places = figure.subplots(rows, columns, squeeze=False).flat
    for panel, axes in zip(panels, places):  # in this order no place is taken without a panel
        panel(axes)
    for axes in places:
        axes.remove()
    return figure


def draw_collapse(curves: Curves, axes: Axes) -> None:
    for name in COLLAPSE:
        if name in curves:
            plot_line(axes, *zip(*curves[name]), label=name.upper())
    # NC4 is zero when all is well, which has no logarithm.
    axes.set_yscale("symlog", linthresh=1e-3)
    style(axes, "Neural collapse", legend=True)
