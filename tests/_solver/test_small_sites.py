"""Many small sites with a shared prior, on which x overfits and runs off."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._solver import _newton, _personal
from dbojax._solver._lower import Settings
from dbojax.data import _holdout
from dbojax.hypergradients._local import SOLVED, Accuracy


@pytest.mark.parametrize("has_mask", [False, True])
def test_a_fifth_of_the_rows_is_held_out_of_sites_with_two(has_mask):
    rows = np.arange(360).reshape(180, 2)
    data = dbo.shards(list(rows), list(rows)) if has_mask else dbo.Batch(rows, rows)
    kept, held = _holdout.split(data, 0.2)

    def loss(x, y, batch):
        return batch.mean(x[batch.data]) if has_mask else x[batch].mean()

    of_kept, of_held = (
        jax.grad(_holdout.loss, 1)(loss, jnp.zeros(360), None, part)
        for part in (kept.upper, held)
    )
    np.testing.assert_allclose(np.sort(of_held), np.repeat([0, 1 / 72], [288, 72]))
    np.testing.assert_array_equal(of_kept > 0, of_held == 0)
    np.testing.assert_allclose(of_kept.reshape(180, 2).sum(1), 1 / 180)


def test_a_step_is_rejected_if_only_a_huge_correction_lowers_its_loss():
    x, y = np.ones(1), np.zeros((2, 1))
    settings = _newton.Settings(Settings(False, 1e-7), -9 * x, 9 * x, x, x, 1e-4)
    lower = _personal.init(x / 2, y, Accuracy(0.01))._replace(phase=SOLVED)
    point = _newton.Point(x, y, x / 10, value=0.3, error=1e-3)
    state = _newton.around(lower)._replace(point=point, size=1.0, direction=-x / 2)
    for seen, value, phase in (0.31, 0.26, "hypergradient"), (58, -135, "lower"):
        trial = state._replace(lower=lower._replace(seen=seen, value=value))
        assert _newton._judge(settings, trial).phase == phase


@pytest.mark.usefixtures("float32")
def test_an_x_that_runs_off_is_told_from_a_distant_minimum():
    def upper(x, y, share):
        return 1 + share * jax.nn.softplus(-y) + (1 - share) * (y - 90) ** 2

    problem = dbo.Problem(upper, lambda x, y, _: (y - x) ** 2)
    for share in 0.0, 1.0:
        result = dbo.minimize(problem, 0.0, 0.0, jnp.full(2, share))
        assert result.x > 10
        assert ("pass `bounds` or `hold_out`" in result.message) == bool(share)
