"""The collection of problems, its referee and its command."""

import jax
import numpy as np
import pytest

from benchmarks import problems
from benchmarks.problems import plus
from benchmarks.problems.__main__ import rows_of


def test_the_referee_finds_a_published_optimum():
    case = problems.load("duopoly")  # x* = 280 / 3, and F* = -9800 / 3
    referee = problems.Referee(case)
    np.testing.assert_allclose(referee.reference(), [-2562.5, -9800 / 3])
    assert referee.score(280 / 3, 0.0)["closed"] == pytest.approx(1)
    assert referee.further(60.0, 0.0) > 1


@pytest.mark.filterwarnings("ignore:`minimize` ended")
def test_a_plateau_is_no_success():
    with jax.enable_x64(False):
        [row] = rows_of("cancer_raw", ["newton"])
    assert row.status == ("success" if row.closed > 0.95 else "stalled")


def test_the_report_of_the_plus_forms_counts_medians_and_runs_above_their_start():
    runs = [(0.99, []), (0.96, ["a problem"]), (-0.1, [])]
    own = {(form, part): runs for form in plus.FORMS for part in plus.REMOVED}
    own["C²DFB+", "floor"] = [(0.99, []), (-0.2, []), (-0.1, [])]
    lines = plus.report({"duopoly": own, "truss_sizing": own})
    assert lines[2] == "| development, 1 | 1 | 1 | 2 |"
    without = lines[lines.index("Without `floor`:") :]
    assert without[4] == "| development, 1 | 1 | 0 | 3 |"
    assert "| truss_sizing | 96 | 96 |" in lines
    assert "4 of 8 solved runs, and 0 of 4" in lines[-2]
