"""Generate pages from the notebooks and commands, and link the repository's pages."""

import base64
import contextlib
import io
import json
import os
import re
import shutil
from pathlib import Path

from dbojax import cli

ROOT = Path(__file__).parents[1]
# The page of the site that is made from each Markdown file outside `docs/`.
COPIES = {
    "README.md": "project/readme",
    "CHANGELOG.md": "project/changelog",
    "CONTRIBUTING.md": "project/contributing",
    "benchmarks/README.md": "project/benchmarks",
    "examples/README.md": "gallery/index",
    "examples/fine_tuning/README.md": "gallery/fine_tuning",
    "examples/flower/README.md": "gallery/flower",
    **{
        f"benchmarks/results/{path.name}": f"results/{path.stem}"
        for path in ROOT.glob("benchmarks/results/*.md")
    },
}
PAGES = COPIES | {
    "notebooks/README.md": "notebooks/index",
    **{
        f"notebooks/{path.name}": f"notebooks/{path.stem}"
        for path in ROOT.glob("notebooks/*.ipynb")
    },
    **{f"docs/{path.name}": path.stem for path in ROOT.glob("docs/*.md")},
}
FILES = {page: file for file, page in PAGES.items()}
LINK = re.compile(r"(?<=\]\()(?!\w+:)([^\s()#]+)(?=(?:#[^\s()]*)?\))")


def page_of(link: str, page: str) -> str | None:
    """Return the page that is made from the file to which a link on `page` leads."""
    return PAGES.get(_target(link, page))


def relinked(markdown: str, page: str) -> str:
    """Point links between the repository's files at their places in the site.

    So the same links also work where the files themselves are shown, as on GitHub.
    """

    def place(link: re.Match[str]) -> str:
        file = _target(link[0], page)
        if file not in PAGES and not (ROOT / file).is_file():
            return link[0]  # a generated figure, or a broken link for Sphinx to report
        path = f"docs/{PAGES[file]}.md" if file in PAGES else file
        return Path(os.path.relpath(path, Path("docs", page).parent)).as_posix()

    return LINK.sub(place, markdown)


def _target(link: str, page: str) -> str:
    return Path(os.path.normpath(Path(FILES[page]).parent / link)).as_posix()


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

    names = re.search(r"\{(.*?)\}", help_of())[1].split(",")
    return "".join(
        f"\n### dbojax {name}\n\n```text\n{help_of(name)}```\n" for name in names
    )


def write(docs: Path) -> None:
    """Write the pages of the notebooks, and copy the other pages outside `docs/`."""
    for file, page in COPIES.items():
        (docs / page).parent.mkdir(exist_ok=True)
        shutil.copy2(ROOT / file, docs / f"{page}.md")
    for path in docs.glob("results/*.md"):
        if f"results/{path.stem}" not in FILES:  # of an earlier build
            path.unlink()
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
