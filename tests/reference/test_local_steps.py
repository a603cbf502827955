"""The "+" forms with local steps equal NumPy loops from the equations of their page."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.step_sizes import measurements
from tests.reference import local_steps
from tests.reference.test_plus import PROBLEM, N, Reading, lossy

STEPS, K, D = 14, 12, 6  # above ten local steps, those of y and z shrink


def upper(x, y, b):
    return PROBLEM.upper(x, y, b) + 50 * jnp.sum(jnp.hstack(x) ** 2)


def assert_same(build, options, loop, key, steps=STEPS, K=K, **twin):
    rng, keys = np.random.default_rng(0), jax.random.split(key, steps)
    roots = rng.normal(size=(N, D, D)) * np.geomspace(1, 9, D)
    hessians = roots.mT @ roots
    hessians[0] = -hessians[0] / 8  # one node's own problem is concave
    data = hessians, 30 * rng.normal(size=(N, D, 5)), rng.normal(size=(N, D))
    x, y = (rng.normal(size=3), np.zeros(2)), rng.normal(size=D)
    method = build(PROBLEM._replace(upper=upper), steps, local_steps=K, **options)

    def signs(key):
        return jax.vmap(measurements._signs, (0, None))(jax.random.split(key, K), y)

    def step(state, key):
        own = dbo.nodes.keys(jax.random.fold_in(key, 0), state.y)
        state, _ = method.step(key, state, data)
        last = jnp.hstack(state.x)[-1], state.y[-1], state.z[-1]
        return state, (jnp.hstack(last), jax.vmap(signs)(own))

    _, (ours, probes) = jax.lax.scan(step, method.init(*dbo.replicate((x, y), N)), keys)
    given = (
        list(map(Reading, *data, strict=True)),
        np.hstack(x),
        y,
        [slice(3), slice(3, 5)],
    )
    theirs = list(map(np.hstack, loop(*given, np.asarray(probes), **twin)))
    # The contraction and the weights of the headings are float32 in every precision.
    np.testing.assert_allclose(ours, theirs, atol=1e-4, equal_nan=False)
    assert np.abs(ours[-1, :5] - np.hstack(x)).max() > 0.1


@pytest.mark.core
def test_compressed_ef_soba_plus(key):
    compressor, twin = lossy(0.58)  # below 0.6, the gains are lowered
    given = dbo.algorithms.ef_soba_plus, {"compressor": compressor}
    assert_same(*given, local_steps.with_server, key, **twin)


@pytest.mark.core
def test_c2dfb_plus(key):
    star = dbo.topology.star(N)  # its consensus step is below 1
    shrinking = dbo.Compressor(
        lambda key, v: optax.tree.scale(0.2, v), lambda sent, like: sent, lambda d: 0.3
    )
    W = dbo.topology.metropolis(star)
    for compressor, factor, count in (None, 1, K), (shrinking, 0.2, 4):
        given = dbo.algorithms.c2dfb_plus, {"graph": star, "compressor": compressor}
        assert_same(*given, local_steps.on_graph, key, K=count, W=W, factor=factor)
    # With one local step, y and z have a larger gain than x.
    assert_same(*given, local_steps.on_graph, key, 10 * STEPS, K=1, W=W, factor=0.2)


@pytest.mark.core
@pytest.mark.parametrize(
    ("form", "weight"), [("c2dfb_plus", None), ("ef_soba_plus", 3.0)]
)
def test_with_a_lower_step(form, weight, key):
    options = {
        "compressor": None,
        "lower_step": optax.sgd(1e-4, 0.5),
        "penalty": weight,
    }
    loop, twin = (
        local_steps.with_server,
        {"weight": weight, "tie": 0 if weight else 0.15, "eta": 1e-4},
    )
    if form == "ef_soba_plus":
        twin["steps"] = 70  # without a `lower_step`, x would wait for longer in these
    else:
        options["graph"] = star = dbo.topology.star(N)
        loop, twin["W"] = local_steps.on_graph, dbo.topology.metropolis(star)
    if not weight:  # Adam soon chatters at the optimum, which amplifies rounding errors
        twin["steps"] = 7
    assert_same(getattr(dbo.algorithms, form), options, loop, key, **twin)
