"""The compressor, the bounds and the chunks of (FG)²U+."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from tests.reference import gossip

PROBLEM = dbo.Problem(
    lambda x, y, target: jnp.sum((y - target) ** 2) / 2,
    lambda x, y, target: jnp.sum((y - jnp.hstack(x)) ** 2) / 2,
)
TARGETS = 2 * np.random.default_rng(0).normal(size=(3, 5))
START = (np.array([3.0, 0.1, -3.0]), np.zeros(2)), np.zeros(5)
BOUNDS, LOW, HIGH = (-0.5, (0.2, None)), -0.5, [0.2] * 3 + [np.inf] * 2
# One inner step reaches y = x, so the estimate is x - target.
build = functools.partial(
    dbo.algorithms.fg2u_plus, upper_step=0.3, lower_step=1.0, inner_steps=1, depth=2
)


@pytest.mark.core
def test_all_options_together_equal_a_numpy_loop(key):
    method = build(PROBLEM, compressor=dbo.compressors.top_k(2), bounds=BOUNDS, chunk=1)
    state, step = method.init(*dbo.replicate(START, 3)), jax.jit(method.step)
    x, errors = np.clip(np.hstack(START[0]), LOW, HIGH), 0
    for _ in range(12):
        np.testing.assert_allclose(np.hstack(state.x), [x] * 3, atol=1e-12)
        state, _ = step(key, state, TARGETS)
        owed = x[None] - TARGETS + errors
        sent = np.array([gossip.top_k(2)(row) for row in owed])
        x, errors = np.clip(x - 0.3 * sent.mean(0), LOW, HIGH), owed - sent


def test_minimize_passes_its_bounds():
    found = dbo.minimize(
        PROBLEM, *START, TARGETS, method=build, steps=60, bounds=BOUNDS
    )
    best = np.clip(TARGETS.mean(0), LOW, HIGH)
    np.testing.assert_allclose(np.hstack(found.x), best, atol=1e-6)
    assert found.success


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"bounds": [0, 1]}, "must be a tuple"),
        ({"bounds": (1, 0)}, "allow no value"),
        ({"chunk": 0}, "chunk"),
        (
            {"compressor": dbo.compressors.sign(), "channel": dbo.channels.server()},
            "one or",
        ),
    ],
)
def test_bad_options(options, words):
    with pytest.raises(ValueError, match=words):
        build(PROBLEM, **options).init(*dbo.replicate(START, 3))
