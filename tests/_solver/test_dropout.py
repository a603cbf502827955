"""With `with_keys`, the steps have dropout; held-out losses and the check have none."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.data import samplers


def upper(x, y, batch):
    rows, key = batch
    if key is not None:
        rows = 2 * rows * jax.random.bernoulli(key, 0.5, rows.shape)
    return jnp.mean((y - rows) ** 2)


# Without dropout, y*(x) = (1 + x) / 2. Dropout adds 4 to the upper loss.
PROBLEM = dbo.Problem(upper, lambda x, y, batch: upper(x, y, batch) + (y - x) ** 2)
DATA = dbo.Batch(np.full((2, 20), 2.0), np.ones((2, 20)))
SIZES = {"upper_step": 0.1, "lower_step": 0.2}
SOBA = functools.partial(dbo.algorithms.soba, channel=dbo.channels.server(), **SIZES)
INNER = dbo.hypergradients.descent(PROBLEM, optax.sgd(0.2), 12)
METHODS = {
    "minibatches": {"method": SOBA, "batch_size": 8},
    "inner solver": {
        "method": functools.partial(
            dbo.algorithms.fg2u_plus, inner=INNER, upper_step=0.1
        )
    },
}
solve = functools.partial(dbo.minimize, x0=0.0, y0=0.0, steps=100, with_keys=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`minimize` ended with 'lower level'")  # y is noisy
@pytest.mark.parametrize("options", METHODS.values(), ids=METHODS)
def test_only_the_steps_have_dropout(options):
    seen = []
    callbacks = [lambda point, _: seen.append(np.mean((point.y - 2) ** 2))]
    result = solve(PROBLEM, data=DATA, hold_out=0.2, callbacks=callbacks, **options)
    held, trained = result.history["held_out_loss"], result.history["upper"][-30:]
    np.testing.assert_allclose(held[~np.isnan(held)], seen)
    assert result.loss == pytest.approx(((1 + float(result.x)) / 2 - 2) ** 2, abs=1e-5)
    assert result.loss < 0.05
    assert trained.mean() == pytest.approx(4, abs=0.3)
    assert np.diff(trained).std() > 0.01  # each step has other masks


def test_local_steps_get_new_samples_and_new_keys(key):
    sample = jax.jit(jax.vmap(samplers.local(3), (0, None)))
    rows, keys = sample(jax.random.split(key), (jnp.arange(9), key))
    assert rows.shape == (2, 3)
    assert keys[0] != keys[1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": lambda key, step: DATA, "with_keys": False}, "`with_keys=True` for"),
        ({"data": dbo.from_host(lambda step: DATA)}, "must hold all samples"),
        ({"data": None}, "needs `data`"),
        ({"with_keys": "yes"}, "True or False"),
        ({"method": None}, "`with_keys` cannot be used with Newton's"),
    ],
)
def test_refusals(options, message):
    with pytest.raises(ValueError, match=message):
        solve(PROBLEM, **{"data": DATA, "method": SOBA, "hold_out": 0.2} | options)


def test_an_objective_that_always_draws_gets_advice():
    problem = PROBLEM._replace(upper=lambda x, y, batch: jax.random.normal(batch[1]))
    with pytest.raises(TypeError, match="the key is None"):
        solve(problem, data=DATA, method=SOBA)
