"""Every transform keeps the conventions of optax, also on JAX's default mesh."""

import contextlib
from collections.abc import Callable
from typing import NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import optim

C, K, N = dbo.channels, dbo.compressors, 4
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
BITS = K.blockwise(4)
RNG = np.random.default_rng(0)
# The kernel has as many rows as there are workers, so no size tells the two apart.
TARGETS = {"kernel": RNG.normal(size=(N, N, 80)), "bias": RNG.normal(size=(N, 6))}
TARGETS = jax.tree.map(np.float32, TARGETS)
BEST = jax.tree.map(lambda a: a.mean(0), TARGETS)
START = jax.tree.map(np.ones_like, BEST)


class Case(NamedTuple):
    make: Callable  # (learning_rate, **place) -> transform
    rate: float
    stacked: bool = False  # each worker has its own parameters


def then_sgd(first):
    return lambda rate, **place: optax.chain(first(**place), optax.sgd(rate))


def after_mean(last):
    def make(rate, **place):
        mean = optim.communicate(C.server(), **place)
        return optax.chain(mean, last, optax.scale_by_learning_rate(rate))

    return make


def per_node(rate, **place):
    own = optim.per_node(optax.trace(0.5), place["nodes"], axis_name=place["axis_name"])
    return optax.chain(own, optim.communicate(C.server(), **place), optax.sgd(rate))


def frozen(rate, **place):
    trained = optax.chain(optim.communicate(C.server(), **place), optax.sgd(rate))
    labels = {"kernel": "trained", "bias": "frozen"}
    return optax.partition({"trained": trained, "frozen": optim.frozen()}, labels)


def tracking(rate, **place):
    gossip = C.choco(RING, BITS, 0.8)
    strategy = dbo.strategies.gradient_tracking(gossip, optax.adam(rate))
    return optim.communicate(strategy, **place)


def local(rate, **place):
    return optim.local_updates(
        optax.sgd(rate), optax.sgd(1.0), C.ef14(BITS), 3, **place
    )


CASES = {
    "communicate": Case(
        then_sgd(lambda **p: optim.communicate(C.ef21(BITS), **p)), 0.3
    ),
    "communicate(strategy)": Case(tracking, 0.1, stacked=True),
    "cd_adam": Case(lambda rate, **p: optim.cd_adam(rate, K.sign(), **p), 0.1),
    "cd_adam_plus": Case(
        lambda rate, **p: optim.cd_adam_plus(optax.adam(rate), **p), 0.1
    ),
    "ef_sgd": Case(lambda rate, **p: optim.ef_sgd(rate, K.top_k(0.5), **p), 0.1),
    "ef21_sgdm": Case(lambda rate, **p: optim.ef21_sgdm(rate, K.top_k(0.5), **p), 0.1),
    "one_bit_adam": Case(lambda rate, **p: optim.one_bit_adam(rate, 200, **p), 0.03),
    "powersgd": Case(lambda rate, **p: optim.powersgd(rate, 2, **p), 0.03),
    "low_rank_updates": Case(then_sgd(lambda **p: optim.low_rank_updates(2, **p)), 0.1),
    "local_updates": Case(local, 0.1, stacked=True),
    "per_node": Case(per_node, 0.1),
    "scale_by_amsgrad": Case(after_mean(optim.scale_by_amsgrad()), 0.1),
    "frozen": Case(frozen, 0.3),
}
EXCEPTIONS = {
    ("frozen", "converges"): "a frozen leaf stays at its start",
    ("local_updates", "dtype"): "float32 updates round all workers to the same anchor",
    ("communicate(strategy)", "needs params"): "it sends the parameters",
    ("local_updates", "needs params"): "it sends the parameters",
    ("frozen", "needs params"): "only they have the shape of its updates",
}
each = pytest.mark.parametrize("name", CASES)


def start_of(case, dtype=jnp.float32):
    start = optax.tree.cast(jax.tree.map(jnp.asarray, START), dtype)
    return dbo.replicate(start, N) if case.stacked else start


def gradients(params, targets):
    def of(p, t):
        return ((p if p.ndim == t.ndim else p[None]) - t).astype(p.dtype)

    return jax.tree.map(of, params, targets)


def step_of(tx):
    def step(params, state, targets):
        updates, state = tx.update(gradients(params, targets), state, params)
        return optax.apply_updates(params, updates), state

    return step


def test_the_table_has_every_transform():
    assert set(optim.__all__) - set(CASES) == {
        "Sent",
        "protocol",
        "resize",
        "sent",
        "specs",
    }


@each
def test_shapes_dtypes_and_arguments(name):
    case = CASES[name]
    tx = case.make(case.rate, nodes=N, axis_name=None)
    params = start_of(case, jnp.bfloat16)
    like, grads = jax.eval_shape(lambda: (params, gradients(params, TARGETS)))
    state = jax.eval_shape(lambda: tx.init(like))

    def update(grads, state, params):
        return tx.update(grads, state, params, value=1.0, unknown=jnp.ones(N))

    updates, new = jax.eval_shape(update, grads, state, params)
    chex.assert_trees_all_equal_shapes_and_dtypes(new, state)
    chex.assert_trees_all_equal_shapes(updates, params)
    dtype = jnp.float32 if (name, "dtype") in EXCEPTIONS else jnp.bfloat16
    assert updates["kernel"].dtype == dtype
    if (name, "needs params") not in EXCEPTIONS:
        assert jax.eval_shape(tx.update, grads, state)[0] == updates

    # An equinox model holds functions where its gradient holds None.
    if name != "frozen":  # its labels name two leaves
        state = jax.eval_shape(tx.init, params | {"activation": None})
        model = params | {"activation": jax.nn.relu}
        jax.eval_shape(
            lambda g, s: tx.update(g | {"activation": None}, s, model), grads, state
        )


@pytest.mark.parametrize(
    ("name", "is_set"),
    [("cd_adam_plus", True), ("communicate", False)],
)
def test_on_the_default_mesh_it_equals_one_device(name, is_set):
    case, mesh = CASES[name], jax.make_mesh((N,), ("data",), devices=jax.devices()[:N])
    rows = jax.NamedSharding(mesh, jax.P("data"))

    def train(tx, params, targets):
        step, state = jax.jit(step_of(tx)), tx.init(params)
        for _ in range(4):
            params, state = jax.block_until_ready(step(params, state, targets))
        return params, step.lower(params, state, targets).compile()

    alone, _ = train(
        case.make(case.rate, nodes=N, axis_name=None), start_of(case), TARGETS
    )
    shared = jax.NamedSharding(mesh, jax.P())
    params = jax.device_put(start_of(case), rows if case.stacked else shared)
    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        tx = case.make(case.rate, nodes=N, axis_name="data")
        found, program = train(tx, params, jax.device_put(TARGETS, rows))
    chex.assert_trees_all_close(found, alone, atol=1e-5)

    auto = mesh.update(axis_types=(jax.sharding.AxisType.Auto,))
    placed = jax.tree.map(
        lambda a: jax.device_put(a, jax.NamedSharding(auto, a.sharding.spec)),
        (params, jax.device_put(TARGETS, rows)),
    )
    tx = case.make(case.rate, nodes=N, axis_name="data", mesh=auto)
    assert dbo.testing.wire(program) == dbo.testing.wire(train(tx, *placed)[1])


@pytest.mark.parametrize("is_set", [True, False], ids=["set_mesh", "mesh="])
def test_run_and_further_arguments_on_the_default_mesh(is_set, key):
    mesh = jax.make_mesh((N,), ("data",), devices=jax.devices()[:N])
    rows, bias = jax.NamedSharding(mesh, jax.P("data")), TARGETS["bias"]

    def step(key, carry, targets):
        params, state = carry
        extra = {"mask": dbo.Participation(jnp.arange(N) < 2, 2), "key": key}
        updates, state = tx.update(
            params[None] - targets, state, params, value=targets[:, 0], **extra
        )
        return (params + updates, state), {}

    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        mean = optim.communicate(C.server(), nodes=N, mesh=mesh, axis_name="data")
        tx, params = optax.chain(mean, optax.sgd(1.0)), jnp.zeros(6, "f4")
        targets = jax.device_put(bias, rows)
        (params, _), _ = dbo.run(step, key, (params, tx.init(params)), targets, 2)
        assert (
            optim.per_node(optax.adam(0.1)).init(targets)[0].mu.sharding.spec[0]
            == "data"
        )
    np.testing.assert_allclose(params, bias[:2].mean(0), atol=1e-6)


def test_arrays_of_the_default_mesh_in_a_closure_work_or_get_advice():
    place, outside = {"nodes": N, "axis_name": "data"}, optax.sgd(jnp.asarray(0.1))
    with jax.set_mesh(jax.make_mesh((N,), ("data",), devices=jax.devices()[:N])):
        rows, sgd = jax.device_put(jnp.ones((N, 3)), jax.P("data")), optax.sgd(1.0)
        tx = optim.local_updates(sgd, sgd, C.server(), 2, samples=[1, 2, 3, 4], **place)
        jax.eval_shape(lambda p: tx.update(p, tx.init(p), p), rows)
        tx = optim.communicate(C.relay(dbo.topology.ring(N)), **place)
        jax.eval_shape(lambda g, p: tx.update(g, tx.init(p)), rows, jnp.ones(3))
        injected = optax.inject_hyperparams(optax.sgd)(0.1)
        for advised in outside, injected:
            tx = optim.cd_adam_plus(advised, **place)
            jax.eval_shape(tx.update, rows, tx.init(jnp.ones(3)), jnp.ones(3))
        tx = optim.cd_adam_plus(optax.sgd(jnp.asarray(0.1)), **place)
        with pytest.raises(ValueError, match="cannot close over arrays of a mesh"):
            jax.eval_shape(lambda g, p: tx.update(g, tx.init(p), p), rows, jnp.ones(3))


def test_bfloat16_workers_stay_equal_and_in_bfloat16_under_apply_updates():
    tx = optim.local_updates(
        optax.adam(0.1), optax.sgd(1.0), C.server(), 2, axis_name=None
    )
    params = start_of(CASES["local_updates"], jnp.bfloat16)
    step, state = jax.jit(step_of(tx)), tx.init(params)
    for _ in range(2):
        params, state = step(params, state, TARGETS)
    assert params["kernel"].dtype == jnp.bfloat16
    assert (params["kernel"] == params["kernel"][:1]).all()
    assert (params["kernel"] != 1).any()
