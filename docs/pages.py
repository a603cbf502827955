"""Generate pages from the notebooks, examples and commands; copy the results."""

import base64
import contextlib
import io
import json
import re
import shutil
import textwrap
from pathlib import Path

from dbojax import cli

ROOT = Path(__file__).parents[1]


def notebook(path: Path, directory: Path) -> Path:
    """Write a notebook as a page with its figures; return the first of them."""
    text, figures = [], []
    for cell in json.loads(path.read_text("utf-8"))["cells"]:
        source = "".join(cell["source"])
        code = cell["cell_type"] == "code"
        text.append(f"```python\n{source}\n```" if code else source)
        for output in cell.get("outputs", []):
            data = output.get("data", {"text/plain": output.get("text")})
            if "image/png" in data:
                figures.append(directory / f"{path.stem}-{len(figures)}.png")
                figures[-1].write_bytes(base64.b64decode(data["image/png"]))
                text.append(f"![Output of the code above]({figures[-1].name})")
            elif "application/vnd.jupyter.widget-view+json" not in data:  # a bar
                text.append(f"```text\n{''.join(data['text/plain'])}\n```")
    (directory / f"{path.stem}.md").write_text("\n\n".join(text) + "\n", "utf-8")
    return figures[0]


def commands() -> str:
    """Return a section with the help text of each command."""

    def help_of(*command: str) -> str:
        with (
            contextlib.redirect_stdout(io.StringIO()) as text,
            contextlib.suppress(SystemExit),
        ):
            cli.main([*command, "--help"])
        return text.getvalue()

    sections = []
    for name in re.search(r"\{(.*?)\}", help_of())[1].split(","):
        title, text = f"dbojax {name}", textwrap.indent(help_of(name), "   ")
        sections.append(
            f"\n{title}\n{'-' * len(title)}\n\n.. code-block:: text\n\n{text}"
        )
    return "".join(sections)


def gallery(directory: Path) -> None:
    """Copy the examples' page; its figures and scripts stay where they are."""
    text = (ROOT / "examples" / "README.md").read_text("utf-8")
    text = re.sub(r"\]\((\w[\w/]*\.(?:png|py))\)", r"](../../examples/\1)", text)
    directory.mkdir(exist_ok=True)
    (directory / "index.md").write_text(text, "utf-8")


def write(docs: Path) -> None:
    """Write the pages of the examples and the notebooks; copy the tables."""
    gallery(docs / "gallery")
    directory = docs / "notebooks"
    directory.mkdir(exist_ok=True)
    index = (ROOT / "notebooks" / "README.md").read_text("utf-8")
    lines = [index, "```{eval-rst}", ".. container:: gallery"]
    for path in sorted(ROOT.glob("notebooks/*.ipynb")):
        shown = notebook(path, directory).name
        lines += ["", f"   .. figure:: {shown}", f"      :target: {path.stem}.html"]
        lines += ["      :alt:", "", f"      :doc:`{path.stem}`"]
    lines += ["", ".. toctree::", "   :hidden:", "   :glob:", "", "   [01]*", "```", ""]
    (directory / "index.md").write_text("\n".join(lines), "utf-8")
    (directory / "index.rst").unlink(missing_ok=True)  # of an earlier build
    shutil.copytree(ROOT / "benchmarks/results", docs / "results", dirs_exist_ok=True)
