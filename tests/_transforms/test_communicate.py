"""Optax transforms that communicate: on one device, on a mesh, inside `shard_map`."""

import functools
import pickle

import chex
import flax.serialization
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.testing import wire

N, STEPS = 8, 4
MESH = dbo.mesh(N)
HERE = {"nodes": N, "axis_name": None}  # all workers on one device
TOP, SIGN = dbo.compressors.top_k(2), dbo.compressors.sign()
RANDOM = dbo.compressors.random_k(3)


def _communicate(channel, **place):
    return optax.chain(dbo.communicate(channel, **place), optax.sgd(0.1))


METHODS = {
    "cd_adam": functools.partial(
        dbo.optim.cd_adam, 0.05, SIGN, weight_decay=0.1, momentum=0.5
    ),
    "ef_sgd": functools.partial(dbo.optim.ef_sgd, 0.05, TOP, downlink=SIGN),
    "ef21_sgdm": functools.partial(dbo.optim.ef21_sgdm, 0.05, TOP, 0.3),
    "one_bit": functools.partial(dbo.optim.one_bit_adam, 0.05, 2, weight_decay=0.1),
    "powersgd": functools.partial(dbo.optim.powersgd, 0.05, 2, 0.9),
    "server": functools.partial(_communicate, dbo.channels.server(RANDOM, RANDOM)),
    "diana": functools.partial(_communicate, dbo.channels.diana(RANDOM)),
}


def _params(dtype=jnp.float64):
    flat = jnp.linspace(0.5, 2.0, 17, dtype=dtype)
    return {"w": flat[:12].reshape(4, 3), "b": flat[12:16], "s": flat[16]}


def _gradients(steps=STEPS, dtype=jnp.float64):
    rng = np.random.default_rng(5)

    def draw(p):
        return jnp.asarray(1 + rng.normal(size=(N, steps, *p.shape)), dtype)

    return jax.tree.map(draw, _params(dtype))


def _descend(tx, params, gradients):
    """Parameters and state at the end; ``gradients`` have the steps first."""

    def step(carry, gradient):
        params, state = carry
        updates, state = tx.update(gradient, state, params)
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (params, tx.init(params)), gradients)[0]


def _methods(gradients, **place):
    """Parameters after some steps, and traffic, of one method of each kind."""
    found = {}
    for name in ("cd_adam", "one_bit", "powersgd", "server"):
        params, state = _descend(METHODS[name](**place), _params(), gradients)
        found[name] = params, optax.tree.get(state, "traffic")
    return found


@pytest.mark.slow
def test_methods_do_the_same_wherever_the_workers_are():
    def steps_first(tree):
        return jax.tree.map(lambda leaf: jnp.moveaxis(leaf, 1, 0), tree)

    @jax.jit
    def stacked(gradients):
        return _methods(steps_first(gradients), **HERE)

    @jax.jit
    def spread(gradients):
        return _methods(steps_first(gradients), nodes=N, mesh=MESH)

    @jax.jit
    @functools.partial(
        jax.shard_map,
        mesh=MESH,
        in_specs=jax.P("nodes"),
        out_specs=jax.P("nodes"),
        check_vma=False,
    )
    def apart(gradients):
        found = _methods(jax.tree.map(lambda leaf: leaf[0], gradients))
        return jax.tree.map(lambda leaf: leaf[None], found)

    wanted = jax.device_get(stacked(_gradients()))
    placed = dbo.place(_gradients(), MESH)
    chex.assert_trees_all_close(jax.device_get(spread(placed)), wanted, rtol=1e-12)
    each = jax.tree.map(lambda leaf: np.stack([leaf] * N), wanted)
    chex.assert_trees_all_close(jax.device_get(apart(placed)), each, rtol=1e-12)


LOSSES = {
    "difference": lambda p, b: jnp.sum((p - b) ** 2),
    "tanh": lambda p, b: jnp.mean(jnp.tanh(p * b)),
    "product": lambda p, b: (p @ b) ** 2,
    "network": lambda p, b: jnp.tanh(jnp.tanh(b[:97] @ p.reshape(97, 8)) @ p[:8]),
}


def test_only_messages_cross_in_a_plain_program():
    """Gradients that users compute themselves, with parameters placed or not."""
    channel = dbo.channels.ef21(dbo.compressors.top_k(0.1))
    tx = dbo.communicate(channel, nodes=N, mesh=MESH)
    params = jnp.ones(776, jnp.float32)
    placed = jax.device_put(params, jax.NamedSharding(MESH, jax.P()))
    batch = dbo.place(jnp.ones((N, 776), jnp.float32), MESH)
    state = tx.init(params)

    @jax.jit
    def step(starts, state, batch):
        found = {}
        for name, loss in LOSSES.items():
            for place, params in starts.items():
                gradients = jax.vmap(jax.grad(loss), (None, 0))(params, batch)
                found[name, place] = tx.update(gradients, state, params)
        return found

    starts = {"here": params, "placed": placed}
    sent = wire(step.lower(starts, state, batch).compile())
    message = 78 * 4 + 52  # 408 bits say where the entries are
    assert state.traffic.message == message
    assert sent == {"all-gather": 8 * N * (N - 1) * message}


def test_a_mesh_is_found_or_asked_for():
    params, gradients = jnp.ones(6), jnp.ones((N, 6))
    tx = dbo.communicate(dbo.channels.ef21(TOP), nodes=N)
    shape = jax.eval_shape(tx.init, params)
    with pytest.warns(UserWarning, match=r"sees no mesh, .*mesh=mesh"):
        jax.eval_shape(tx.update, gradients, shape, params)
    with jax.set_mesh(MESH):
        jax.eval_shape(tx.update, gradients, shape, params)

    # The state remembers the mesh that `init` found, also of a channel without memory.
    tx = dbo.communicate(dbo.channels.server(), nodes=N)
    state = tx.init(jax.device_put(params, jax.NamedSharding(MESH, jax.P())))
    assert len(state.skipped.sharding.device_set) == N
    update = jax.jit(tx.update)  # constants would be averaged by the compiler
    assert wire(update.lower(gradients, state, params).compile())

    other = jax.make_mesh((8,), ("data",), (jax.sharding.AxisType.Auto,))
    apart = jax.device_put(gradients, jax.NamedSharding(other, jax.P("data")))
    with pytest.raises(ValueError, match=r"axes \('data',\).*axis_name='data'"):
        tx.update(apart, tx.init(params), params)
    named = dbo.communicate(dbo.channels.ef21(TOP), nodes=N, axis_name="data")
    updates, _ = named.update(apart, named.init(params), params)
    np.testing.assert_array_equal(updates, [1, 1, 0, 0, 0, 0])


ALL = dbo.compressors.identity()
# Means of eight workers: ones without worker 2, then threes of the workers 0 to 5. Over
# `ef21` the memories of absent workers count.
PRESENT = {
    "server": (dbo.channels.server(), 1, 3),
    "gathered": (dbo.channels.server(ALL, ALL), 1, 3),
    "ef14": (dbo.channels.ef14(ALL, ALL), 1, 3),
    "per_sender": (dbo.channels.ef14(ALL, per_sender=True), 1, 3),
    "diana": (dbo.channels.diana(ALL), 1, 7 / 8 + 13 / 6),
    "ef21": (dbo.channels.ef21(ALL, ALL), 7 / 8, 20 / 8),
    "smoothed": (dbo.channels.smoothed(dbo.channels.ef21(ALL), 1.0), 7 / 8, 20 / 8),
}


def test_workers_sit_out_while_their_updates_are_not_finite_if_the_mask_says_so():
    ones, finite = jnp.ones((N, 3)), dbo.Participation(None, N)
    mask = dbo.Participation(jnp.arange(N) < 6, 6)

    @jax.jit
    def run(one_lost):
        found = {}
        for name, (channel, _, _) in PRESENT.items():
            tx = dbo.communicate(channel, **HERE)
            first, before = tx.update(one_lost, tx.init(ones[0]), ones[0], mask=finite)
            nobody, after = tx.update(ones * jnp.nan, before, ones[0])
            nobody = jnp.stack([nobody, tx.update(one_lost, before, ones[0])[0]])
            last, _ = tx.update(3 * ones, after, ones[0], mask=mask)
            kept = jax.tree.map(jnp.array_equal, before.channel, after.channel)
            found[name] = (first, last), nobody, after.skipped, jax.tree.leaves(kept)
        return found

    found = run(ones.at[2, 1].set(jnp.nan))
    for name, (means, nobody, skipped, kept) in found.items():
        wanted = np.array(PRESENT[name][1:])[:, None].repeat(3, 1)
        np.testing.assert_allclose(means, wanted, rtol=1e-15, err_msg=name)
        assert jnp.isnan(nobody).all(), name
        assert skipped.tolist() == [1, 1, 2, 1, 1, 1, 1, 1]
        assert all(kept), name


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_a_node_of_a_graph_sends_zeros_in_place_of_what_is_not_finite():
    w = dbo.topology.metropolis(dbo.topology.ring(N))
    tx = dbo.communicate(dbo.channels.exact(dbo.mixing.mixer(w)), axis_name=None)
    v = jnp.arange(float(N))[:, None]
    held, state = tx.update(v.at[3].set(jnp.inf), tx.init(v), v)
    np.testing.assert_allclose(
        held, (w @ v.at[3].set(0)).at[3].set(jnp.nan), atol=1e-15
    )
    assert state.skipped.tolist() == [0, 0, 0, 1, 0, 0, 0, 0]


def test_states_survive_serialisation_and_donation():
    transforms = {name: method(**HERE) for name, method in METHODS.items()}
    params, gradient = _params(), jax.tree.map(lambda a: a[:, 0], _gradients())

    @functools.partial(jax.jit, donate_argnums=0)
    @chex.assert_max_traces(1)
    def step(states):
        found = {}
        for name, tx in transforms.items():
            updates, state = tx.update(gradient, states[name][1], params)
            found[name] = updates, state
        return found

    start = jax.jit(
        lambda: {k: (params, tx.init(params)) for k, tx in transforms.items()}
    )
    states = step(start())
    saved = flax.serialization.to_bytes(states)
    wanted = jax.device_get(step(states))
    restored = flax.serialization.from_bytes(wanted, saved)
    chex.assert_trees_all_equal(jax.device_get(step(restored)), wanted)


def test_traffic_is_static_and_opens_what_was_saved():
    """Saved with pickle and flax when it was a named tuple."""
    sent = dbo.Traffic(12, 160, 1, 3)
    old = b"\x80\x02cdbojax.base\nTraffic\nq\x00(K\x0cK\xa0K\x01K\x03tq\x01\x81q\x02."
    assert pickle.loads(old) == pickle.loads(pickle.dumps(sent)) == sent
    dbo.communicate(dbo.channels.server(), **HERE)
    fields = {"message": 12, "total": 160, "rounds": 1, "down": 3}
    assert flax.serialization.to_state_dict(sent) == sent._asdict() == fields
    assert flax.serialization.from_state_dict(dbo.Traffic(), fields) == sent
    assert repr(sent) == "Traffic(message=12, total=160, rounds=1, down=3)"
    assert isinstance(sent, tuple)
    assert {sent: 1}[(12, 160, 1, 3)] == 1
    assert jax.tree.leaves(sent) == []
    assert jax.jit(lambda sent: sent._replace(down=sent.message))(sent).down == 12


def _stacked_methods():
    """Optimisers whose parameters have the worker axis."""
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
    exact, ef14 = dbo.channels.exact(mix), dbo.channels.ef14(TOP)
    choco = dbo.channels.choco(mix, TOP, 0.2)
    inner, outer = optax.inject_hyperparams(optax.adamw)(0.1), optax.sgd(0.7, 0.9)
    local = functools.partial(dbo.optim.local_updates, inner, outer, every=3)
    return {
        "graph": optax.chain(
            dbo.communicate(choco, axis_name=None), dbo.per_node(outer)
        ),
        "local": local(ef14),
        "local, fragments": local(ef14, fragments=[0, 1, 1]),
        "local, graph": local(exact),
    }


@pytest.mark.filterwarnings("ignore:`communicate` over gossip")
def test_functions_of_optax_tree_take_every_state():
    tree, params = optax.tree, _params()
    shared = {name: (method(**HERE), params) for name, method in METHODS.items()}
    copies = dbo.replicate(list(params.values()), N)
    stacked = {name: (tx, copies) for name, tx in _stacked_methods().items()}

    def results(tx, params, state):
        specs = tree.map_params(
            tx,
            lambda _, spec: spec,
            state,
            jax.tree.map(jnp.ndim, params),
            transform_non_params=lambda _: -1,
            is_leaf=lambda leaf: leaf is None,  # leaves of other fragments
        )
        assert jax.tree.leaves(specs)
        assert tree.get(state, "traffic").message > 0
        assert len(tree.get_all_with_path(state, "skipped")) == 1
        assert tree.size(state) > 0
        numbers = tree.norm(state), tree.sum(state), tree.max(state)
        assert all(number.shape == () for number in numbers)
        return {
            "set": tree.set(state, skipped=jnp.ones(N, jnp.int32)),
            "map_params": tree.map_params(tx, jnp.negative, state),
            "cast": tree.cast(state, jnp.float32),
            "zeros_like": tree.zeros_like(state),
            "add": tree.add(state, state),
            "scale": tree.scale(2, state),
            "where": tree.where(True, state, state),
        }

    for name, (tx, start) in (shared | stacked).items():
        state = jax.eval_shape(tx.init, start)
        found = jax.eval_shape(functools.partial(results, tx, start), state)
        for function, after in found.items():
            same = jax.tree.structure(after) == jax.tree.structure(state)
            assert same, (name, function)


def test_map_params_finds_what_is_like_the_parameters():
    """Memories and moments, but no counters and no keys."""
    tx, params = METHODS["cd_adam"](**HERE), jnp.zeros(3)
    state = tx.init(params)
    changed = optax.tree.map_params(tx, lambda leaf: leaf + 1, state)
    (sent, guard), (before, _) = changed, state
    for memory in (
        *sent.channel.channel,
        sent.channel.average,
        guard.inner_state[1].mu,
    ):
        np.testing.assert_array_equal(memory, jnp.ones_like(memory))
    np.testing.assert_array_equal(sent.key, before.key)
    assert sent.skipped.tolist() == [0] * N
    assert sent.traffic == before.traffic


@pytest.mark.parametrize("method", METHODS)
def test_memories_of_short_floats_are_long(method):
    tx, params = METHODS[method](**HERE), _params(jnp.bfloat16)
    gradients = jax.tree.map(lambda leaf: leaf[:, 0], _gradients())  # float64
    state = jax.eval_shape(tx.init, params)
    updates, after = jax.eval_shape(tx.update, gradients, state, params)
    chex.assert_trees_all_equal_shapes_and_dtypes((params, state), (updates, after))
    memories = {leaf.dtype for leaf in jax.tree.leaves(state) if leaf.ndim > 1}
    assert memories <= {jnp.dtype(name) for name in ("float32", "uint32", "bfloat16")}


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_nodes_with_parameters_of_their_own_step_by_themselves():
    w = dbo.topology.metropolis(dbo.topology.ring(N))
    channel = dbo.channels.exact(dbo.mixing.mixer(w))
    through = dbo.communicate(channel, axis_name=None)
    tx = optax.chain(through, dbo.per_node(optax.adam(0.1)))
    gradients, start = _gradients()["w"].swapaxes(0, 1), jnp.zeros((N, 4, 3))
    params, _ = jax.jit(functools.partial(_descend, tx))(start, gradients)
    mixed = jnp.einsum("ij,tjab->tiab", w, gradients)

    @functools.partial(jax.jit, static_argnums=1)
    @functools.partial(jax.vmap, in_axes=(1, None))
    def alone(gradients, optimizer):
        return _descend(optimizer, start[0], gradients)[0]

    np.testing.assert_allclose(params, alone(mixed, optax.adam(0.1)), rtol=1e-12)


def test_clip_on_the_workers_and_freeze_a_part():
    clip = dbo.per_node(optax.clip_by_global_norm(1.0), nodes=N)
    through = dbo.communicate(dbo.channels.ef14(TOP), **HERE)
    trained = optax.chain(clip, through, optax.sgd(1.0))
    labels = {"w": "train", "b": "keep", "s": "keep"}
    tx = optax.partition({"train": trained, "keep": dbo.optim.frozen()}, labels)
    params = _params()
    gradients = dbo.replicate(params, N)
    updates, state = tx.update(gradients, tx.init(params), params)
    w = params["w"] / jnp.linalg.norm(params["w"])
    np.testing.assert_allclose(updates["w"], -w * (w >= jnp.sort(w.ravel())[-2]))
    assert updates["b"].tolist() == [0] * 4
    assert updates["s"].shape == ()
    assert optax.tree.get(state, "traffic").message == 2 * 8 + 4


def test_random_numbers_differ_between_nodes_and_between_groups():
    zeros, noise = jnp.zeros((N, 3)), optax.add_noise(1.0, 0.0, 0)
    for tx, start in (
        (dbo.per_node(noise, nodes=N), zeros[0]),
        (dbo.per_node(noise), zeros),
    ):
        drawn, _ = tx.update(zeros, tx.init(start), zeros)
        assert len(np.unique(drawn)) == drawn.size
    tx = dbo.communicate(dbo.channels.server(RANDOM), **HERE)
    both = optax.partition({"a": tx, "b": tx}, {"a": "a", "b": "b"})
    params = dict.fromkeys("ab", jnp.ones(20))
    update = jax.jit(lambda v: both.update(v, both.init(params), params)[0])
    updates = update(dbo.replicate(params, N))
    assert updates["a"].tolist() != updates["b"].tolist()


def test_rates_that_would_climb_are_refused():
    for method in METHODS.values():
        if method.func is not _communicate:
            with pytest.raises(ValueError, match="`learning_rate` must be > 0"):
                method.func(jnp.array(-0.1), *method.args[1:], **HERE | method.keywords)
    tx, x = dbo.optim.ef21_sgdm(lambda count: 0.5 - count, TOP, **HERE), jnp.ones(2)
    first, state = tx.update(jnp.ones((N, 2)), tx.init(x), x)
    assert first.tolist() == [-0.5, -0.5]
    assert jnp.isnan(tx.update(jnp.ones((N, 2)), state, x)[0]).all()
    for settings in ({"b1": 1.0}, {"b2": -0.5}, {"eps": 0.0}, {"weight_decay": -1.0}):
        for method in ("cd_adam", "one_bit"):
            with pytest.raises(ValueError, match=next(iter(settings))):
                METHODS[method](**HERE | settings)
    with pytest.raises(ValueError, match="1 - momentum"):
        dbo.optim.powersgd(0.1, 1, 1.5, **HERE)


def test_misfits_are_refused():
    with pytest.raises(ValueError, match=r"number of workers, e.g. `nodes="):
        dbo.optim.cd_adam(0.1, SIGN).init(_params())
    with pytest.raises(ValueError, match="`ef21` needs a contraction"):
        dbo.optim.cd_adam(0.1, RANDOM, **HERE)
    with pytest.raises(ValueError, match=r"positive integer .* of dense steps"):
        dbo.optim.one_bit_adam(0.1, 0, **HERE)
    params, tx = jnp.ones((4, 6)), dbo.communicate(dbo.channels.server(), **HERE)
    state = jax.eval_shape(tx.init, params)
    with pytest.raises(ValueError, match=r"per worker, \(8, 4, 6\); got \(4, 6\)"):
        tx.update(params, state, params)
    with pytest.raises(ValueError, match=r"of 8 workers .*\[\(3, 4, 6\)\].*`nodes`"):
        tx.update(jnp.ones((3, 4, 6)), state)
