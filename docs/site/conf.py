"""The settings of Sphinx. build.py collects the pages."""

from docutils import nodes
from docutils.utils.math.latex2mathml import tex2mathml
from sphinx.application import Sphinx
from sphinx.writers.html5 import HTML5Translator

from mpitrain import __version__

project = "mpitrain"
release = __version__
extensions = ["myst_parser"]

myst_enable_extensions = ["dollarmath", "fieldlist"]
myst_dmath_allow_space = False
smartquotes = False  # it would turn --flags into dashes
myst_heading_anchors = 6  # the anchors that GitHub makes
highlight_language = "text"
add_module_names = False
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"
suppress_warnings = ["ref.python"]  # a type in a signature whose name two modules use

html_theme = "furo"
html_title = f"mpitrain {release}"
html_copy_source = False
html_show_copyright = False
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_math_renderer = "mathml"


def write_formula(writer: HTML5Translator, node: nodes.Element) -> None:
    """Write a formula as MathML, which browsers show without a script from elsewhere."""
    writer.body.append(tex2mathml(node.astext(), as_block=isinstance(node, nodes.math_block)))
    raise nodes.SkipNode


def setup(app: Sphinx) -> None:
    """Register the writer of formulas. Sphinx calls this."""
    app.add_html_math_renderer("mathml", (write_formula, None), (write_formula, None))
