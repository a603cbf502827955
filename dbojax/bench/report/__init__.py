"""From results to tables, figures and the page. It computes no run, and is internal."""

from dbojax.bench.report.files import (  # noqa: F401
    FILES,
    as_html,
    as_latex,
    as_markdown,
    as_text,
    figure,
    footer,
    latex_file,
    names,
    require,
    write,
)
