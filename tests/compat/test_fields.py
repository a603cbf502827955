"""Users store our public tuples, so a new field needs a migration.

`fields.txt` has the fields of 1e78e63b. Add a new one to `GAINED`, or to that file if
its tuple holds only code.
"""

import pkgutil
from pathlib import Path

import pytest

from dbojax._checkpoint._earlier.tuples import GAINED

LINES = Path(__file__).with_name("fields.txt").read_text("utf-8").splitlines()
RELEASED = dict(line.split(": ") for line in LINES)


@pytest.mark.parametrize("name", RELEASED)
def test_a_tuple_keeps_its_fields_and_migrates_new_ones(name):
    fields = pkgutil.resolve_name(f"dbojax.{name}")._fields
    released = RELEASED[name].split()
    migrated = " ".join(new for own, new in GAINED if set(own) <= set(fields))
    assert list(fields[: len(released)]) == released
    assert set(fields[len(released) :]) <= set(migrated.split())
