"""How ``make docs`` turns the documentation into a site. The repository's root is the source, so links hold in both."""

import sys
from pathlib import Path

from docutils.writers.html5_polyglot import HTMLTranslator
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

import lightning_fed
import lightning_fed.modules  # registers the deprecated keywords of the modules
from lightning_fed.compat.api.deprecation import DEPRECATED_KEYWORDS

project = html_title = "lightning_fed"
release = lightning_fed.__version__
copyright = "the lightning_fed authors"

sys.path.append(str(Path(__file__).parent))
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "equations"]
root_doc = "docs/index"
include_patterns = ["*.md", "*/README.md", "docs/**"]
exclude_patterns = [".*", "build", "lightning_fed", "runs", "tests"]

# Markdown as GitHub reads it.
myst_enable_extensions = ["dollarmath"]
myst_fence_as_directive = ["math"]
myst_heading_anchors = 4

autodoc_default_options = {"members": True}
autodoc_inherit_docstrings = False  # Lightning's and torch's speak of their own pages
autodoc_preserve_defaults = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True
python_maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
pygments_dark_style = "github-dark"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_math_renderer = "mathml"
html_copy_source = False
html_show_search_summary = False  # a browser does not fetch pages from disk


def hide_deprecated_keywords() -> None:
    """Show the signatures that the source has, which ``autodoc_preserve_defaults`` also requires."""
    for name in lightning_fed.__all__:  # importing a strategy registers its keywords
        getattr(lightning_fed, name)
    for wrapper in DEPRECATED_KEYWORDS:
        vars(wrapper).pop("__signature__", None)


def setup(app: Sphinx) -> None:
    """Equations become MathML, which browsers draw without a script; diagrams, which need one, stay text."""
    app.add_html_math_renderer("mathml", (HTMLTranslator.visit_math, None), (HTMLTranslator.visit_math_block, None))
    app.add_lexer("mermaid", TextLexer)
    hide_deprecated_keywords()
