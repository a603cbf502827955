"""Link the reference and the pages to highlighted copies of the package's files.

`sphinx.ext.viewcode` has no anchors for the private functions that the pages name.
"""

import ast
import functools
import importlib
import inspect
import re
from pathlib import Path

import pygments
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

ROOT = Path(__file__).parents[1]
# A page of the manual names a definition, and links to its file.
LINK = re.compile(r"\[`([\w.]+)`\]\(\.\./(dbojax/[\w/]+\.py)\)")
# A method's page links to its directory, which the site shows by its `__init__.py`.
DIRECTORY = re.compile(r"\[(\w+)\]\(\.\./(dbojax/[\w/]+)/\)")


@functools.cache
def definitions(file: str) -> dict[str, int]:
    """Return the first line of each function, class and method in a file."""
    found, pending = {}, [("", ast.parse((ROOT / file).read_text("utf-8")))]
    while pending:
        prefix, parent = pending.pop()
        for node in parent.body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                found[prefix + node.name] = node.lineno
                pending.append((f"{prefix}{node.name}.", node))
    return found


def address(file: str, name: str) -> str:
    """Return the link to a definition, from the root of the site."""
    return f"source/{file}.html#line-{definitions(file)[name]}"


def of_object(domain: str, info: dict[str, str]) -> str | None:
    """Return the link of an entry of the reference; a constant has none."""
    value = importlib.import_module(info["module"])
    for name in info["fullname"].split("."):
        value = getattr(value, name, None)
    value = inspect.unwrap(getattr(value, "fget", value))
    module, name = getattr(value, "__module__", ""), getattr(value, "__qualname__", "")
    file = f"{module.replace('.', '/')}.py"
    is_defined = (ROOT / file).is_file() and name in definitions(file)
    return f"../{address(file, name)}" if is_defined else None


def linked(markdown: str) -> str:
    """Point a page's links to files of the package at the lines that they name."""
    markdown = DIRECTORY.sub(r'<a href="source/\2/__init__.py.html">\1</a>', markdown)
    return LINK.sub(
        lambda link: f'<a href="{address(link[2], link[1])}">`{link[1]}`</a>', markdown
    )


def write(site: Path) -> None:
    """Write the files to which the built pages link."""
    pages = "".join(page.read_text("utf-8") for page in site.rglob("*.html"))
    for file in set(re.findall(r'href="(?:\.\./)?source/([\w/.]+)\.html', pages)):
        formatter = HtmlFormatter(
            full=True,
            title=file,
            linenos="inline",
            lineanchors="line",
            encoding="utf-8",
        )
        code = (ROOT / file).read_text("utf-8")
        target = site / "source" / f"{file}.html"
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(pygments.highlight(code, PythonLexer(), formatter))
