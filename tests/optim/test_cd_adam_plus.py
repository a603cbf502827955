"""CD-Adam+: its equations, placements, absent workers, and the scaling of leaves."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.compressors import direct
from dbojax.compressors._balanced import balanced

K, N, ALONE = dbo.compressors, 8, {"nodes": 8, "axis_name": None}
RNG = np.random.default_rng(0)
TARGETS = {"kernel": RNG.normal(size=(N, 20, 17)), "bias": RNG.normal(size=(N, 3))}
START = jax.tree.map(lambda a: np.ones_like(a[0]), TARGETS)


def gradients(params, targets):
    return jax.tree.map(lambda p, t: p[None] - t, params, targets)


def train(tx, steps, targets=TARGETS):
    @jax.jit
    def run(params, targets):
        def step(_, carry):
            params, state = carry
            updates, state = tx.update(gradients(params, targets), state, params)
            return optax.apply_updates(params, updates), state

        return jax.lax.fori_loop(0, steps, step, (params, tx.init(params)))

    return run(jax.tree.map(lambda a: np.ones_like(a[0]), targets), targets)


def test_against_a_loop():
    """With compressors that scale, the factors of the leaves cancel."""

    def times(factor):
        def decompress(payload, like):
            return jax.tree.map(lambda a: factor * a, payload)

        return dbo.Compressor(lambda key, v: v, decompress)

    inner = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.2, momentum=0.5))
    got, _ = train(dbo.optim.cd_adam_plus(inner, times(0.7), times(0.6), **ALONE), 6)
    for name, targets in TARGETS.items():
        x, h, momentum, e = START[name], 0, 0, 0
        for _ in range(6):
            c = 0.7 * (x - targets - h)
            momentum = 0.5 * momentum + (h + c).mean(0) + 0.1 * x
            s = 0.6 * (-0.2 * momentum + e)
            x, h, e = x + s, h + c / 10, -0.2 * momentum + e - s
        np.testing.assert_allclose(got[name], x, atol=1e-12)


@pytest.mark.slow
def test_it_has_no_error_floor_and_is_the_same_on_a_mesh():
    inner, mesh = optax.sgd(0.1, momentum=0.5), dbo.mesh(N)
    alone, spread = (
        dbo.optim.cd_adam_plus(inner, **place)
        for place in (ALONE, {"nodes": N, "mesh": mesh})
    )
    chex.assert_trees_all_close(train(alone, 5)[0], train(spread, 5)[0], atol=1e-12)
    params, state = train(alone, 400)
    means = jax.tree.map(lambda a: a.mean(0), TARGETS)
    chex.assert_trees_all_close(params, means, atol=1e-9)
    # Up: 3 blocks of 116 entries, and factors of 20 rows, 17 columns and the bias.
    up, down = 4 * 22 + 3 * 8 + 4 + 38, 4 * 11 + 2 * 8 + 4
    assert optax.tree.get(state, "traffic") == (up, N * (up + down), 2, down)


@pytest.mark.slow
@pytest.mark.parametrize("d", [1, 2, 3, 4, 8])
def test_tiny_models_converge(d):
    targets = TARGETS["kernel"][:, 0, :d]
    params, _ = train(dbo.optim.cd_adam_plus(optax.sgd(0.1), **ALONE), 1000, targets)
    np.testing.assert_allclose(params, targets.mean(0), atol=1e-6)


def test_lost_steps_change_nothing_and_an_overflow_shows():
    tx = dbo.optim.cd_adam_plus(optax.adam(0.1), K.identity(), K.sign(), **ALONE)
    params, update = jnp.ones(3, jnp.float32), jax.jit(tx.update)
    rows = jnp.float32(TARGETS["bias"])
    _, state = update(rows, tx.init(params), params)
    updates, after = update(rows * jnp.nan, state, params)
    assert not np.any(updates)
    for name in ("mu", "count", "channel"):
        chex.assert_trees_all_equal(*(optax.tree.get(s, name) for s in (state, after)))
    updates, after = update(rows.at[0].set(jnp.inf), state, params)
    assert np.all(np.abs(updates) > 0)
    assert optax.tree.get(after, "skipped").tolist() == [1] + [0] * 7
    _, state = update(1e30 * rows, state, params)
    for _ in range(11):
        updates, state = update(rows, state, params)
    assert np.isnan(updates).all()


def test_small_rows_and_columns_get_small_errors(key):
    sizes = 10.0 ** (RNG.uniform(-3, 3, (40, 1)) + RNG.uniform(-3, 3, (1, 30)))
    v = {
        "kernel": np.float32(sizes * RNG.normal(size=(2, 40, 30))),
        "other": [np.float32(1e20), np.float32([1e-20, -2e-20]), np.zeros((0, 2), "f")],
        "zeros": jnp.zeros(5, jnp.bfloat16),
    }
    c = balanced(K.blockwise(4, 128, unbiased=True))

    @jax.jit
    def both(v):
        return c.decompress(c.compress(key, v), v), direct.roundtrip(c)(key, v, v)

    got, shortcut = both(v)
    chex.assert_trees_all_equal_shapes_and_dtypes(got, shortcut, v)
    chex.assert_trees_all_close(got, shortcut, rtol=1e-3, atol=1e-12)
    # Entries of equal size have 0.13. Here a few columns decide each row's factor.
    assert np.mean(((v["kernel"] - np.array(got["kernel"])) / sizes) ** 2) < 2 * 0.13
    assert float(got["other"][0]) == pytest.approx(1e20, rel=0.2)
    assert np.abs(np.float32(got["zeros"])).max() < 1e-17


@pytest.mark.parametrize(
    ("arguments", "name"),
    [((0.1,), "optimizer"), ((optax.sgd(0.1), "sign"), "compressor")],
)
def test_refusals(arguments, name):
    with pytest.raises((ValueError, TypeError), match=f"`{name}` must be"):
        dbo.optim.cd_adam_plus(*arguments, nodes=2)
