"""`AdaptiveSteps` in C²DFB and its baselines."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import toys

A = dbo.algorithms
RING = dbo.topology.ring(toys.N)
CHANNEL = dbo.channels.exact(dbo.mixing.mixer(dbo.topology.metropolis(RING)))


def test_y_stays_stable_while_the_smoothness_outruns_its_exchange():
    """L = exp(x) grows 50-fold in the eight steps that its maximum travels."""
    problem = dbo.Problem(
        upper=lambda x, y, b: -x, lower=lambda x, y, b: jnp.exp(x) * (y - b) ** 2 / 2
    )
    start, targets = jnp.zeros(toys.N), jnp.linspace(0, 2, toys.N)

    def errors(**options):
        method = A.c2dfb(problem, graph=RING, lower_step=0.1, **options)

        def step(state, key):
            state, metrics = method.step(key, state, targets)
            return state, (jnp.abs(state.z - 1).max(), metrics)

        keys = jax.random.split(jax.random.key(0), 30)
        return jax.lax.scan(step, method.init(start, start), keys)

    _, (constant, plain) = errors(upper_step=0.5)
    state, (adaptive, metrics) = errors(upper_step=0.5, step_rule=A.AdaptiveSteps(30))
    assert not constant[-1] < 1e3
    assert adaptive.max() < 1
    assert state.z.mean() == pytest.approx(1)
    assert state.x.min() == pytest.approx(
        0.5 * (2 + 12 + 8), rel=0.05
    )  # up, flat, down
    assert metrics.calls.products == plain.calls.products + 1
    assert metrics.traffic.message == plain.traffic.message + start.dtype.itemsize


@pytest.mark.parametrize("make", [A.ma_dsbo, A.mdbo])
@pytest.mark.filterwarnings("ignore:`diffusion_cta` gives")  # MA-DSBO has no tracker
def test_the_scale_of_the_lower_objective_changes_nothing(make):
    task = toys.task()

    @jax.jit
    def end(scale):
        problem = task.problem._replace(lower=lambda *a: scale * task.problem.lower(*a))
        rule = {"upper_step": 0.02, "lower_step": 0.1, "step_rule": A.AdaptiveSteps(20)}
        method = make(problem, channel=CHANNEL, **rule)
        key, state = jax.random.key(0), toys.start(task, method)
        return jax.lax.fori_loop(
            0, 20, lambda _, state: method.step(key, state, task.batch)[0], state
        ).x

    assert np.abs(end(1.0) - task.x0[None]).max() > 0.1
    np.testing.assert_allclose(end(1000.0), end(1.0), atol=1e-9)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"upper_step": optax.adam(0.1)}, "must be a number with `step_rule`"),
        ({"upper_step": lambda count: 0.1}, "must be a number with `step_rule`"),
        ({"participants": 2}, "need all nodes"),
    ],
)
def test_what_does_not_fit_the_rule_is_refused(options, message):
    fitting = {"upper_step": 0.1, "lower_step": 0.1, "step_rule": A.AdaptiveSteps(9)}
    with pytest.raises(ValueError, match=message):
        A.c2dfb(toys.task().problem, graph=RING, **fitting | options)


@pytest.mark.parametrize("arguments", [(0,), (10, 1.0)])
def test_the_rule_checks_its_fields(arguments):
    with pytest.raises(ValueError, match=r"`steps`|`decay`"):
        A.AdaptiveSteps(*arguments)
