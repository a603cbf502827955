"""The programs of the released README, guides, notebooks and examples.

`manual.tar.xz` holds them. At a release, record them again and empty `breaks.toml`:

    python -m tests.compat.manual record COMMIT

In the unpacked archive, `python -m tests.compat.manual run FILE` runs one file. Printed
values may differ, since a corrected default changes them. Nothing may raise, except
what `breaks.toml` lists.
"""

import doctest
import io
import json
import re
import subprocess
import sys
import tarfile
import tomllib
import types
import warnings
from pathlib import Path

HERE = Path(__file__).parent
ARCHIVE = HERE / "manual.tar.xz"
BREAKS = tomllib.loads((HERE / "breaks.toml").read_text("utf-8")).get("break", [])
# Their plain blocks need a cluster or a download.
ONLY_DOCTESTS = {"docs/devices.md", "docs/applications.md"}


def pieces(name, text):
    """Yield a file's statements, blocks or cells, each with the name of its session."""
    if name.endswith(".py"):
        yield "script", text
    elif name.endswith(".ipynb"):
        yield from (("cells", "".join(c["source"])) for c in json.loads(text)["cells"])
    else:
        for kind, block in re.findall(r"```(python|pycon)\n(.*?)```", text, re.DOTALL):
            if kind == "python" and name not in ONLY_DOCTESTS:
                yield kind, block
            for example in doctest.DocTestParser().get_examples(block):
                if not example.exc_msg and not example.options.get(doctest.SKIP):
                    yield kind, example.source


def run(name):
    """Run a file. A listed break must raise its advice, and run once upgraded."""
    warnings.simplefilter("ignore")
    sys.argv, sessions = [name], {}
    sys.path.insert(0, str(Path(name).parent.resolve()))
    for kind, source in pieces(name, Path(name).read_text("utf-8")):
        main = sessions.setdefault(kind, types.ModuleType("__main__"))
        sys.modules["__main__"], main.__file__ = main, str(Path(name).resolve())
        if name.endswith(".ipynb"):
            exec("from IPython.display import display", vars(main))
        for known in BREAKS:
            if known["file"] == name and known["old"] in source:
                assert known["error"] in (error := error_of(source, main)), error
                source = source.replace(known["old"], known["new"])
        exec(source, vars(main))


def error_of(source, module):
    try:
        exec(source, vars(module))
    except (TypeError, ValueError) as error:
        return str(error)
    return f"This still runs:\n{source}"


def without_outputs(notebook):
    cells = [
        {"source": cell["source"]}
        for cell in json.loads(notebook)["cells"]
        if cell["cell_type"] == "code"
    ]
    return json.dumps({"cells": cells}).encode()


def record(commit):
    paths = "README.md", "docs/*.md", "notebooks/*.ipynb", "examples/*.py"
    released = subprocess.check_output(["git", "archive", commit, *paths])
    with (
        tarfile.open(fileobj=io.BytesIO(released)) as source,
        tarfile.open(ARCHIVE, "w:xz") as archive,
    ):
        for member in filter(tarfile.TarInfo.isfile, source):
            content = source.extractfile(member).read()
            if member.name.endswith(".ipynb"):
                content = without_outputs(content)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    {"record": record, "run": run}[sys.argv[1]](sys.argv[2])
