"""A server whose chunks lie with the workers: its results, bytes and checkpoints."""

import functools
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.cd_adam import in_chunks as _in_chunks

C, K = dbo.channels, dbo.compressors
N = 8
SHAPES = {
    "a": (17,),
    "b": (3, 40, 20),
    "c": (),
    "d": (0, 3),
    "e": (33, 50),
    "f": (9, 2),
}


def drawn(*front, seed=0, shapes=SHAPES):
    rng = np.random.default_rng(seed)
    return {k: jnp.array(rng.standard_t(3, (*front, *s))) for k, s in shapes.items()}


def collectives(compiled):
    kinds = "all-gather|all-reduce|all-to-all|collective-permute"
    return sorted(re.findall(rf" ({kinds})\(", compiled.as_text()))


def assert_same(ours, whole):
    """Rows of a server add up to its whole state."""
    added = jax.tree.map(
        lambda a, b: a.sum(0) if a.ndim > b.ndim else a, *jax.device_get((ours, whole))
    )
    chex.assert_trees_all_close(added, whole, rtol=1e-9, atol=1e-11)


MASKS = np.array([[1] * N, [1, 0, 1, 1, 0, 1, 1, 0], [0] * N, [1] * N], bool)
CHANNELS = {
    "ef14": lambda: C.ef14(
        K.blockwise(3, 64, rotate=False),
        K.blockwise(2, 32, rotate=False),
        per_sender=True,
        chunks=True,
    ),
    "ef21": lambda: C.ef21(K.blockwise(2, 64), K.blockwise(4, 32), chunks=True),
    "stateless": lambda: C.server(K.blockwise(4, 64), K.cast(jnp.bfloat16)),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "devices"), [("ef14", 8), ("ef21", 4), ("stateless", 8)]
)
def test_chunks_give_the_results_of_one_server_for_two_messages(name, devices, key):
    channel, mesh = CHANNELS[name](), dbo.mesh(N, devices=jax.devices()[:devices])

    @jax.jit
    def rounds(v, state):
        def one(state, mask):
            rows = dbo.nodes.without_absent(dbo.Participation(mask, N), v)
            finite = dbo.Participation(None, N)
            means, state, traffic = channel.send(key, rows, state, mask=finite)
            return state, (means, traffic)

        return jax.lax.scan(one, state, MASKS)

    v, known, init = drawn(N), drawn(N, seed=1), jax.jit(channel.init)
    v["e"] = v["e"].at[2, 5, 5].set(jnp.nan)  # in one chunk, but absent from all
    given = dbo.place(v, mesh), init(dbo.place(known, mesh))
    compiled = rounds.lower(*given).compile()
    _, (means, traffic) = whole = rounds(v, init(known))
    assert np.isfinite(means["e"]).all((1, 2, 3)).tolist() == MASKS.any(1).tolist()
    assert_same(compiled(*given), whole)
    assert collectives(compiled) == ["all-gather", "all-to-all"]
    assert sum(dbo.testing.wire(compiled).values()) < 1.1 * len(MASKS) * traffic.total


@pytest.mark.parametrize(("name", "devices"), [("ef14", 8), ("ef21", 4)])
def test_serve_gets_the_whole_mean_of_a_server_in_chunks(name, devices, key):
    channel, mesh = CHANNELS[name](), dbo.mesh(N, devices=jax.devices()[:devices])

    def normalized(mean):  # each entry depends on all chunks
        assert jax.tree.map(jnp.shape, mean) == SHAPES
        return optax.tree.scale(1 / optax.tree.norm(mean), mean)

    send = jax.jit(functools.partial(channel.send, key, serve=normalized))
    v, known, init = drawn(N), drawn(N, seed=1), jax.jit(channel.init)
    in_chunks, whole = init(dbo.place(known, mesh)), init(known)
    assert jax.tree.map(jnp.shape, in_chunks) != jax.tree.map(jnp.shape, whole)
    assert_same(send(dbo.place(v, mesh), in_chunks), send(v, whole))


def test_chunks_are_refused_where_they_cannot_work():
    with pytest.raises(ValueError, match="can be cut"):
        C.ef21(K.top_k(0.1), chunks=True)
    with pytest.raises(ValueError, match="can be cut"):
        C.ef14(K.blockwise()._replace(decompress=lambda p, like: like), chunks=True)
    with pytest.raises(ValueError, match="can be cut"):
        dbo.optim.cd_adam_plus(optax.adam(0.1), K.sign(), nodes=N, chunks=True)
    plus = functools.partial(
        dbo.algorithms.ef_soba_plus, regression()[0], 9, chunks=True
    )
    with pytest.raises(ValueError, match="can be cut"):
        plus(compressor=K.sign())
    with pytest.raises(ValueError, match="no server"):
        plus(graph=dbo.topology.ring(N))
    channel = C.smoothed(CHANNELS["ef21"](), 0.5)
    with pytest.raises(ValueError, match="whole state"):
        dbo.optim.local_updates(optax.sgd(1.0), optax.sgd(1.0), channel, every=2)


def test_only_optimizers_that_keep_entries_apart_are_cut():
    params, rate = {"a": jnp.ones((3, 3)), "b": jnp.ones((3, 3))}, 0.1
    groups = {"a": optax.adam(rate), "b": optax.sgd(rate, 0.9)}
    apart = [
        optax.adamw(optax.cosine_decay_schedule(rate, 9), mask={"a": True, "b": False}),
        optax.inject_hyperparams(optax.adam)(rate),
        optax.chain(optax.clip(1.0), optax.lion(rate), optax.keep_params_nonnegative()),
        optax.partition(groups, {"a": "a", "b": "b"}),
        *(make(rate) for make in (optax.sgd, optax.amsgrad, optax.adagrad)),
        optax.adan(rate),
        optax.chain(optax.clip_by_global_norm(1.0), optax.adam(rate)),
    ]
    others = [
        optax.chain(optax.adam(rate), optax.clip_by_global_norm(1.0)),
        optax.stateless_with_tree_map(lambda g, _: g / jnp.sum(g**4)),
        optax.stateless_with_tree_map(lambda g, _: g / jnp.sum(g**2, 0)[None]),
        optax.GradientTransformation(  # a sum that is there to be read
            optax.tree.zeros_like, lambda g, total, p: (g, optax.tree.add(total, p))
        ),
        optax.stateless(lambda g, _: {"a": g["a"] + g["b"], "b": g["b"]}),
        optax.stateless(lambda g, _: {"a": g["b"], "b": g["a"]}),
        optax.stateless_with_tree_map(lambda g, _: g.T),
        optax.contrib.schedule_free_adamw(rate),
        optax.contrib.reduce_on_plateau(),
        *(make(rate) for make in (optax.lamb, optax.novograd, optax.ema)),
    ]
    found = [bool(_in_chunks.split_of(tx, params)) for tx in apart + others]
    assert found == [True] * len(apart) + [False] * len(others)


@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
def test_clipping_by_the_global_norm_costs_few_bytes_and_changes_no_result():
    shapes = SHAPES | {"g": (200, 150)}
    adam = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1))
    params, gradients = drawn(shapes=shapes), drawn(N, seed=1, shapes=shapes)
    results = []
    for mesh in None, dbo.mesh(N):
        tx = dbo.optim.cd_adam_plus(adam, nodes=N, mesh=mesh, chunks=True)
        given = gradients, tx.init(params), params
        given = dbo.place(given, mesh) if mesh else given
        update = jax.jit(tx.update).lower(*given).compile()
        results.append(update(*given))
    assert_same(results[1], results[0])
    mu, traffic = (optax.tree.get(results[0][1], name) for name in ("mu", "traffic"))
    np.testing.assert_allclose(optax.tree.norm(mu), 0.1)
    assert sum(dbo.testing.wire(update).values()) < 1.15 * traffic.total


def test_an_optimizer_that_cannot_be_split_gets_one_warning():
    params, place = jnp.ones((64, 64)), {"nodes": N, "mesh": dbo.mesh(N)}
    whole = jax.eval_shape(
        dbo.optim.cd_adam_plus(optax.lamb(0.1), **place).init, params
    )
    tx = dbo.optim.cd_adam_plus(optax.lamb(0.1), chunks=True, **place)
    with pytest.warns(UserWarning, match=r"4\.\d times what `Traffic`.*AdamW") as seen:
        states = [jax.eval_shape(lambda: tx.init(params)) for _ in range(2)]
    assert len(seen) == 1
    chex.assert_trees_all_equal_shapes(whole, *states)


@pytest.mark.parametrize("devices", [1, N])
def test_within_one_process_a_state_has_the_shapes_of_one_device(devices):
    problem, x, y, _ = regression()
    mesh = dbo.mesh(N, devices=jax.devices()[:devices])
    method = dbo.algorithms.ef_soba_plus(problem, 10)
    alone, meshed = (
        dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=N, mesh=m) for m in (None, mesh)
    )
    chex.assert_trees_all_equal_shapes(
        jax.eval_shape(lambda: (alone.init(x), method.init(*dbo.replicate((x, y), N)))),
        jax.eval_shape(lambda: (meshed.init(x), dbo.start(method, x, y, mesh, N))),
    )
    shapes, placed = jax.eval_shape(lambda: x), dbo.place(x, mesh, N)
    assert dbo.optim.specs(alone, shapes) == dbo.optim.specs(alone, placed)


def loss(x, y, batch):
    return optax.tree.norm(optax.tree.sub(y, batch), squared=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
def test_cd_adam_plus_continues_between_a_mesh_and_one_device(key, tmp_path):
    adam = optax.chain(optax.add_decayed_weights(0.1), optax.adam(0.1))
    tx, mesh = dbo.optim.cd_adam_plus(adam, nodes=N, chunks=True), dbo.mesh(N)
    method = dbo.algorithms.single_level(dbo.Problem(loss, loss), tx)
    y, data = drawn(), drawn(N, seed=1)
    data = jax.tree.map(lambda a: a.at[3].set(jnp.nan), data)  # an absent worker
    alone = method.init((), dbo.replicate(y, N)), data
    spread = dbo.start(method, (), y, mesh, n=N), dbo.place(data, mesh)

    def run(given, steps, name):
        options = {"every": 2, "stop_on_nonfinite": False}
        return dbo.run(
            method, key, *given, steps, checkpoint=tmp_path / name, **options
        )

    for steps, given in ((2, alone), (4, spread), (6, alone), (8, spread)):
        state, _ = run(given, steps, "moving")
    assert_same(state, run(alone, 8, "staying")[0])
    chex.assert_trees_all_equal_shapes(optax.tree.get(state.optimizer, "mu"), data)
    chex.assert_tree_all_finite(state.y)


@pytest.mark.slow
def test_the_specs_of_a_shard_map_follow_the_chunks():
    tx, mesh = (
        dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=N, chunks=True),
        dbo.mesh(N),
    )
    params, gradients = (drawn(*n, shapes={0: (64, 64)})[0] for n in ((), (N,)))
    placed = dbo.place(params, mesh, N)
    specs = dbo.optim.specs(tx, placed)
    update = jax.shard_map(
        lambda g, state: tx.update(g[0], state),
        mesh=mesh,
        in_specs=(jax.P("nodes"), specs),
        out_specs=(jax.P(), specs),
        check_vma=False,
    )
    state = tx.init(placed)
    assert optax.tree.get(state, "mu").shape == gradients.shape
    assert_same(
        jax.jit(update)(gradients, state), tx.update(gradients, tx.init(params))
    )


def regression():
    def upper(x, y, batch):
        return jnp.sum((x["e"] - batch["e"]) ** 2) + jnp.sum((y - 1) ** 2)

    def lower(x, y, batch):
        return jnp.sum((y - (x["b"] * batch["b"]).sum(0)) ** 2)

    return dbo.Problem(upper, lower), drawn(), jnp.zeros((40, 20)), drawn(N, seed=1)


def without_metrics(method, *given):
    return jax.jit(lambda *a: method.step(*a)[0]).lower(*given).compile()


def test_ef_soba_plus_has_two_collectives_and_the_iterates_of_one_device(key):
    problem, x, y, data = regression()
    method, mesh = (
        dbo.algorithms.ef_soba_plus(problem, 10, participants=5, chunks=True),
        dbo.mesh(N),
    )
    start = dbo.start(method, x, y, mesh, n=N), dbo.place(data, mesh)
    ends = []
    for state, batch in (method.init(*dbo.replicate((x, y), N)), data), start:
        step = without_metrics(method, key, state, batch)
        for t in range(9):
            state = jax.device_put(state, step.input_shardings[0][1])
            state = step(jax.random.fold_in(key, t), state, batch)
        ends.append(state)
    assert np.abs(ends[0].x["e"][0] - x["e"]).max() > 0.01
    assert ends[1].strategies["z"].server.shape == (N, *y.shape)
    assert_same(ends[1], ends[0])
    assert collectives(step) == ["all-gather", "all-to-all"]


SIZES = {"upper_step": 0.1, "lower_step": 0.1}
RING = SIZES | {"graph": dbo.topology.ring(N), "compressor": K.sign()}
HALF = K.cast(jnp.bfloat16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "count"),
    [
        ("soba", SIZES | {"channel": C.server()}, 1),
        ("soba", SIZES | {"channel": C.server(HALF, HALF, chunks=True)}, 2),
        ("ef_soba", SIZES | {"compressor": K.sign(), "clip": 9.0}, 1),
        ("c2dfb", RING, 4),  # to the left and to the right, for x and in a loop
    ],
)
def test_the_variables_of_a_round_share_their_collectives(name, options, count, key):
    task, mesh = dbo.tasks.quadratic(n=N, dx=9, dy=10), dbo.mesh(N)
    method = getattr(dbo.algorithms, name)(task.problem, **options)
    state = dbo.start(method, task.x0, task.y0, mesh, n=N)
    step = without_metrics(method, key, state, dbo.place(task.batch, mesh))
    assert len(collectives(step)) == count
