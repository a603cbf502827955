"""EF-SOBA+ and `minimize` solve games at their defaults, as SciPy does in float64."""

import pytest

from benchmarks.equilibria.__main__ import minimized, solved
from benchmarks.equilibria.games import Reference, linear
from benchmarks.equilibria.published import PUBLISHED

pytestmark = pytest.mark.usefixtures("float32")


@pytest.mark.slow
def test_the_sketches_of_y_and_z_do_not_cancel_in_a_symmetric_field():
    game = linear(6, skew=0, condition=30)
    assert Reference(game).share(solved(game, 4000, 6, compressor=None)[0]) > 0.995


@pytest.mark.parametrize("name", ["gnash17", "outrata31"])
def test_minimize_reaches_a_published_optimum(name):
    make, _, least = PUBLISHED[name]
    result, reference = minimized(make(0)), Reference(make(0))
    assert reference.share(result.x, least) == pytest.approx(1, abs=1e-3)
    assert result.loss == pytest.approx(reference.exact(result.x)[0], 1e-4, 1e-4)
    assert result.status == ("stalled" if name == "hatz" else "success")
