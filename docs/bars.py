"""Remove the progress bars from the stored notebooks: `python -m docs.bars`.

A viewer without a kernel shows a widget's first text, which is a bar at 0 %.
"""

from pathlib import Path

import nbformat

WIDGET = "application/vnd.jupyter.widget-view+json"


def remove_widgets(path: Path) -> None:
    """Rewrite a notebook without its widgets, if it has any."""
    notebook = nbformat.read(path, nbformat.NO_CONVERT)
    if notebook.metadata.pop("widgets", None) is None:
        return
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [o for o in cell.outputs if WIDGET not in o.get("data", {})]
    nbformat.write(notebook, path)


if __name__ == "__main__":
    for file in Path(__file__).parents[1].glob("notebooks/*.ipynb"):
        remove_widgets(file)
