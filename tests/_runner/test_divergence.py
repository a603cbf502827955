"""The advice of a run that diverges."""

import functools
import re

import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax._compose.compose import BilevelState
from tests.helpers import toys

A, TASK = dbo.algorithms, toys.task()
MIX = dbo.mixing.mixer(toys.graphs()["ring"])
METHODS = {
    "ef_soba": A.ef_soba,
    "sparkle": functools.partial(A.sparkle, channel=dbo.channels.exact(MIX)),
    "rafbo": functools.partial(dbo.federated.rafbo, capacities=[1.0] * toys.N),
}
STABLE = {"upper_step": 0.02, "lower_step": 0.1, "linear_step": 0.1}


def message(method, key, **options):
    with pytest.raises(dbo.DivergedError) as caught:
        dbo.run(method, key, toys.start(TASK, method), TASK.batch, 2000, **options)
    assert not any(word in str(caught.value) for word in ("gamma", "penalty"))
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(
    ("variable", "step", "size"),
    [("x", "upper_step", 1e3), ("y", "lower_step", 2.0), ("z", "linear_step", 2.0)],
)
def test_the_variable_and_its_step_size_are_named(key, name, variable, step, size):
    method = METHODS[name](TASK.problem, **STABLE | {step: size})
    # Short chunks: the growth is several chunks before the overflow.
    text = message(method, key, every=20, callbacks=lambda state, history: None)
    # y follows x so closely under exact diffusion that both may be named.
    assert re.search(rf"\. {variable} (and y )?grew first", text)
    assert f"Lower `{step}`" in text


def test_no_variable_is_named_without_growth(key):
    falling = {"lower_step": lambda count: 0.1 - 0.01 * jnp.asarray(count)}
    text = message(A.c_soba(TASK.problem, **STABLE | falling), key)
    assert "grew first" not in text
    assert "schedule below 0" in text


@pytest.mark.parametrize("measure", [1, 3])
def test_a_variable_that_settled_at_a_large_value_is_not_blamed(key, measure):
    def step(key, state, batch):
        (x, y, _), t = state[:3], state.step
        y = jnp.where(t < 100, y, 10 * y)
        state = state._replace(x=x + y / 1e3, y=y, z=0 * x + 1e5, step=t + 1)
        return state, dbo.Metrics(y**2, 0.0, (), dbo.Traffic(), dbo.Calls())

    state = BilevelState(0.0, 1.0, 0.0, (), {}, jnp.int32(0))
    with pytest.raises(
        dbo.DivergedError, match=r"\. y grew first, 100-fold by step 10"
    ):
        dbo.run(step, key, state, None, 999, measure=measure)


def test_a_saddle_point_is_named_beside_the_step_sizes(key, float32):
    def lower(x, y, b):  # a minimum in y[0], and a maximum in y[1]
        return (y[0] - x) ** 2 / 2 + y[1] * (y[0] - b) - y[1] ** 2 / 2

    problem = dbo.Problem(lambda x, y, b: (y[0] - 3) ** 2 / 2, lower)
    method = A.personal(problem, upper_step=0.5)
    start = method.init(jnp.zeros(2), jnp.zeros((2, 2)))
    with pytest.raises(dbo.DivergedError, match="saddle point"):
        dbo.run(method, key, start, jnp.array([1.0, 3.0]), 100)
