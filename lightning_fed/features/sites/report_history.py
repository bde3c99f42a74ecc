"""What a fault-tolerant site remembers about the metrics of all sites."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

HISTORY_KEY = "site_reports"


class Coverage(NamedTuple):
    """The sites whose current results are in a value, and those whose results are outdated or lacking."""

    present: set[int]
    absent: set[int]


@dataclass
class ReportHistory:
    """Checkpoints store ``latest`` and ``outages``.

    Attributes:
        latest: by topic and site, the round and step of its latest report, and the report.
        outages: by callback, the current outages in order: the absent sites, and the callback's state before.
        coverage: of each logged name's latest value.
        absent: by topic, the sites that did not report the last time.
    """

    latest: dict[str, dict[int, list[Any]]] = field(default_factory=dict)
    outages: dict[str, list[tuple[list[int], dict[str, Any]]]] = field(default_factory=dict)
    coverage: dict[str, Coverage] = field(default_factory=dict)
    absent: dict[str, set[int]] = field(default_factory=dict)
