"""Configuration of the reference site: `make docs`."""

import importlib.util
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

import public
import sources

import dbojax

offline = importlib.util.find_spec("sphinx-mathjax-offline")
MATHJAX = Path(offline.origin).parent / "static/mathjax/tex-svg.js"

project = "dbojax"
author = "The dbojax authors"
version = release = dbojax.__version__
language = "en"

extensions = [
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.linkcode",
    "sphinx.ext.mathjax",
    "sphinx.ext.napoleon",
    "myst_parser",
    "sphinx_copybutton",
    "rendering",
]
exclude_patterns = ["_build"]
myst_enable_extensions = ["dollarmath"]
myst_fence_as_directive = ["math"]
myst_heading_anchors = 3
copybutton_exclude = ".linenos, .gp, .go"  # prompts and output
default_role = "py:obj"
nitpicky = True
toc_object_entries_show_parents = "hide"
maximum_signature_line_length = 80
python_use_unqualified_type_names = True

autodoc_member_order = "bysource"
autodoc_type_aliases = {
    name: f"{module}.{name}" if package == public.ROOT else name
    for (package, name), module in public.types().items()
}
autosummary_generate = False
linkcode_resolve = sources.of_object
napoleon_numpy_docstring = False
napoleon_custom_sections = [("Fields", "params_style")]

html_theme = "furo"
html_title = f"dbojax {release}"
html_copy_source = False
html_show_copyright = False
html_static_path = ["static", str(MATHJAX)]
mathjax_path = MATHJAX.name  # draws its letters itself: no fonts, no network
html_css_files = ["site.css"]
