"""The mutations of `breaks.py` name what exists."""

from tests import breaks

CASES = breaks.SYSTEMS + breaks.OTHERS


def test_each_break_changes_one_line():
    for case in CASES:
        text = (breaks.ROOT / "dbojax" / case.file).read_text("utf-8")
        assert text.count(case.right) == 1, case


def test_no_test_of_a_break_has_been_renamed():
    for case in CASES:
        file, _, function = case.test.partition("[")[0].partition("::")
        text = (breaks.ROOT / "tests" / file).read_text("utf-8")
        assert not function or f"def {function}(" in text, case
