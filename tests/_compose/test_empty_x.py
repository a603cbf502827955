"""An x without any array is refused with advice that works."""

import jax
import jax.numpy as jnp
import pytest

import dbojax as dbo


def test_an_empty_tree_is_refused_and_an_empty_array_is_not():
    problem = dbo.Problem(*[lambda x, y, b: jnp.sum((y - b) ** 2)] * 2)
    method = dbo.algorithms.soba(
        problem, channel=dbo.channels.server(), upper_step=0.1, lower_step=0.25
    )

    @jax.jit
    def stepped(x):
        state = method.init(x, jnp.zeros((3, 2)))
        return method.step(jax.random.key(0), state, jnp.ones((3, 2)))[0].y

    with pytest.raises(ValueError, match=r"empty tree.*jnp\.zeros\(\(n, 0\)\)"):
        stepped(())
    assert (stepped(jnp.zeros((3, 0))) == 0.5).all()
