"""CD-Adam+ as the strategy of a bilevel method."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.optim import cd_adam_plus

A, S, K = dbo.algorithms, dbo.strategies, dbo.compressors
KEY, SERVER, RNG = jax.random.key(0), dbo.channels.server(), np.random.default_rng(0)
TARGETS, ZEROS = RNG.normal([1, -1, 0], size=(8, 3)), np.zeros((8, 3))
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2) / 2, lambda x, y, b: jnp.sum((y - x) ** 2) / 2
)


def times(factor):
    """A compressor that scales, so that the factors of the leaves cancel."""
    return dbo.Compressor(
        lambda key, v: v, lambda payload, like: optax.tree.scale(factor, payload)
    )


@pytest.mark.parametrize("devices", [1, 8])
def test_it_equals_a_loop_with_participants_and_bounds(devices):
    tx = cd_adam_plus(optax.adamw(0.2, weight_decay=0.5), times(0.7), times(0.6))
    method = A.personal(PROBLEM, upper_step=tx, participants=3, bounds=(None, 0.4))
    given = ZEROS, TARGETS
    start, data = dbo.place(given, dbo.mesh(8)) if devices > 1 else given
    state, step = method.init(start, start), jax.jit(method.step)
    x, h, m, v, e = np.zeros(3), ZEROS.copy(), 0, 0, 0
    for t, key in enumerate(jax.random.split(KEY, 6), 1):
        state, metrics = step(key, state, data)
        present = np.array(dbo.participation(jax.random.fold_in(key, 1), 8, 3).mask)
        c = 0.7 * (x - TARGETS - h)[present]
        g = h.mean(0) + c.mean(0)
        h[present] += c / 10
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
        adam = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8)
        due = e - 0.2 * (adam + 0.5 * (x + e))
        x, e = np.minimum(x + 0.6 * due, 0.4), 0.4 * due
        np.testing.assert_allclose(state.x, x + ZEROS, atol=1e-9)
        # A message has the byte of its factor, and absent workers get the update, too.
        assert metrics.traffic.total == (3 + 8) * (x.nbytes + 1)
    assert x.min() < x.max() == 0.4


@pytest.mark.slow
def test_chunks_on_a_mesh_equal_the_optimizer_and_migrate_to_one_device():
    rows = {"a": RNG.normal(size=(8, 128, 64)), "b": RNG.normal(size=(8, 5))}
    tx = cd_adam_plus(optax.adamw(0.1), chunks=True, nodes=8, axis_name=None)
    strategy, ones = S.allreduce(SERVER, tx), jax.tree.map(np.ones_like, rows)
    v, directions = dbo.place((ones, rows), dbo.mesh(8))
    params = dbo.node_mean(ones)
    state, alone = jax.jit(strategy.init)(v), tx.init(params)
    assert state.at_server[0].mu["a"].shape == (8, 128, 64)
    update, reference = jax.jit(strategy.update), jax.jit(tx.update)
    for key in jax.random.split(KEY, 2):
        v, state, _ = update(key, v, directions, state)
        steps, alone = reference(rows, alone, params, key=key)
        params = optax.apply_updates(params, steps)
    chex.assert_trees_all_close(v, dbo.replicate(params, 8), atol=1e-9)
    whole = dbo.migrate(state, strategy.init(ones)).at_server
    chex.assert_trees_all_close(whole, optax.tree.get(alone, "optimizer"), atol=1e-9)

    lamb = S.allreduce(SERVER, cd_adam_plus(optax.lamb(0.1), chunks=True))
    with pytest.warns(UserWarning, match="cannot split this optimizer"):
        assert jax.eval_shape(lamb.init, v).channel.server["a"].shape == (128, 64)


@pytest.mark.usefixtures("failing_checks")  # the probes meet the refusal first
def test_the_switch_has_no_error_floor_at_active_bounds():
    targets, start = np.random.default_rng(1).normal(size=(4, 256)), np.zeros((4, 256))
    method = A.personal(
        PROBLEM, upper_step=0.2, bounds=(-0.2, 0.2), compressor="blockwise"
    )
    state, _ = dbo.run(method, KEY, method.init(start, start), targets, 400)
    np.testing.assert_allclose(state.x[0], targets.mean(0).clip(-0.2, 0.2), atol=1e-5)


def test_another_strategy_points_to_allreduce(failing_checks, caplog):
    with pytest.raises(ValueError, match=r"With `dbo\.strategies\.allreduce`") as error:
        S.gradient_tracking(SERVER, cd_adam_plus(optax.adam(0.1))).init(ZEROS)
    # The probe of the optimizer comes first, and may meet only the same refusal.
    met = {str(r.exc_info[1]) for r in caplog.records if r.name == "dbojax.checks"}
    assert met <= {str(error.value)}


def test_refusals_say_what_to_pass():
    tx = cd_adam_plus(optax.adam(0.1))
    with pytest.raises(ValueError, match="compresses its own messages"):
        S.allreduce(dbo.channels.ef14(K.sign()), tx)
    with pytest.raises(ValueError, match="`known` cannot"):
        S.allreduce(SERVER, tx, known=ZEROS)
    with pytest.raises(ValueError, match="chained inside it"):
        S.allreduce(SERVER, optax.chain(optax.clip(1), tx)).init(ZEROS)
    own = S.allreduce(SERVER, tx)
    with pytest.raises(ValueError, match="runs at the server"):
        A.compose(
            PROBLEM, dbo.oracles.soba(PROBLEM), A.Phase(own, own, own), local_steps=2
        )
    for options, message in (
        ({"compressor": "int8"}, "must be 'blockwise'"),
        ({"channel": SERVER}, "`channel` replaces `compressor`"),
        ({"upper_step": tx}, "Omit `compressor`"),
        ({"upper_rule": S.gradient_tracking}, "Omit `upper_rule`"),
    ):
        with pytest.raises(ValueError, match=message):
            A.personal(
                PROBLEM, **{"upper_step": 1, "compressor": "blockwise"} | options
            )


def test_the_switch_selects_the_recommended_messages():
    def outline(method, rows=2):
        """The structure of the state and the traffic, without compiling."""
        start = np.zeros((rows, 1000))
        state = jax.eval_shape(method.init, start, start)
        metrics = jax.eval_shape(method.step, KEY, state, np.zeros((2, 1000)))[1]
        return jax.tree.structure(state), metrics.traffic

    adam, sizes = optax.adam(0.1), {"lower_step": 0.1, "windows": 1, "depth": 1}
    found = outline(
        A.fg2u_plus(PROBLEM, upper_step=adam, compressor="blockwise", **sizes)
    )
    tx = cd_adam_plus(adam, "blockwise")
    assert found == outline(A.fg2u_plus(PROBLEM, upper_step=tx, **sizes))
    alone = jax.eval_shape(cd_adam_plus(adam, nodes=2).init, np.zeros(1000))
    assert found[1] == optax.tree.get(alone, "traffic")

    def rafbo_plus(**messages):
        method = dbo.federated.rafbo_plus(
            PROBLEM, capacities=[1, 1], upper_step=0.1, lower_step=0.1, **messages
        )
        return outline(method, rows=1)

    found = rafbo_plus(compressor="blockwise")
    assert found == rafbo_plus(compressor=K.blockwise(), downlink=K.per_leaf(K.int8()))
    assert rafbo_plus(compressor="blockwise", downlink=None)[1].down > 7 * found[1].down
