"""The five systems on joined vectors: the size of a step, and its results."""

import collections
import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend.core import jaxprs_in_params

import dbojax as dbo
from dbojax import _joined
from dbojax._joined import variables
from dbojax.compressors import direct

A, C, N, KEY = dbo.algorithms, dbo.compressors, 4, jax.random.key(0)
RING, SIZES = dbo.topology.ring(N), {"upper_step": 0.05, "lower_step": 0.1}
BATCH = np.linspace(0.5, 1.5, N)


def tree(leaves, dtypes=(float,)):
    """Return 600 entries in leaves of two shapes."""
    rng, shapes = np.random.default_rng(0), [(160 // leaves, 5), (400 // leaves,)]
    return {
        f"leaf{i:02}": jnp.asarray(
            rng.normal(size=shapes[i % 2]) * (1 + i % 3), dtypes[i % len(dtypes)]
        )
        for i in range(leaves)
    }


def flat(v):
    assert type(v) is dict
    return jnp.concatenate([a.ravel().astype(float) for a in v.values()])


@jax.jit
def upper(x, y, b):
    return jnp.sum((flat(y) - b) ** 2) + jnp.sum(jnp.sin(b * flat(x)))


@jax.jit
def lower(x, y, b):
    return jnp.sum(b * flat(y) ** 2) - flat(y).mean() * jnp.sum(jnp.sin(flat(x)))


P = dbo.Problem(upper, lower)


def federated(method, x, **options):
    labels = dict.fromkeys(x) | {"leaf01": "units"}, None
    return method(P, capacities=[1, 1, 0.9, 0.9], labels=labels, **SIZES, **options)


def trained(tx):
    """Return an optimizer as a method, whose gradients depend on the parameters."""

    def init(x, y):
        x = jax.tree.map(lambda a: a[0], x)
        return x, tx.init(x)

    def step(key, state, batch):
        x, inner = state
        grads = jax.vmap(jax.grad(upper), (None, None, 0))(x, x, batch)
        updates, inner = tx.update(grads, inner, x)
        return (jax.jit(optax.apply_updates)(x, updates), inner), {}

    return dbo.Algorithm(init, step)


def users_adam():
    adam = optax.adam(0.1)

    @jax.jit
    def users_update(updates, state, params):
        assert type(updates) is type(params) is dict
        return adam.update(updates, state, params)

    return optax.GradientTransformation(adam.init, users_update)


def bounds(x):
    return dict.fromkeys(x) | {"leaf01": -0.5}, 2.0


ALONE = {"nodes": N, "axis_name": None}
METHODS = {
    "c2dfb": lambda x: A.c2dfb(P, graph=RING, compressor=C.top_k(0.3), **SIZES),
    "c2dfb_plus": lambda x: A.c2dfb_plus(P, 8, graph=RING, bounds=bounds(x)),
    "cm_soba": lambda x: A.cm_soba(P, compressor=C.qsgd(7), rounds=2, **SIZES),
    "ef_soba": lambda x: A.ef_soba(
        P, compressor=C.per_leaf(C.random_k(0.5), x), clip=3.0, **SIZES
    ),
    "ef_soba_plus": lambda x: A.ef_soba_plus(P, 8, bounds=bounds(x)),
    "rabo": lambda x: federated(dbo.federated.rabo, x),
    "rafbo_plus": lambda x: federated(dbo.federated.rafbo_plus, x, compressor=C.sign()),
    "fg2u": lambda x: A.fg2u(P, directions=2, **SIZES),
    "fg2u_plus": lambda x: A.fg2u_plus(P, windows=1, depth=1, **SIZES),
    "cd_adam": lambda x: trained(dbo.optim.cd_adam(0.1, C.sign(), **ALONE)),
    "cd_adam_plus": lambda x: trained(dbo.optim.cd_adam_plus(users_adam(), **ALONE)),
}
USERS = {"upper", "lower", "users_update", "apply_updates"}
JOINING = {"join_leaves", "split_leaves", "_join", "_split"}


def our_equations(jaxpr):
    for equation in jaxpr.eqns:
        # Each leaf of a sub-model is cut by its own label.
        cuts = "submodels" in str(equation.source_info.name_stack)
        if not cuts and equation.params.get("name") not in USERS | JOINING:
            yield equation.primitive.name
            for inner in jaxprs_in_params(equation.params):
                yield from our_equations(inner)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_our_part_of_a_step_is_the_same_for_4_and_40_leaves(name):
    def counted(leaves):
        # The inner solver of (FG)²U is an optax transform on the tree of y.
        x, y = tree(leaves), tree(4 if "fg2u" in name else leaves)
        method = METHODS[name](x)
        state = jax.eval_shape(method.init, *dbo.replicate((x, y), N))
        program = jax.make_jaxpr(method.step)(KEY, state, BATCH)
        return collections.Counter(our_equations(program.jaxpr))

    few, many = counted(4), counted(40)
    assert few.total() > 50
    assert dict(many - few) == {}


def ran(method, start, batch=BATCH, **options):
    return dbo.run(method, KEY, method.init(*start), batch, 5, **options)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ef_soba", "cd_adam_plus"])
def test_joined_vectors_give_the_states_of_trees(name, monkeypatch):
    x, y = tree(4, (float, "float32", float, float)), tree(2)
    start = dbo.replicate((x, y), N)
    assert len(_joined.join(x).vectors) == 2
    state, history = ran(METHODS[name](x), start)
    monkeypatch.setattr(variables, "_MOST_OF_FEW", 0)
    assert _joined.join(x) is x
    expected, columns = ran(METHODS[name](x), start)

    assert np.abs(np.subtract(state[0]["leaf00"], x["leaf00"])).max() > 1e-3
    chex.assert_trees_all_equal_shapes_and_dtypes(state, expected)
    chex.assert_trees_all_close(state, expected, rtol=1e-4, atol=1e-5)
    for column in columns.keys() - {"seconds"}:
        np.testing.assert_allclose(history[column], columns[column], 1e-4, 1e-5)


@pytest.mark.slow
def test_a_mesh_keeps_its_placement_and_a_model_axis_keeps_the_leaves():
    x = tree(10)
    method = A.ef_soba(P, compressor=C.sign(), **SIZES)
    start = dbo.replicate((x, x), N)
    expected, _ = ran(method, start)
    for axes in ({}, {"model": 2}):
        mesh = dbo.mesh(N, devices=jax.devices()[: N * (1 + len(axes))], **axes)
        sharding = jax.NamedSharding(mesh, jax.P("nodes", *axes))
        placed = jax.device_put(start, sharding)
        assert _joined.is_joined(_joined.join(placed[0], 1)) == (not axes)
        state, _ = ran(method, placed, dbo.place(BATCH, mesh))
        chex.assert_trees_all_close(*jax.device_get((state, expected)), atol=1e-10)
        assert state.x["leaf00"].sharding.is_equivalent_to(sharding, 3)


def test_components_of_users_see_trees():
    seen = set()

    def spy(name, f, position):
        @functools.wraps(f)  # which copies attributes
        def wrapped(*args, **keywords):
            assert type(args[position]) is dict, name
            seen.add(name)
            return f(*args, **keywords)

        return wrapped

    S, sign, server = dbo.strategies, C.sign(), dbo.channels.server()
    soba = dbo.oracles.soba(P)
    oracle = soba._replace(directions=spy("oracle", soba.directions, 3))
    plain = S.allreduce(server, users_adam())
    channels = [
        dbo.channels.ef21(sign._replace(compress=spy("compressor", sign.compress, 1))),
        dbo.channels.ef21(
            direct.with_roundtrip(sign, spy("direct", sign.roundtrip, 1))
        ),
        server._replace(exchange=spy("channel", server.exchange, 1)),
    ]
    strategies = [
        *(S.allreduce(channel, users_adam()) for channel in channels),
        S.projected(plain, spy("projection", lambda v: v, 0)),
        plain._replace(update=spy("strategy", plain.update, 1)),
    ]
    for strategy in strategies:
        method = A.single_loop(P, x=strategy, y=plain, z=plain, oracle=oracle)
        state = jax.eval_shape(method.init, *dbo.replicate((tree(2), tree(2)), N))
        new, _ = jax.eval_shape(method.step, KEY, state, BATCH)
        assert not variables.holds_joined((state, new))
    assert len(seen) == 6


def test_a_run_shows_trees_and_notices_a_new_infinity(capsys):
    def init(x, y):
        return dbo.base.Variables(x, y)

    def step(key, state, batch):
        assert _joined.is_joined(state.x)
        return jax.tree.map(jnp.square, state), {"zero": 0.0}

    x = {"mask": np.inf, "one": 1.0, "two": 2.0}
    method, seen = _joined.algorithm(init, step), []
    state = method.init(*dbo.replicate((x, 1.0), 1))
    callbacks = [lambda s, _: seen.append(s.x["two"].item()), dbo.progress()]
    with pytest.raises(dbo.DivergedError, match=r"state.x\[.*step 12 "):
        dbo.run(method, KEY, state, (), 30, every=3, callbacks=callbacks)
    assert seen == [2.0**8, 2.0**64, 2.0**512]
    assert "compiling" in capsys.readouterr().err


def test_many_leaves_are_mapped_split_and_differentiated():
    x = tree(20, (float, float, "bfloat16")) | {"none": jnp.zeros((0, 2))}

    def f(leaf, number):
        return leaf.max(initial=0) * number.astype(leaf.dtype), leaf.T

    def mapped(v):
        return _joined.split(_joined.map_leaves(f, v, rows=jnp.arange(21)))

    joined = _joined.join(x)
    assert [a.dtype for a in joined.vectors] == [jnp.float64, jnp.bfloat16]
    chex.assert_trees_all_equal(jax.jit(mapped)(joined), mapped(x))
    slopes = jax.grad(lambda v: jnp.sum(flat(_joined.split(v)) ** 2) / 2)
    chex.assert_trees_all_equal(jax.jit(slopes)(joined), joined)
