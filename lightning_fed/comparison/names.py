"""Keeps the names of variants and metrics literal in YAML, paths, CSV, Markdown and LaTeX."""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Collection
from pathlib import Path

import yaml

OUTPUTS = ("table.md", "table.tex", "curves.png", "results.csv", "metric.json", "format.json", "sweep.yaml")
# Separators, control characters, fsspec's "::", and names of dots and spaces alone.
UNSAFE_IN_PATH = re.compile(r"[/\\\x00-\x1f]|::|^[. ]*$")
MAX_FOLDER_BYTES = 255
FORMULA = re.compile(r"'*[=+\-@\t\r]")
# An underscore within a word is literal.
MARKDOWN = re.compile(r"[\\`*\[\]<>|&~$]|(?<![^\W_])_|_(?![^\W_])")
LATEX = str.maketrans(
    {
        **{character: "\\" + character for character in "_%&#${}"},
        **{character: f"{{{character}}}" for character in "[]*`"},  # else arguments of the preceding \\, or ligatures
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        "±": r"$\pm$",
    }
)


def variant_folders(out: Path, names: Collection[str]) -> dict[str, Path]:
    """A separate folder in ``out`` for each variant: its name if that is safe, else a simplified name and a hash."""
    spellings = Counter(name.casefold() for name in (*names, *OUTPUTS, "report.html"))
    existing = {path.name for path in out.glob("*") if path.is_dir()}
    folders = {}
    for name in names:
        hashed = re.sub(r"[^\w=+-]+", "_", name)[:50] + "-" + hashlib.sha256(name.encode()).hexdigest()[:8]
        parts = name.split("/")
        are_safe = all(not UNSAFE_IN_PATH.search(part) and len(part.encode()) <= MAX_FOLDER_BYTES for part in parts)
        if are_safe and len(parts) > 1:  # earlier releases made nested folders
            is_kept = any(out.joinpath(name).glob("*=*"))
        else:
            is_kept = name in existing or (are_safe and spellings[name.casefold()] == 1 and hashed not in existing)
        folders[name] = out / (name if is_kept else hashed)
    return folders


def with_quoted_variants(text: str) -> str:
    """Quote the names of variants in YAML, so that ``0.10``, ``1e-3`` and ``off`` stay as written."""
    try:
        root = yaml.compose(text)
    except yaml.YAMLError:
        return text  # the parser reports it
    sections = root.value if isinstance(root, yaml.MappingNode) else []
    for key, variants in reversed(sections):
        if key.value == "variants" and isinstance(variants, yaml.MappingNode):
            for name, _ in reversed(variants.value):
                start, end = name.start_mark.index, name.end_mark.index
                if text[start:end] == name.value != "<<":
                    text = text[:start] + json.dumps(name.value, ensure_ascii=False) + text[end:]
    return text


def to_csv(name: str) -> str:
    """Prefix an apostrophe to what a spreadsheet would evaluate as a formula."""
    return f"'{name}" if FORMULA.match(name) else name


def from_csv(cell: str) -> str:
    """The inverse of :func:`to_csv`."""
    return cell.removeprefix("'") if FORMULA.match(cell) else cell


def to_markdown(text: str) -> str:
    return MARKDOWN.sub(r"\\\g<0>", " ".join(text.splitlines()))


def to_latex(text: str) -> str:
    return re.sub("-(?=-)", "-{}", " ".join(text.splitlines()).translate(LATEX))
