"""Clients that never see the whole model, and fleets in which nothing is cut."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import federated
from dbojax._tracing import jaxprs

KEY, STEPS = jax.random.key(0), {"upper_step": 0.1, "lower_step": 0.1}
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.mean((y - b) ** 2),
    lambda x, y, b: jnp.mean((y - x.mean()) ** 2),
)


@pytest.mark.parametrize("personal", [False, True])
def test_a_client_needs_only_the_shapes_of_shared_variables(personal):
    x, y = np.ones((124, 132)), np.ones(8)
    method = federated.rabo(
        PROBLEM, capacities=[1, 0.25], labels=("a b", "c"), personal=personal, **STEPS
    )
    shapes = jax.eval_shape(lambda *v: v, x, y)

    def answer(protocol):
        message = jax.tree.map(jnp.ones_like, protocol.shapes(1, True)[0])
        return protocol.answer(KEY, 0, 1, protocol.init_client(), message, 3.0)

    def whole_models():
        return {id(a) for a in jax.live_arrays() if a.size == x.size}

    before = whole_models()
    client = federated.protocol(method, shapes[0], y if personal else shapes[1])
    found = answer(client)
    assert whole_models() <= before
    chex.assert_trees_all_equal(found, answer(federated.protocol(method, x, y)))
    with pytest.raises(ValueError, match="The server needs the values"):
        client.init_server()
    if personal:
        with pytest.raises(ValueError, match="personal y needs the values"):
            federated.protocol(method, *shapes).init_client()


def test_a_matrix_needs_labels_only_if_it_is_cut():
    def end(shape, capacities):
        method = federated.rabo(PROBLEM, capacities=capacities, **STEPS)
        start = method.init(jnp.ones((1, 1)), jnp.arange(4.0).reshape(1, *shape))
        state, _ = dbo.run(method, KEY, start, jnp.arange(2.0), 5)
        return state.x, state.y.reshape(2, 4)

    chex.assert_trees_all_close(end((2, 2), [1, 1]), end((4,), [1, 1]))
    with pytest.raises(ValueError, match="need `labels`"):
        end((2, 2), [1, 0.5])


def test_the_advice_for_a_fleet_without_a_large_client_can_be_followed():
    start, labels, capacities = jnp.ones((2, 1, 8)), ("unit", "unit"), [0.5, 0.25]
    method = federated.rafbo_plus(
        PROBLEM, capacities=capacities, labels=labels, **STEPS
    )
    with pytest.raises(
        ValueError, match=r"fleet\(\.\.\., minimum=0\)\)` to `rabo` or `rafbo`"
    ):
        method.init(*start)
    fleet = federated.fleet(
        federated.layout(*start[:, 0], labels), capacities, minimum=0
    )
    method = federated.rafbo(PROBLEM, channel=federated.channel(fleet), **STEPS)
    assert method.init(*start).x.shape == (1, 8)


def test_operations_count_each_turn_of_a_loop_and_nothing_unused():
    def f(a, image):
        def turn(a, i):
            return jax.lax.switch(
                i, [lambda: a @ a, lambda: a @ a @ a, lambda: a]
            ), a @ a

        convolved = jax.lax.conv(image, jnp.ones((7, 2, 3)), [1], "SAME")
        return jax.lax.scan(turn, a, jnp.arange(3))[0], convolved

    program = jax.make_jaxpr(f)(jnp.eye(4), jnp.ones((1, 2, 5))).jaxpr
    assert jaxprs.operations(program) == 3 * 2 * 4**3 + 2 * 7 * 5 * 2 * 3
