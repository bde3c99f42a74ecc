"""Format 3 to 4: only the number changes, so that releases which do not know the newer entries refuse the files."""

from __future__ import annotations

from lightning_fed.compat.storage.migration import Migration


class FromFormat3(Migration):
    """Format 3 has two layouts: 0.3.0 added optional entries to that of 0.2.0. Both are valid in format 4."""

    changes_content = False
