"""Find the public names of dbojax, and write a page for each module.

A module has a page if ``api.md`` lists it or a package exports it. Its public names
are those in ``__all__``.
`tests/integration/test_docs.py` imports this file, so it needs nothing but the package.
"""

import ast
import functools
import importlib
import inspect
import io
import itertools
import operator
import re
import tokenize
from annotationlib import Format, get_annotations
from pathlib import Path
from typing import Any, NamedTuple

ROOT = "dbojax"
INDEX = Path(__file__).with_name("api.md")
MODULE = re.compile(rf"`({ROOT}[\w.]*)`")  # as that page lists it
CONTRACTS = {"base"}  # its names are documented where they are exported
TIERS = "Main names", "Advanced names", "Modules"


class Name(NamedTuple):
    """One public path of an object."""

    path: str  # dbojax.compressors.top_k
    kind: str  # function, class, data or module
    value: Any


def main_names(text: str) -> list[str]:
    """Return the paths in a list of the main names, without ``dbo.``."""
    return re.findall(r"`dbo\.([\w.]+)`", text)


def names_of(path: str) -> list[Name]:
    """Return the public names of a module by their tier, and then alphabetically."""
    module = importlib.import_module(path)
    found = {
        name: Name(f"{path}.{name}", _kind(value), value)
        for name in module.__all__
        for value in [getattr(module, name)]
    }
    return sorted(found.values(), key=lambda name: (_tier(name), name.path))


def modules() -> dict[str, list[Name]]:
    """Return all public modules with their names."""
    listed = MODULE.findall(INDEX.read_text("utf-8"))
    found = {}
    while listed:
        if (path := listed.pop(0)) not in found:
            found[path] = names_of(path)
            listed += [_own(name) for name in found[path] if name.kind == "module"]
    return found


def homes(found: dict[str, list[Name]]) -> dict[str, str]:
    """Map each public path, and each path of a definition, to the one documented."""
    best, paths = {}, {}
    names = [name for module in found.values() for name in module]
    for name in sorted(names, key=lambda name: _distance(name.path)):
        identity = name.path if name.kind == "data" else id(name.value)
        paths[name.path] = best.setdefault(identity, _own(name))
    for name in names:
        if name.kind in ("function", "class"):
            defined = f"{name.value.__module__}.{name.value.__qualname__}"
            paths.setdefault(defined, paths[name.path])
    return paths


def page(module: str, names: list[Name], home: dict[str, str]) -> str:
    """Return the text of a page: the module, tables of its names, and each in full."""
    lines = [module, "=" * len(module), "", f".. automodule:: {module}", ""]
    for tier, own in itertools.groupby((n for n in names if n.kind != "data"), _tier):
        lines += ["", f".. rubric:: {TIERS[tier]}", ""]
        lines += [".. autosummary::", "   :nosignatures:", ""]
        for name in own:
            shown = home[name.path].removeprefix(f"{module}.")
            lines += [f"   {shown if shown != home[name.path] else f'~{shown}'}"]
    for name in (n for n in names if n.kind != "module" and home[n.path] == n.path):
        lines += ["", f".. auto{name.kind}:: {name.path}"]
        if name.kind == "class":
            lines += ["   :members:"]
        if name.kind == "data":
            lines[-1:] = _data(module, name.path.rpartition(".")[2])
    # A second entry would make the links to a type ambiguous.
    at_root = _types_in(names_of(ROOT)).items() if module != ROOT else set()
    for name, where in sorted(_types_in(names).items() - at_root):
        if not {f"{where}.{name}", f"{module}.{name}"} & home.keys():
            lines += ["", *_data(where, name)]
    return "\n".join(lines) + "\n"


def write(directory: Path) -> dict[str, str]:
    """Write all pages, touching only those that changed; return `homes`."""
    found = modules()
    home = homes(found)
    directory.mkdir(exist_ok=True)
    for old in set(directory.glob("*.rst")) - {directory / f"{m}.rst" for m in found}:
        old.unlink()
    for module, names in found.items():
        path, text = directory / f"{module}.rst", page(module, names, home)
        if not path.exists() or path.read_text("utf-8") != text:
            path.write_text(text, "utf-8")
    return home


@functools.cache
def types() -> dict[tuple[str, str], str]:
    """Find the modules that define type aliases, e.g. ``Step = float | jax.Array``.

    Keys are the package and the name: two packages may use one name for two types.
    """
    top = Path(importlib.import_module(ROOT).__file__).parents[1]
    return {
        (path.parent.name, name): ".".join(path.relative_to(top).with_suffix("").parts)
        for path in (top / ROOT).rglob("*.py")
        for node in ast.parse(path.read_text("utf-8")).body
        if isinstance(node, ast.Assign | ast.TypeAlias)
        and not isinstance(node.value, ast.Call)
        for name in _targets(node)
        if re.match("[A-Z][a-z]", name)
    }


def comments(source: str) -> dict[str, str]:
    """Return the comment on each ``name: type`` or ``name = value`` in a source text.

    It is on the same line, or on the lines above.
    """
    found: dict[str, str] = {}
    name, above = None, ""
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.COMMENT:
            text = re.sub(r"[|*]|_(?!\w)", r"\\\g<0>", token.string.lstrip("#: "))
            if name:
                found[name] = text
            else:
                above = f"{above} {text}".strip()
        elif token.type == tokenize.NAME and not name and token.string != "type":
            name = token.string
            found |= {name: above} if above else {}
            above = ""
        elif token.type == tokenize.NEWLINE:
            name = None
        elif token.type == tokenize.NL and not token.line.strip():
            above = ""
    return found


def _types_in(names):
    """Return the type aliases in the signatures of a page, with their modules."""
    known, found = types(), {}
    for value in (n.value for n in names if n.kind in ("function", "class")):
        package = value.__module__.split(".")[-2]
        text = " ".join(get_annotations(value, format=Format.STRING).values())
        for word in re.findall(r"\w+", text):
            if (package, word) in known:
                found[word] = known[package, word]
    return found


def _data(module, name):
    """Return the entry of a constant or a type alias, with its comment."""
    source = inspect.getsource(importlib.import_module(module))
    for node in ast.parse(source).body:
        if isinstance(node, ast.ImportFrom) and name in (a.name for a in node.names):
            return _data(node.module, name)
        if name in _targets(node):
            value = ast.unparse(node.value)
            shown = len(value) < 80 and "lambda" not in value
            lines = [f".. py:data:: {name}", f"   :value: {value}"][: 1 + shown]
            return [*lines, "", f"   {comments(source).get(name, '')}"]
    raise LookupError(f"{module} does not define {name}.")


def _targets(node):
    match node:
        case ast.Assign():
            targets = node.targets
        case ast.AnnAssign():
            targets = [node.target]
        case ast.TypeAlias():
            targets = [node.name]
        case _:
            targets = []
    return [target.id for target in targets if isinstance(target, ast.Name)]


@functools.cache
def _main_objects():
    package = importlib.import_module(ROOT)
    return operator.attrgetter(*main_names(package.__doc__))(package)


def _tier(name):
    """Return a name's index in `TIERS`."""
    if name.kind == "module":
        return 2
    return 0 if any(name.value is main for main in _main_objects()) else 1


def _kind(value):
    if inspect.ismodule(value):
        return "module"
    if not getattr(value, "__module__", "").startswith(ROOT):
        return "data"
    if inspect.isfunction(value):
        return "function"
    return "class" if inspect.isclass(value) else "data"


def _own(name):
    is_public = name.kind == "module" and "._" not in name.value.__name__
    return name.value.__name__ if is_public else name.path


def _distance(path):
    parts = path.split(".")
    return len(parts), parts[1] in CONTRACTS, path
