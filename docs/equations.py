"""A Sphinx extension that shows the equations of a class's docstring in a page, so that they are written once.

A page has a line of the form ``[Equations of `Class`](path/to/file.py).``, which is an ordinary link on GitHub. In the
site, the docstring's only literal block and the paragraph that introduces it take the place of that line.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

LINK = re.compile(r"^\[Equations of `(\w+)`\]\((\S+\.py)\)\.$", re.MULTILINE)
LITERAL_BLOCK = re.compile(r"(?:^\S.*\n)*^\S.*::\n(?:\n+ {4}.*)+", re.MULTILINE)


def equations_of(name: str, file: Path) -> str:
    """The literal block of a class's docstring with its introduction, as reStructuredText.

    Raises:
        ValueError: if the file has no such class, or its docstring does not have exactly one literal block.
    """
    classes = [node for node in ast.parse(file.read_text("utf-8")).body if isinstance(node, ast.ClassDef)]
    docstring = "".join(ast.get_docstring(node) or "" for node in classes if node.name == name)
    blocks: list[str] = LITERAL_BLOCK.findall(docstring)
    if len(blocks) != 1:
        raise ValueError(
            f"Found {len(blocks)} blocks of equations for the class {name} in {file}. Its docstring needs exactly one "
            "paragraph that ends in '::' and is followed by indented lines."
        )
    return blocks[0].replace("::\n", ":\n\n.. code-block:: text\n", 1)  # not highlighted as Python


def with_equations(text: str, folder: Path) -> str:
    """The Markdown of a page in ``folder``, with equations in place of the links to them."""
    return LINK.sub(lambda link: f"```{{eval-rst}}\n{equations_of(link[1], folder / link[2])}\n```", text)


def expand_page(app: Sphinx, page: str, source: list[str]) -> None:
    source[0] = with_equations(source[0], (app.srcdir / page).parent)


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", expand_page)
    return {"parallel_read_safe": True}
