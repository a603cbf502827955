"""Totals of bytes equal a count by hand."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from tests.helpers.pairings import PROBLEM


@pytest.mark.parametrize("options", [{}, {"measure": 3, "seeds": 2}])
def test_totals_include_an_uncompressed_warm_up(options, key):
    tx = dbo.optim.one_bit_adam(0.01, 5, nodes=4, axis_name=None)
    method, v = dbo.algorithms.single_level(PROBLEM, tx), jnp.zeros((4, 1000), "f4")
    chunks = {"every": 3, "evaluate": lambda state: 0.0}
    _, history = dbo.run(method, key, method.init(v, v), v + 1, 9, **chunks, **options)
    message = np.cumsum([4000] * 5 + [128 + 4] * 4)  # signs fill whole words
    for name, links in {"message": 1, "down": 1, "total": 8}.items():
        np.testing.assert_array_equal(
            history[f"{name}_bytes"], links * message, strict=True
        )


def test_a_dense_matrix_counts_its_links_unless_it_is_traced():
    w, v = dbo.topology.metropolis(dbo.topology.ring(50)), jnp.zeros((50, 10), "f4")

    def traffic(w):
        return dbo.mixing.dense(w).traffic(v)

    assert traffic(w).total == jax.eval_shape(lambda: traffic(w)).total == 50 * 2 * 40
    assert jax.eval_shape(traffic, w).total == 50 * 49 * 40


@pytest.mark.parametrize(("name", "variables"), [("rafbo", 3), ("rabo", 1)])
def test_with_keep_each_client_receives_the_whole_model(name, variables, key):
    options = {"capacities": [1, 0.25, 0.25], "upper_step": 0.1, "lower_step": 0.3}
    method = getattr(dbo.federated, name)(PROBLEM, keep=True, **options)
    state = jax.eval_shape(method.init, *jnp.zeros((2, 1, 64)))
    traffic = jax.eval_shape(method.step, key, state, jnp.ones((3, 64)))[1].traffic
    assert traffic.total == (1.5 + 3) * variables * 64 * 8
