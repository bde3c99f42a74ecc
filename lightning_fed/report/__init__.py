"""Self-contained HTML reports of runs and comparisons: ``lightning-fed report``."""

from lightning_fed.report.report import write_report

__all__ = ["write_report"]
