"""The experiments of the suite, and the arithmetic of its tables."""

import csv
import types
from unittest import mock

import pytest

from benchmarks.common.report import ROOT, table
from benchmarks.suite import experiments, overview, tables
from dbojax.bench.registry import entries
from tests.benchmarks.test_ranking import outcome


def test_only_the_first_row_of_a_system_compresses():
    for part in experiments.PAIRS:
        first, *further = experiments.of("digits", part)
        rows = entries.entries_of(first)
        assert [row.compressor for row in rows[1:]] == [None, None]
        assert first.tune == "auto"
        if part == "fg2u":  # whose own method compresses
            with mock.patch("dbojax.algorithms.fg2u_plus", autospec=True) as factory:
                rows[0].method.build(mock.Mock(upper_step=0.1))
            assert factory.call_args.kwargs["compressor"] == "blockwise"
        else:
            assert rows[0].compressor is not None
            assert rows[0].method == rows[1].method
        if part == "rafbo":
            width = int(further[0].model[4:])
            assert width == min(first.capacities) * int(first.model[4:])


def test_compression_and_sub_models_have_their_own_costs(tmp_path):
    def numbers(*ends):
        rows = [outcome("", [0.5, end], size) for size, end in enumerate(ends, 1)]
        own = types.SimpleNamespace(score="test_accuracy", outcomes=rows)
        own._baseline = types.SimpleNamespace(scores=(0.5, 0.7))
        return {"rafbo": experiments.numbers([own])}

    found = {"a": numbers(0.7, 0.71, 0.75), "b": numbers(0.8, 0.8, 0.81)}
    tables.write(found, tmp_path / "suite.csv")
    with (tmp_path / "suite.csv").open(encoding="utf-8") as file:
        written = list(csv.DictReader(file))
    simple = ["b", "rafbo", "simple baseline", "60.0 ± 14.1", "60.0", "50.0"]
    assert [*written[-1].values()] == simple + [""] * 5
    with (ROOT / "benchmarks/results/suite.csv").open(encoding="utf-8") as file:
        assert next(csv.reader(file)) == list(written[0])
    (row,) = overview.rows(found)
    assert [*row.values()] == ["RAFBO+", "75.0", "78.0", "60.0", "5.0, a", "3 to 3 ×"]
    # The uncompressed "+" form may be the best dense run, unless it has sub-models.
    for part, best in ("ef_soba", 90), ("rafbo", 80):
        own = {"a": {part: numbers(0.7, 0.9, 0.8)["rafbo"]}}
        assert overview.ends(own, part)["a"].dense == pytest.approx(best)
    assert table(tables.costs(found))[2:] == [
        "| compression, RAFBO+ | 1.0 ± 0.0 | 0.0 ± 0.0 | 0.50 |",
        "| sub-models with compression, RAFBO+ | 5.0 ± 0.0 | 1.0 ± 0.0 | 3.00 |",
    ]
    to_target = [a["MB to the target"] for a in written if a["method"] == "RAFBO+"]
    assert to_target == ["never", "2"]
    errors = {"score": "test_error", "untrained": 4.0, "rows": [{"scores": [1.0]}]}
    assert tables.points(errors, 0) == 75


def test_the_estimator_has_its_own_cost():
    ends = [0.70, 0.60], [0.71, 0.61], [0.74, 0.68]
    rows = [{"scores": scores, "megabytes": 1} for scores in ends]
    numbers = {"score": "test_accuracy", "simple": [0.5, 0.4], "rows": rows}
    found = {"a": {"fg2u": numbers}}
    assert {row["cost of"]: row["a"] for row in tables.costs(found)} == {
        "compression, (FG)²U+": "1.0 ± 0.0",
        "the estimator, (FG)²U+": "5.0 ± 2.0",
    }
