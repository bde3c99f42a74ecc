"""The examples of the documentation, as tests run them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parent.parent
MARKED_BLOCK = re.compile(r"<!-- test: ([^\n]+) -->\n```(\w+)\n(.*?)```", re.DOTALL)


def example(page: Path, name: str, language: str = "python") -> list[str]:
    """The blocks of a page, in one language, that are marked with ``<!-- test: name -->``."""
    found = MARKED_BLOCK.findall(page.read_text())
    blocks = [code for marked, kind, code in found if (marked, kind) == (name, language)]
    assert blocks, f"{page.name} has no {language} block marked {name!r}"
    return blocks


def marked(prefix: str) -> list[Any]:
    """Test parameters (page, name, code) for the blocks of all pages whose name starts with the word ``prefix``."""
    return [
        pytest.param(page, name, code, id=page.stem)
        for page in sorted((ROOT / "docs").rglob("*.md"))
        for name, _, code in MARKED_BLOCK.findall(page.read_text())
        if name.split()[0] == prefix
    ]


def execute(page: Path, blocks: list[str], **given: Any) -> dict[str, Any]:
    """Run blocks one after another, as the script that a reader would paste together; returns its variables."""
    names: dict[str, Any] = {"__name__": "example", **given}
    for block in blocks:
        exec(compile(block, str(page), "exec"), names)
    return names


def execute_in(folder: Path, page: Path, name: str) -> dict[str, Any]:
    """Run an example once for several tests, where the files that it writes do no harm."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return execute(page, example(page, name))
