"""A small problem for `minimize`, and helpers of its tests."""

import functools
import warnings

import jax.numpy as jnp
import numpy as np

import dbojax as dbo

TARGETS = np.array([[0.0, 1.0], [2.0, 3.0]])  # of two nodes; x* = y* = (1, 2)
ZERO = np.zeros(2)
SOLVERS = {
    "hessian": {},
    "products": {"hessian": False},
    "personal": {"personal": True},
}
SOBA = functools.partial(
    dbo.algorithms.soba, channel=dbo.channels.server(), upper_step=0.05, lower_step=0.2
)


def upper(x, y, target):
    return jnp.sum(jnp.cosh(y - target))


def lower(x, y, target):
    return jnp.sum((y - x) ** 2)


def minimize(f=upper, g=lower, x=ZERO, y=ZERO, data=TARGETS, **options):
    """Return the result; check that there is at most one warning, with its message."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = dbo.minimize(dbo.Problem(f, g), x, y, data, **options)
    assert len(caught) <= (not result.success), [str(each) for each in caught]
    assert all(result.message in str(each.message) for each in caught)
    return result


def assert_equal(result, other):
    np.testing.assert_array_equal(result.x, other.x)
    np.testing.assert_array_equal(result.y, other.y)
    assert (result.traffic, result.status) == (other.traffic, other.status)
    for name in ("step", "rounds", "hyperobjective"):
        np.testing.assert_array_equal(result.history[name], other.history[name])


def raising(error, row):
    def callback(point, history):
        assert point.x.shape == (2,)
        if len(history) == row:
            raise error

    return [callback]
