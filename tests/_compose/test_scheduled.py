"""`oracles.scheduled` gets the step of its method, however often it is called."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.algorithms import Phase, compose
from dbojax.oracles import scheduled

N, KEY = 8, jax.random.key(0)
PROBLEM = dbo.Problem(lambda x, y, b: y @ y, lambda x, y, b: (y - x) @ (y - x))
MEAN = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(1.0))


def clock(t):
    """Return an oracle that adds t to each variable, and remembers its last t."""

    def directions(key, x, y, z, last, batch):
        return jax.tree.map(lambda v: 0 * v - t, (x, y, z)), t

    calls = (dbo.Calls(gradients=1),) * 3
    return dbo.Oracle(lambda x, y: (0 * y, jnp.int32(-1)), directions, calls)


def run(method, steps, place=lambda tree: tree, **options):
    state = method.init(*place((jnp.zeros((N, 1)),) * 2))
    return dbo.run(method, KEY, state, None, steps, **options)[0]


@pytest.mark.parametrize(
    "oracle",
    [
        scheduled(clock),
        dbo.oracles.storm(scheduled(clock), 1.0),
        scheduled(lambda s: scheduled(lambda t: clock(2 * t - s))),
    ],
    ids=["plain", "wrapped", "nested"],
)
def test_all_phases_and_rounds_get_the_step(oracle):
    phases = Phase(y=MEAN, times=3), Phase(z=MEAN, times=2), Phase(x=MEAN)
    state = run(compose(PROBLEM, oracle, *phases), 5)
    np.testing.assert_array_equal(np.array(state[:3])[:, -1, 0], [10, 30, 20])


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [None, 2])
def test_participants_on_a_mesh_and_after_a_resume(local_steps, tmp_path):
    options = {"participants": 2, "local_steps": local_steps}
    method = compose(PROBLEM, scheduled(clock), Phase(MEAN, MEAN, MEAN), **options)
    whole = run(method, 6)
    assert (whole.memory.memory == 5).sum() == 2  # whatever they had missed
    if not local_steps:  # whose control variates add to the moves
        np.testing.assert_allclose(whole.x, 15)
    options = {"place": lambda v: dbo.place(v, dbo.mesh(N)), "checkpoint": tmp_path}
    run(method, 3, **options)
    chex.assert_trees_all_close(run(method, 6, **options)[:4], whole[:4])


def test_a_scheduled_penalty_keeps_the_costs_the_dtypes_and_the_solution():
    oracle = scheduled(lambda t: dbo.oracles.penalty(PROBLEM, 10.0 + t))
    plain = dbo.oracles.penalty(PROBLEM, 10.0)
    assert oracle[2:] == plain[2:]
    method = compose(PROBLEM, oracle, Phase(MEAN, MEAN, MEAN))
    state = method.init(*(jnp.ones((N, 1), jnp.float32),) * 2)
    new, _ = jax.eval_shape(method.step, KEY, state, None)
    chex.assert_trees_all_equal_shapes_and_dtypes(state, new)


def test_what_cannot_follow_the_step_is_refused():
    penalty, neumann = dbo.oracles.penalty, dbo.oracles.neumann
    for make, match in (
        (penalty(PROBLEM, 1.0), "must be a function"),
        (lambda t: penalty(PROBLEM, 1.0 * t), "`weight` must be > 0"),
        (lambda t: penalty(PROBLEM, 1.0 if t < 5 else 2.0), "traced step"),
        (lambda t: neumann(PROBLEM, int(t) + 1), "traced step"),
        (lambda t: neumann(PROBLEM, t + 1), "`terms` must be a positive integer"),
    ):
        with pytest.raises(ValueError, match=match):
            scheduled(make)
    with pytest.raises(TypeError, match="must be an Oracle"):
        scheduled(lambda t: 10.0 + t)
    v, steps = jnp.ones((2, 1)), {"upper_step": 0.1, "lower_step": 0.1}
    oracle = scheduled(lambda t: penalty(PROBLEM, 10.0 + t))
    method = dbo.federated.rabo(
        PROBLEM, capacities=[1.0, 1.0], oracle=lambda _: oracle, **steps
    )
    with pytest.raises(ValueError, match="gets its step from"):
        jax.eval_shape(method.step, KEY, method.init(v, v), v)
    method = compose(PROBLEM, oracle, Phase(MEAN, MEAN, MEAN))
    with pytest.raises(ValueError, match="nor on real clients"):
        dbo.federated.protocol(method, v[0], v[0], clients=2)
