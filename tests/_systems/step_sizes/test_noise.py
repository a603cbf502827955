"""With `lower_step`, neither minibatches nor messages move what has no slope."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo


def test_noise_hardly_moves_x_and_unused_entries_of_y_stay(key):
    """F is flat in all but the first entry of x, and g reads half of y."""

    def lower(x, y, noise):
        return jnp.sum((y[:100] - noise) ** 2)

    problem = dbo.Problem(lambda x, y, b: 9 * x[0] + x @ b + y[0] ** 2, lower)
    method = dbo.algorithms.ef_soba_plus(problem, 300, lower_step=optax.adam(0.01))
    state = method.init(jnp.zeros((4, 100)), jnp.ones((4, 200)))

    def sampler(key, step):
        return jax.random.normal(jax.random.fold_in(key, step), (4, 100))

    x, y = method.solution(dbo.run(method, key, state, sampler, 300)[0])
    assert abs(x[0, 1:]).mean() < abs(x[0, 0]) / 15
    np.testing.assert_array_equal(y[:, 100:], 1)
