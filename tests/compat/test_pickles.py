"""The pickles of all releases open by plain `pickle.loads`, in a fresh process."""

import importlib.util
import pickle
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from dbojax._checkpoint._earlier import pickles

READER = """
import pickle, sys
stored = pickle.load(sys.stdin.buffer)
assert "dbojax" not in sys.modules
for name, content in stored.items():
    try:
        pickle.loads(content)
    except Exception as error:
        sys.exit(f"{name}: {error!r}")
"""


def files_in(path):
    if path.suffix == ".zip":
        with zipfile.ZipFile(path) as archive:
            yield from ((name, archive.read(name)) for name in archive.namelist())
    elif path.suffix == ".xz":
        with tarfile.open(path) as archive:
            files = (each for each in archive if each.isfile())
            yield from ((each.name, archive.extractfile(each).read()) for each in files)


def open_in_a_fresh_process(stored):
    command = [sys.executable, "-c", READER]
    done = subprocess.run(command, input=pickle.dumps(stored), capture_output=True)
    assert done.returncode == 0, done.stderr.decode()


@pytest.mark.core
def test_every_stored_pickle_opens():
    stored = {
        f"{path.parent.name}/{path.name}/{name}": content
        for path in sorted(Path(__file__).parent.glob("v*/*"))
        for name, content in files_in(path)
        if content.startswith(pickle.PROTO) and content.endswith(pickle.STOP)
    }
    assert len(stored) > 668  # those before 1e78e63b
    open_in_a_fresh_process(stored)


@pytest.mark.core
@pytest.mark.parametrize("name", ["methods Setting", "results Outcome"])
def test_an_old_path_of_the_benchmark_loads_its_package(name):
    module, kind = name.split()
    open_in_a_fresh_process({name: f"cdbojax.bench.{module}\n{kind}\n.".encode()})


@pytest.mark.core
def test_each_home_of_the_table_has_a_class():
    for homes in (pickles.CORE | pickles.BENCH).values():
        for home in homes.split():
            names = vars(importlib.import_module(f"dbojax.{home}"))
            assert any(isinstance(value, type) for value in names.values()), home


@pytest.mark.core
def test_an_old_path_answers_only_for_classes():
    old = importlib.import_module("dbojax.runner.history")
    assert old.History is importlib.import_module("dbojax").History
    assert not hasattr(old, "columns_of")


@pytest.mark.core
def test_tools_can_look_up_an_old_path():
    assert importlib.util.find_spec("dbojax.solver").name == "dbojax.solver"
