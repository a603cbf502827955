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


@pytest.mark.core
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
            momentum = 0.5 * momentum + (h + c).mean(0) + 0.1 * (x + e)
            s = 0.6 * (-0.2 * momentum + e)
            x, h, e = x + s, h + c / 10, -0.2 * momentum + e - s
        np.testing.assert_allclose(got[name], x, atol=1e-12)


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
    # Down: 2 blocks, and a factor for each of the two leaves in the first.
    up, down = 4 * 22 + 3 * 8 + 4 + 38, 4 * 11 + 2 * 8 + 4 + 2
    assert optax.tree.get(state, "traffic") == (up, N * (up + down), 2, down)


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
    broken = rows.at[0].set(jnp.inf)
    updates, _ = update(broken, state, params, mask=dbo.Participation(None, N))
    assert np.all(np.abs(updates) > 0)
    updates, after = update(broken, state, params)
    assert not np.any(updates)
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


def test_a_constraint_of_the_optimizer_holds_and_leaves_no_error_floor():
    inner = optax.chain(optax.sgd(0.3), optax.keep_params_nonnegative())
    targets = TARGETS["kernel"][:, 0]
    params, _ = train(dbo.optim.cd_adam_plus(inner, **ALONE), 400, targets)
    np.testing.assert_allclose(params, np.maximum(targets.mean(0), 0), atol=1e-6)


def test_optimizers_that_wrap_others():
    exact, rows, params = [K.identity()] * 2, jnp.ones((N, 3)), jnp.ones(3)

    def two_steps(tx, params=params):
        def step(carry, _):
            updates, state = tx.update(rows, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return jax.lax.scan(step, (params, tx.init(params)), length=2)[0]

    def plus(optimizer, compressors=exact):
        return dbo.optim.cd_adam_plus(optimizer, *compressors, **ALONE)

    accumulated, state = two_steps(plus(optax.MultiSteps(optax.adam(0.1), 2)))
    np.testing.assert_allclose(accumulated, 0.9)
    with pytest.raises(ValueError, match="Pass `steps`"):
        dbo.optim.sent(state, params)
    assert dbo.optim.sent(state, params, steps=2).megabytes == 2 * 48e-6

    synced = optax.LookaheadParams.init_synced(params)
    with pytest.raises(ValueError, match=r"`optax.lookahead`, pass this optimizer"):
        two_steps(plus(optax.lookahead(optax.sgd(0.1), 2, 0.5)), synced)
    around = optax.lookahead(plus(optax.sgd(0.1)), 2, 0.5)
    np.testing.assert_allclose(two_steps(around, synced)[0].slow, 0.9)

    free = optax.contrib.schedule_free_sgd(0.1)
    params, state = two_steps(plus(free))
    inner = optax.tree.get(state, "optimizer")
    averaged = optax.contrib.schedule_free_eval_params(inner, params)
    np.testing.assert_allclose(averaged, 0.85, rtol=1e-6)  # of 0.9 and 0.8


def test_the_meter_counts_the_optimizers_steps():
    tx, params = dbo.optim.cd_adam_plus(optax.adam(0.1), **ALONE), jnp.ones(1000)
    state = optax.tree.set(jax.eval_shape(tx.init, params), count=jnp.int32(50))
    used, traffic = dbo.optim.sent(state, params), optax.tree.get(state, "traffic")
    assert used.megabytes == pytest.approx(50e-6 * (traffic.message + traffic.down))
    assert used.megabytes_parallel == pytest.approx(50e-6 * 2 * params.nbytes)


@pytest.mark.parametrize(
    ("arguments", "place", "message"),
    [
        ((0.1,), ALONE, "`optimizer` must be"),
        ((optax.sgd(0.1), "sign"), ALONE, "`compressor` must be"),
        ((optax.sgd(0.1),), {"workers": 8}, "unexpected keyword argument 'workers'"),
        ((optax.sgd(0.1),), {}, "number of workers"),
        ((optax.sgd(0.1),), ALONE, "one update per worker"),
    ],
)
def test_refusals_name_only_what_the_user_called(arguments, place, message):
    def step(params):
        tx = dbo.optim.cd_adam_plus(*arguments, **place)
        return tx.update(params, tx.init(params), params)

    with pytest.raises((ValueError, TypeError), match=message) as refusal:
        jax.eval_shape(step, jnp.ones(3))
    assert "communicate" not in str(refusal.value)


def test_none_sends_everything():
    def sizes(**given):
        tx = dbo.optim.cd_adam_plus(optax.adam(0.1), **given, **ALONE)
        traffic = optax.tree.get(jax.eval_shape(tx.init, jnp.ones(999)), "traffic")
        return traffic.message, traffic.down

    (up, down), dense = sizes(), 8 * 999
    assert sizes(compressor=None) == (dense, dense)
    assert sizes(downlink=None) == (up, dense)
    assert sizes(compressor=None, downlink="blockwise") == (dense, down)
