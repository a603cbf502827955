"""Sums over clients and local steps do not stall in half precision."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo

F = dbo.federated
CLIENTS, STEPS = 600, 64


@pytest.mark.parametrize("method", [F.simfbo, F.fednest])
def test_many_clients_and_small_steps_add_up_in_bfloat16(method):
    """Each step is an eighth of the spacing of x; 256 + 1 is 256 in bfloat16."""
    problem = dbo.Problem(lambda x, y, b: x.sum(), lambda x, y, b: (y**2).sum())
    x = jnp.array([[1.0, -jnp.inf]], jnp.bfloat16)  # an infinity is a constant
    y = jnp.zeros_like(x)
    fleet = F.fleet(F.coordinates(x[0], y[0]), [1.0] * CLIENTS)
    steps = {"upper_step": 2.0**-11, "lower_step": 0.1, "local_steps": STEPS}
    made = method(problem, channel=F.channel(fleet), **steps)
    state, _ = jax.jit(made.step)(
        jax.random.key(0), made.init(x, y), jnp.zeros(CLIENTS)
    )
    assert state.x.dtype == jnp.bfloat16
    np.testing.assert_array_equal(state.x.astype(float), [[1 - 2.0**-5, -np.inf]])
