"""The pages of the eight methods have one order, and show the equations of their docstrings."""

import re
import runpy

import pytest
from documentation import ROOT

EXTENSION = runpy.run_path(str(ROOT / "docs/equations.py"))
PAGES = {
    "strategies/dfedsam": "gossip_steps",
    "strategies/modest": "success_fraction",
    "strategies/econtrol": "eta e_i",
    "callbacks/sam": "rho g",
    "callbacks/grokfast": "lamb h",
    "callbacks/neural-collapse": "NC4 =",
    "diffusion/f-distill": "fake_weighting",
    "diffusion/consistency-training": "huber_c",
}


@pytest.mark.parametrize(("name", "term"), PAGES.items())
def test_a_page_teaches_its_method(name, term):
    page = ROOT / f"docs/{name}.md"
    text = EXTENSION["with_equations"](page.read_text(), page.parent)
    order = ["Equations", "Example", "Settings", "Our result", "Deviations from the paper"]
    assert re.findall(r"^## (.*)", text, re.MULTILINE)[:5] == order
    (equations,) = re.findall(r"```\{eval-rst\}\n(.*?)```", text, re.DOTALL)
    assert term in equations.partition("code-block:: text")[2]


def expanded(folder, docstring, name="Method"):
    (folder / "method.py").write_text(f"class Method:\n    {docstring!r}\n")
    return EXTENSION["with_equations"](f"[Equations of `{name}`](method.py).\n", folder)


def test_the_block_comes_with_its_introduction(tmp_path):
    block = "    c = a\n\n    d = b"
    docstring = f"Summary.\n\nWith a\nand b::\n\n{block}\n\nArgs:\n    a: a number."
    assert expanded(tmp_path, docstring) == f"```{{eval-rst}}\nWith a\nand b:\n\n.. code-block:: text\n\n{block}\n```\n"


@pytest.mark.parametrize(("blocks", "name"), [(0, "Method"), (2, "Method"), (1, "Renamed")])
def test_another_shape_fails_the_build(blocks, name, tmp_path):
    with pytest.raises(ValueError, match="exactly one"):
        expanded(tmp_path, "Summary." + blocks * "\n\nWith a::\n\n    b = a", name)
