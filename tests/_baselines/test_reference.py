"""Every optimiser against loops over the workers, five steps in float64."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._baselines.one_bit import l2_sign
from tests.reference import server as twin

STEPS, RATE = 5, 0.03
TOY = twin.DiagonalToy()
A, C = jnp.asarray(TOY.a), jnp.asarray(TOY.c)
HERE = {"nodes": TOY.n, "axis_name": None}
SIGN, TOP = dbo.compressors.sign(), dbo.compressors.top_k(10)
ONE_BIT = twin.by_vector(twin.scaled_sign)
TEN = twin.by_vector(twin.top_k(10))
DECAY = optax.piecewise_constant_schedule(
    RATE, {STEPS // 2 - 1: 0.1, STEPS * 3 // 4 - 1: 0.1}
)
SLOW_DECAY = twin.two_step_decay(RATE, STEPS)


def adaptive(channel, **settings):
    return optax.chain(
        dbo.communicate(channel, **HERE),
        dbo.optim.scale_by_amsgrad(**settings),
        optax.scale_by_learning_rate(RATE),
    )


# name -> (ours, twin, its settings)
CASES = {
    "amsgrad": (
        adaptive(dbo.channels.server(), b1=0.8, b2=0.95, eps=1e-3),
        twin.amsgrad,
        {"rate": RATE, "betas": (0.8, 0.95), "eps": 1e-3},
    ),
    "cd_adam": (
        dbo.optim.cd_adam(DECAY, SIGN, weight_decay=0.1, **HERE),
        twin.cd_adam,
        {"rate": SLOW_DECAY, "compress": ONE_BIT, "weight_decay": 0.1},
    ),
    "ef_adam": (
        adaptive(dbo.channels.ef14(TOP, TOP)),
        twin.ef_adam,
        {"rate": RATE, "compress": TEN},
    ),
    "ef_sgd": (
        dbo.optim.ef_sgd(DECAY, TOP, **HERE),
        twin.ef14,
        {"rate": SLOW_DECAY, "compress": TEN},
    ),
    "ef21_sgd": (
        dbo.optim.ef21_sgdm(RATE, TOP, 1.0, **HERE),
        twin.ef21,
        {"rate": RATE, "compress": TEN},
    ),
    "ef21_sgdm": (
        dbo.optim.ef21_sgdm(RATE, SIGN, 0.3, **HERE),
        twin.ef21,
        {"rate": RATE, "compress": ONE_BIT, "momentum": 0.3},
    ),
    "one_bit": (
        dbo.optim.one_bit_adam(RATE, 2, weight_decay=0.1, **HERE),
        twin.one_bit_adam,
        {
            "rate": RATE,
            "freeze": 2,
            "compress": twin.by_vector(twin.l2_sign),
            "weight_decay": 0.1,
        },
    ),
}


def descend(tx, x, a, c):
    """Points after each step."""

    def step(carry, _):
        x, state = carry
        updates, state = tx.update(a * (x[None] - c), state, x)
        return (x + updates, state), x + updates

    return jax.lax.scan(step, (x, tx.init(x)), length=STEPS)[1]


@pytest.mark.core
def test_five_steps_are_those_of_the_loops():
    x = jnp.zeros(TOY.d)
    run = jax.jit(lambda x: {k: descend(case[0], x, A, C) for k, case in CASES.items()})
    for name, path in run(x).items():
        _, loops, settings = CASES[name]
        slow = loops(TOY, TOY.start, STEPS, **settings)
        np.testing.assert_allclose(path, slow[1:], rtol=0, atol=1e-12, err_msg=name)
        assert np.abs(slow[-1]).max() > 1e-2


def test_one_bit_adam_leaves_parameters_without_gradient_alone():
    """Their second moment is 0, and a sign divided by it would be a huge step."""
    tx, x = dbo.optim.one_bit_adam(RATE, 2, **HERE), jnp.zeros(TOY.d)
    trained = jnp.arange(TOY.d) % 5 > 0
    path = jax.jit(lambda x: descend(tx, x, A * trained[None], C))(x)
    np.testing.assert_array_equal(path[-1] == 0, ~trained)


class MatrixToy:
    """The toy, its variable and data as a matrix of five rows."""

    n = TOY.n

    def gradient(self, worker, step, x):
        return TOY.gradient(worker, step, x.reshape(-1)).reshape(x.shape)


def test_powersgd_is_that_of_the_loops():
    tx, x = dbo.optim.powersgd(RATE, rank=2, **HERE), jnp.zeros((5, 10))
    start = np.asarray(tx.init(x)[0].q[0])
    slow = twin.power_sgd(MatrixToy(), x, STEPS, rate=RATE, q=start)
    a, c = A.reshape(-1, 5, 10), C.reshape(-1, 5, 10)
    path = jax.jit(lambda x: descend(tx, x, a, c))(x)
    np.testing.assert_allclose(path, slow[1:], rtol=0, atol=1e-12)


def test_low_rank_updates_keep_the_mean_and_count_their_bytes():
    rng = np.random.default_rng(0)
    shapes = {"conv": (3, 3, 4, 6), "dense": (7, 5), "bias": (6,), "one": ()}
    params = {name: jnp.zeros(shape) for name, shape in shapes.items()}
    gradients = jax.tree.map(
        lambda p: jnp.asarray(rng.normal(size=(TOY.n, *p.shape))), params
    )
    lost = gradients | {"bias": gradients["bias"].at[3, 2].set(jnp.nan)}
    tx, finite = dbo.optim.low_rank_updates(3, **HERE), dbo.Participation(None, TOY.n)

    @jax.jit
    def twice(gradients, lost):
        updates, state = tx.update(gradients, tx.init(params), params)
        return updates, state, *tx.update(lost, state, params, mask=finite)

    updates, state, second, after = twice(gradients, lost)
    thin = 3 * (36 + 6 + 7 + 5) + 6 + 1
    assert state.traffic == (8 * thin, 2 * TOY.n * 8 * thin, 4, 8 * thin)
    assert after.skipped.tolist() == [0, 0, 0, 1, 0, 0, 0, 0]
    others = np.arange(TOY.n) != 3
    for name in ("bias", "one"):
        np.testing.assert_allclose(updates[name], gradients[name].mean(0), atol=1e-15)
        mean = gradients[name][others].mean(0)
        np.testing.assert_allclose(second[name], mean, atol=1e-15)
    for i, name in enumerate(("conv", "dense")):
        before, left = state.residual[i], after.residual[i]
        mean = gradients[name].mean(0)
        whole = before.mean(0).reshape(mean.shape) + updates[name]
        np.testing.assert_allclose(whole, mean, atol=1e-12)
        assert np.linalg.matrix_rank(updates[name].reshape(-1, mean.shape[-1])) == 3
        # The residual of the worker that sits out stays.
        np.testing.assert_array_equal(left[3], before[3])
        wanted = before + gradients[name].reshape(before.shape)
        wanted = wanted - second[name].reshape(before.shape[1:])[None]
        np.testing.assert_allclose(left[others], wanted[others], atol=1e-12)


def test_low_rank_updates_recover_from_a_gradient_of_zero(key):
    """A warm start of zeros would stay there: nothing would ever arrive."""
    left, right, noise = (
        jax.random.normal(k, shape)
        for k, shape in zip(
            jax.random.split(key, 3), [(64, 3), (3, 32), (64, 32)], strict=True
        )
    )
    gradient = (left @ right + 0.01 * noise).at[:12].set(0)
    tx, stacked = dbo.optim.low_rank_updates(4, **HERE), (TOY.n, 64, 32)

    @jax.jit
    def run(gradient):
        nothing, state = tx.update(jnp.zeros(stacked), tx.init(gradient), gradient)
        rows = jnp.broadcast_to(gradient, stacked)

        def step(state, _):
            updates, state = tx.update(rows, state, gradient)
            return state, updates

        return nothing, jax.lax.scan(step, state, length=50)[1].sum(0)

    nothing, arrived = run(gradient)
    assert not nothing.any()
    gap = jnp.linalg.norm(arrived - 50 * gradient) / jnp.linalg.norm(50 * gradient)
    assert gap < 0.01


def test_dion_has_orthonormal_updates_and_momentum(key):
    gradient = jax.random.normal(key, (TOY.n, 6, 4))
    tx = dbo.optim.low_rank_updates(4, keep=0.95, orthonormal=True, **HERE)
    update = jax.jit(tx.update)
    updates, state = update(gradient, tx.init(gradient[0]), gradient[0])
    # With the full rank, P R^T is the mean itself.
    left = gradient - 0.05 * gradient.mean(0)[None]
    np.testing.assert_allclose(state.residual[0], left, atol=1e-12)
    # P has orthonormal columns, and those of the other factor have norm one.
    assert float((updates**2).sum()) == pytest.approx(4)


AXES = optax.contrib.MuonDimensionNumbers
# Leaves that hold several matrices, or one with more than two axes: their axes, and the
# same matrices one by one.
LAYOUTS = {
    "layers": ((3, 5, 4), AXES(-2, -1), lambda leaf: list(leaf)),
    "experts": ((2, 2, 5, 4), AXES(2, 3), lambda leaf: list(leaf.reshape(4, 5, 4))),
    "queries": ((6, 2, 3), AXES(0, (1, 2)), lambda leaf: [leaf.reshape(6, 6)]),
    "attention output": ((2, 3, 5), AXES((0, 1), 2), lambda leaf: [leaf.reshape(6, 5)]),
    "stacked last": (
        (5, 4, 3),
        AXES(0, 1),
        lambda leaf: list(jnp.moveaxis(leaf, 2, 0)),
    ),
}


@pytest.mark.slow
def test_stacked_matrices_are_those_of_separate_leaves():
    rng = np.random.default_rng(0)
    gradients = {
        name: jnp.asarray(rng.normal(size=(3, TOY.n, *shape)))
        for name, (shape, *_) in LAYOUTS.items()
    }
    settings = {"keep": 0.5, "orthonormal": True} | HERE

    def descend(gradients, split, **axes):
        """Updates of three steps from the same Q, and traffic."""
        tx = dbo.optim.low_rank_updates(2, **axes, **settings)
        state = tx.init(split(gradients[0, 0]))
        q = [jnp.broadcast_to(jnp.eye(*q.shape[-2:]) + 0.1, q.shape) for q in state.q]

        def step(state, gradient):
            updates, state = tx.update(jax.vmap(split)(gradient), state)
            return state, updates

        state, updates = jax.lax.scan(step, state._replace(q=tuple(q)), gradients)
        return updates, state.traffic

    @jax.jit
    def run(gradients):
        found = {}
        for name, (_, numbers, separate) in LAYOUTS.items():
            one = gradients[name]
            stacked = descend(one, lambda leaf: [leaf], dimension_numbers=[numbers])
            found[name] = stacked, descend(one, separate)
        return found

    for name, ((stacked, sent), (wanted, separately)) in run(gradients).items():
        matrices = jax.vmap(LAYOUTS[name][-1])(stacked[0])
        chex.assert_trees_all_close(matrices, wanted, rtol=0, atol=1e-12)
        assert sent == separately, name


def test_dimension_numbers_are_checked():
    def start(shape, numbers=None):
        tx = dbo.optim.powersgd(0.1, 1, dimension_numbers=numbers, **HERE)
        return jax.eval_shape(tx.init, {"w": jnp.ones(shape), "b": jnp.ones(4)})[0]

    with pytest.warns(UserWarning, match=r"leaf \(3, 5, 4\).*MuonDimensionNumbers\(-2"):
        kernel = start((3, 5, 4))
    assert kernel.traffic.message == 8 * (3 * 5 + 4 + 4)
    for numbers in (AXES(0, 3), AXES(1, (1, 2)), AXES(0, -3)):
        with pytest.raises(ValueError, match=r"different axes of a leaf \(3, 5, 4\)"):
            start((3, 5, 4), numbers)
    dense = 8 * (3 * 5 * 4 + 4)
    assert start((3, 5, 4), {"w": None, "b": None}).traffic.message == dense
    layers = start((3, 5, 4), lambda params: jax.tree.map(lambda _: AXES(1, 2), params))
    assert layers.traffic.message == 8 * (3 * (5 + 4) + 4)


def test_one_bit_adam_counts_both_phases():
    state = CASES["one_bit"][0].init(jnp.zeros(TOY.d, jnp.float32))
    warmup = optax.tree.get(state, "warmup_traffic")
    later = optax.tree.get(state, "traffic")
    assert warmup.message == warmup.down == 4 * TOY.d
    assert later.message == later.down == 4 * 2 + 4
    assert later.total == TOY.n * (later.message + later.down)


def test_the_l2_scale_expands_sparse_vectors(key):
    def error(compressor, v):
        payload = compressor.compress(key, v)
        return float(((compressor.decompress(payload, v) - v) ** 2).sum())

    sparse = jnp.zeros(64).at[3].set(2.0)
    assert error(l2_sign(), sparse) == pytest.approx(2 * 4 * (1 - 1 / 8))
    assert error(SIGN, sparse) == pytest.approx(4 * (1 - 1 / 64))
    assert (l2_sign().delta, l2_sign().omega) == (None, None)
