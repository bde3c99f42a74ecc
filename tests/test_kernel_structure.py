"""Limits that keep the kernel readable. Raising one needs a reason in the commit message."""

import ast
import re
from dataclasses import fields

from documentation import ROOT

from lightning_fed.federation.federation import Federation
from lightning_fed.federation.required import Required

KERNEL = {path: path.read_text() for path in (ROOT / "lightning_fed" / "federation").rglob("*.py")}
ASKS_FOR_A_MODE = re.compile(
    r"\.(is_elastic|are_sites|is_private)\b|\b(data|on_peer_loss) [!=]= |(if|or|and|not|:) [\w.]*\.(shard_client|"
    r"secure_aggregation|local_privacy)\b|(privacy|sharding|peers)\)? (is (not )?None|else)|sharding\.size >"
)


def test_few_lines_ask_for_a_mode():
    found = [line for text in KERNEL.values() for line in text.splitlines() if ASKS_FOR_A_MODE.search(line)]
    assert 0 < len(found) <= 40, "Let a feature override a method instead."


def test_one_file_imports_features():
    assert [path.name for path, text in KERNEL.items() if "lightning_fed.features" in text] == ["selection.py"]


def test_few_files_load_a_feature_for_a_checkpoint_or_an_option():
    imports = [node for text in KERNEL.values() for node in ast.parse(text).body if isinstance(node, ast.ImportFrom)]
    assert sum(node.module.endswith(".selection") and node.names[-1].name == "load" for node in imports) <= 3


def test_the_shared_state_is_small():
    assert len(fields(Federation)) + sum(isinstance(each, Required) for each in vars(Federation).values()) <= 25


def test_the_strategy_has_a_type():
    assert [path.name for path, text in KERNEL.items() if "strategy: Any" in text] == []
