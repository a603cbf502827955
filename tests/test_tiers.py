"""The lists of tiers and of breaks name what exists."""

import pytest

from tests import breaks, tiers


def test_a_name_stands_for_its_own_tests_alone():
    test = "tests/a/b.py::test_c[d/e[0]]"
    own = {"tests", "tests/a", "tests/a/b.py", "tests/a/b.py::test_c", test}
    assert tiers.names(test) == own
    assert tiers.of(test, is_slow=False) == ["gate"]
    assert tiers.of(test, is_slow=True) == []
    assert tiers.of("tests/compat/b.py::test_c", is_slow=True) == ["gate"]
    assert tiers.of(tiers.CORE[0], is_slow=True) == ["core", "gate"]


def test_no_listed_test_has_been_renamed(pytestconfig):
    if pytestconfig.args_source is not pytestconfig.ArgsSource.TESTPATHS:
        pytest.skip("needs the collection of all tests")
    known = set().union(*map(tiers.names, pytestconfig.collected))
    of_breaks = [f"tests/{case.test}" for case in breaks.SYSTEMS + breaks.OTHERS]
    assert not {*tiers.CORE, *tiers.GATE, *of_breaks} - known


def test_each_break_changes_one_line():
    for case in breaks.SYSTEMS + breaks.OTHERS:
        text = (breaks.ROOT / "dbojax" / case.file).read_text("utf-8")
        assert text.count(case.right) == 1, case
