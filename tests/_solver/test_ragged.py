"""`hold_out` and `personal` on ragged, empty and changing data."""

import functools

import numpy as np
import pytest

import dbojax as dbo
from dbojax.data import _holdout
from tests._solver.test_early_stopping import PROBLEM, SOBA


def fit(x, y, batch):
    return batch.mean((y - batch.data) ** 2)


RIDGE = dbo.Problem(fit, lambda x, y, batch: fit(x, y, batch) + x * y**2)
SIZES = {"upper_step": 1.0, "lower_step": 0.1}
RABO = functools.partial(dbo.federated.rabo, capacities=[1] * 4, **SIZES)
FG2U = functools.partial(dbo.algorithms.fg2u, directions=1, **SIZES)


def ragged(by_size=False, value=3.0):
    """y*(x) = 3 / (1 + x) at each node with samples, so x* = 2."""
    parts = [np.ones(m) for m in (2, 9, 20, 0)]
    return dbo.shards(parts, [value * part for part in parts], by_size)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"hold_out": 0.2}, {"method": FG2U, "steps": 200}]
)
def test_weights_of_nodes_do_not_change_their_own_problems(options):
    for data in ragged(), ragged(by_size=True):
        result = dbo.minimize(RIDGE, 1.0, 0.0, data, personal=True, **options)
        assert result.x == pytest.approx(2, abs=0.02)


def test_nor_do_they_in_a_run_of_rabo(key):
    method = RABO(dbo.Problem(*(lambda x, y, b, h=h: h(x[0], y[0], b) for h in RIDGE)))
    state, _ = dbo.run(method, key, method.init(*np.ones((2, 1, 1))), ragged(), 200)
    assert state.x[0, 0] == pytest.approx(2, abs=0.02)


@pytest.mark.parametrize(("personal", "y"), [(False, 2), (True, [2, 2, 2, 0])])
def test_equal_bounds_give_y_for_new_data(personal, y):
    new = ragged(value=6.0)
    result = dbo.minimize(RIDGE, 2.0, 0.0, new, bounds=(2.0, 2.0), personal=personal)
    assert (result.status, result.x) == ("success", 2)
    np.testing.assert_allclose(result.y, y)


@pytest.mark.parametrize("sizes", [(2, 2, 2, 20), (10, 11, 12, 13), (0, 1, 7, 20)])
def test_the_held_out_loss_is_a_mean_over_the_nodes_that_have_one(sizes):
    parts = [np.ones(m) for m in sizes]
    result = dbo.minimize(
        RIDGE,
        1.0,
        0.0,
        dbo.shards(parts, parts),
        hold_out=0.2,
        check_rounds=0,
        max_rounds=9,
    )
    losses = result.history["held_out_loss"]
    assert losses[0] == pytest.approx(0.25)
    assert f"step {losses.argmin() + 1}, which has the least held-out" in result.message


def test_a_mask_with_gaps_is_not_taken_for_padding():
    parts = [np.arange(10.0), np.arange(11.0)]
    kept, _ = _holdout.split(dbo.shards(parts, parts), 0.4)
    point = np.ones(()), np.ones(())
    dbo.data.padding.check_padding(RIDGE, *point, kept)
    leaky = RIDGE._replace(upper=lambda x, y, batch: ((y - batch.data) ** 2).mean())
    with pytest.raises(ValueError, match="depends on padded samples"):
        dbo.data.padding.check_padding(leaky, *point, kept)


def with_held(held, kept):
    numbers = np.arange(10).reshape(2, 5)
    chosen = np.isin(numbers, _holdout.split(dbo.Batch(numbers, None), 0.2)[1])
    return dbo.Batch(np.where(chosen, held, kept), numbers)


solve = functools.partial(dbo.minimize, PROBLEM, 1.0, 1.0, hold_out=0.2)


def test_a_held_out_loss_that_is_not_finite_is_reported():
    with pytest.raises(ValueError, match="missing or infinite"):
        solve(with_held(np.nan, 3.0))
    with pytest.warns(UserWarning, match="No held-out loss is finite"):
        solve(with_held(1e200, 3.0))


def test_the_start_wins_if_every_step_is_worse():
    result = solve(with_held(1.0, 30.0), method=SOBA, steps=80)
    assert (result.x, result.y) == (1, 1)
    assert "x is the start" in result.message


def test_iterates_of_other_data_are_not_selected(tmp_path):
    old, new = with_held(3.0, 3.0), with_held(11.0, 10.0)
    assert solve(new, resume=solve(old)).x == pytest.approx(10, abs=1.5)
    first = solve(old, method=SOBA, steps=100, checkpoint=tmp_path)
    again = functools.partial(solve, new, method=SOBA, steps=200)
    assert again(resume=first).x > 9
    with pytest.raises(ValueError, match=r"holds a run with .*from the `x` and `y`"):
        again(checkpoint=tmp_path)
    assert solve(old, method=SOBA, steps=100, checkpoint=tmp_path).x == first.x
