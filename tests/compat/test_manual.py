"""The programs of the released manual run with today's package."""

import ast
import os
import pkgutil
import subprocess
import sys
import tarfile

from tests.compat import manual

with tarfile.open(manual.ARCHIVE) as archive:
    FILES = {each.name: archive.extractfile(each).read().decode() for each in archive}
PIECES = {
    name: sources
    for name, text in FILES.items()
    if (sources := [source for _, source in manual.pieces(name, text)])
}


def has_changed(name):
    """Return whether today's page, whose programs have their own tests, has others."""
    today = manual.HERE.parents[1] / name
    pieces = manual.pieces(name, today.read_text("utf-8")) if today.exists() else ()
    return [source for _, source in pieces] != PIECES[name]


PAGES = [name for name in PIECES if name.endswith(".md") and has_changed(name)]


def check(name, directory):
    for file, text in FILES.items():
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).write_text(text, "utf-8")
    # Without optimization, long runs would take more time than their compilation.
    flags = os.environ["XLA_FLAGS"].replace("level=0", "level=1")
    own = {"XLA_FLAGS": flags, "MPLBACKEND": "agg"}
    if name in ("docs/devices.md", "docs/optax.md"):  # as their prose says
        own["JAX_NUM_CPU_DEVICES"] = "8"
    command = [sys.executable, "-m", manual.__name__, "run", name]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | own, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_the_pages_that_have_changed_run(tmp_path):
    for name in PAGES:
        check(name, tmp_path)


def paths_in(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("dbojax"):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Attribute):
            first, *rest = ast.unparse(node).split(".")
            if first == "dbo" and all(map(str.isidentifier, rest)):
                yield ".".join(["dbojax", *rest])


def test_every_name_that_a_program_uses_exists():
    sources = [source for own in PIECES.values() for source in own]
    paths = {path for source in sources for path in paths_in(source)}
    assert len(paths) > 100
    for path in sorted(paths):
        pkgutil.resolve_name(path)


def test_each_break_is_in_a_program_and_in_the_changelog():
    changelog = (manual.HERE.parents[1] / "CHANGELOG.md").read_text("utf-8")
    actions = changelog.split("# Action needed")[1].partition("Changed results")[0]
    for known in manual.BREAKS:
        assert any(known["old"] in source for source in PIECES[known["file"]])
        assert known["changelog"] in actions
