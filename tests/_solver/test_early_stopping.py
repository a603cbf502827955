"""`minimize(hold_out=...)` returns the best iterate on samples that it hides."""

import functools

import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.data import _holdout

PROBLEM = dbo.Problem(
    lambda x, y, rows: jnp.mean((y - rows) ** 2), lambda x, y, _: (y - x) ** 2
)
SOBA = functools.partial(
    dbo.algorithms.soba, channel=dbo.channels.server(), upper_step=0.02, lower_step=0.4
)
METHODS = {
    "newton": {},
    "personal": {"personal": True},
    "soba": {"method": SOBA, "steps": 40},
}


@pytest.mark.slow
@pytest.mark.parametrize("options", METHODS.values(), ids=METHODS)
def test_the_best_iterate_is_returned_also_after_resuming(options, tmp_path):
    # On its way to the kept samples at 30, x passes the held-out ones at 3.
    numbers = np.arange(10).reshape(2, 5)
    held = _holdout.split(dbo.Batch(numbers, None), 0.2)[1]
    data, seen = dbo.Batch(np.where(np.isin(numbers, held), 3.0, 30.0), numbers), []
    solve = functools.partial(
        dbo.minimize, PROBLEM, 1.0, 1.0, data, hold_out=0.2, **options
    )
    whole = solve(callbacks=[lambda point, _: seen.append(point)])
    losses = [np.mean((point.y - 3) ** 2) for point in seen]
    recorded = whole.history["held_out_loss"]
    np.testing.assert_allclose(recorded[~np.isnan(recorded)], losses)
    assert 1 < whole.x == seen[np.argmin(losses)].x < 10 < seen[-1].x
    assert whole.loss == pytest.approx(float(whole.x - 30) ** 2, rel=1e-3)
    assert "least held-out loss" in whole.message
    assert whole.traffic.total >= whole.history["total_bytes"][-1] + 32 * len(seen)

    def stop(point, _):
        if point.x > whole.x:
            raise dbo.Stop

    half = solve(callbacks=[stop], checkpoint=tmp_path)
    for resumed in solve(resume=half), solve(checkpoint=tmp_path):
        assert resumed.x == whole.x
        assert len(resumed.history) == len(whole.history)
