"""A page: sections of text, plots and tables in one file that needs no other."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from lightning_fed.report.plots import Plot, Table

PLOT_HEIGHT = "340px"


@dataclass(frozen=True)
class Section:
    """A part of a page.

    Attributes:
        title: its heading.
        text: a sentence or two.
        table: head first.
        plots: side by side, where there is room.
        code: shown as it is, folded away.
        verdict: the answer to the heading, in large type.
        notes: small print under the table.
        caution: shown under the heading and with each plot.
    """

    title: str
    text: str = ""
    table: Table = field(default_factory=list)
    plots: Sequence[Plot] = ()
    code: str = ""
    verdict: str = field(default="", kw_only=True)
    notes: Sequence[str] = field(default=(), kw_only=True)
    caution: str = field(default="", kw_only=True)


@dataclass(frozen=True)
class Page:
    """A title, and the sections under it."""

    title: str
    sections: Sequence[Section]


def not_private(sections: Sequence[Section]) -> list[Section]:
    """Mark the figures of a run with differential privacy."""
    caution = "Epsilon does not cover the scores, counts and names shown here: they come from the data without noise."
    return [replace(each, caution=caution) if each.table or each.plots else each for each in sections]


def write_page(page: Page, path: Path) -> None:
    """Write it with the styles and the library that it needs; its folder is made if need be."""
    from jinja2 import Environment, FileSystemLoader, StrictUndefined
    from plotly.offline import get_plotlyjs

    environment = Environment(
        loader=FileSystemLoader(Path(__file__).parent), autoescape=True, undefined=StrictUndefined, trim_blocks=True
    )
    template = environment.get_template("page.html")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(template.render(page=page, plotly=get_plotlyjs(), drawn=drawn), encoding="utf-8")


def drawn(plot: Plot) -> str:
    """The element of a plot, and the script that draws it."""
    from plotly.io import to_html

    shown = {"displayModeBar": False, "responsive": True}  # the bar cannot be reached by keyboard
    return to_html(plot.figure, shown, include_plotlyjs=False, full_html=False, default_height=PLOT_HEIGHT)
