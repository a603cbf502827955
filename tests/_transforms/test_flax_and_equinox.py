"""Training loops around `communicate`, in the ways that people set them up.

A small network trains with frozen weights. One worker fails in one step, and the run is
saved and restored in the middle. The result is that of a plain loop over the workers.
"""

import collections
import functools
import re
import types

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import dbojax as dbo
from dbojax.testing import wire
from tests.reference.gossip import top_k_bytes

N, STEPS, FAILS, KEPT = 8, 6, 1, 10
MESH, FINITE = dbo.mesh(N), dbo.Participation(None, N)
WITHIN = re.compile(r"replica_groups=(\[4,2\]<=\[8\]|\{\{0,1\})|=\{\{(0,1|1,0)\}")
LABELS = {"embed": "freeze", "hidden": "train", "out": "train"}
# The first axis of `out` has as many entries as there are workers.
SHAPES = {"embed": (5, 6), "hidden": (6, 8), "out": (8, 2)}


def loss(params, batch):
    inputs, targets = batch
    hidden = jnp.tanh(jnp.tanh(inputs @ params["embed"]) @ params["hidden"])
    return jnp.mean((hidden @ params["out"] - targets) ** 2)


def data():
    """Parameters, and batches ``(steps, n, ...)`` with one infinite target."""
    rng = np.random.default_rng(0)
    params = {k: jnp.asarray(rng.normal(size=shape)) for k, shape in SHAPES.items()}
    inputs, targets = (
        rng.normal(size=(STEPS, N, 4, 5)),
        rng.normal(size=(STEPS, N, 4, 2)),
    )
    targets[FAILS, 3, 0, 0] = np.inf
    return params, (inputs, targets)


def top(v):
    """Keep the largest entries, in NumPy."""
    out, kept = np.zeros_like(v), np.argsort(-np.abs(v), kind="stable")[:KEPT]
    out[kept] = v[kept]
    return out


def plain(gradient, compressed):
    """Adam on the mean gradient of the workers that are finite, without the package.

    Compressed workers send differences to what they sent before (EF21).
    """
    params, (inputs, targets) = data()
    parts, adam = ("hidden", "out"), optax.adam(0.1)
    trained = {k: params[k] for k in parts}
    state, memory, mean = adam.init(trained), np.zeros((N, 64)), np.zeros(64)
    for x, y in zip(inputs, targets, strict=True):
        pairs = zip(x, y, strict=True)
        found = [gradient(trained | {"embed": params["embed"]}, b) for b in pairs]
        rows = [np.concatenate([g[k].ravel() for k in parts]) for g in found]
        rows = np.array(rows, float)
        fine = np.isfinite(rows).all(1)
        assert fine.sum() >= N - 1
        if compressed:
            for i in np.flatnonzero(fine):
                sent = top(rows[i] - memory[i])
                memory[i], mean = memory[i] + sent, mean + sent / N
        else:
            mean = rows[fine].mean(0)
        hidden, out = np.split(mean, [48])
        update = {"hidden": hidden.reshape(6, 8), "out": out.reshape(8, 2)}
        update, state = adam.update(jax.tree.map(jnp.asarray, update), state, trained)
        trained = optax.apply_updates(trained, update)
    return trained | {"embed": params["embed"]}


def optimiser(channel, **place):
    trained = optax.chain(dbo.communicate(channel, **place), optax.adam(0.1))
    parts = {"train": trained, "freeze": dbo.optim.frozen()}
    return optax.partition(parts, LABELS)


def per_worker(gradient, tx):
    """One step on stacked batches."""

    def step(params, state, batch):
        gradients = jax.vmap(gradient, (None, 0))(params, batch)
        updates, state = tx.update(gradients, state, params, mask=FINITE)
        return optax.apply_updates(params, updates), state

    return step


def stacked(gradient, channel):
    tx = optimiser(channel, nodes=N, axis_name=None)
    return tx, per_worker(gradient, tx), None


def spread(gradient, channel):
    tx = optimiser(channel, nodes=N, mesh=MESH)
    return tx, per_worker(gradient, tx), MESH


def apart(gradient, channel):
    """In `shard_map`, where each worker has its own gradient."""
    tx = optimiser(channel, nodes=N, mesh=MESH)
    split = dbo.optim.specs(tx, data()[0])

    @functools.partial(
        jax.shard_map,
        mesh=MESH,
        in_specs=(jax.P(), split, jax.P("nodes")),
        out_specs=(jax.P(), split),
        check_vma=False,
    )
    def step(params, state, batch):
        gradients = gradient(params, jax.tree.map(lambda a: a[0], batch))
        updates, state = tx.update(gradients, state, params, mask=FINITE)
        return optax.apply_updates(params, updates), state

    return tx, step, MESH


def model_axis(gradient, channel):
    """Four devices along the workers, two along the weights."""
    mesh = dbo.mesh(4, model=2)
    tx = optimiser(channel, nodes=N, mesh=mesh)
    return tx, per_worker(gradient, tx), mesh


def accumulated(gradient, channel):
    """Two batches per worker and exchange."""

    def halves(params, batch):
        parts = jax.tree.map(lambda a: a.reshape(2, 2, *a.shape[1:]), batch)
        gradients = jax.lax.map(functools.partial(gradient, params), parts)
        return jax.tree.map(lambda a: a.mean(0), gradients)

    return spread(halves, channel)


def short(params, batch):
    """Gradients in bfloat16 of parameters in float64."""
    params, batch = jax.tree.map(lambda a: a.astype(jnp.bfloat16), (params, batch))
    return jax.grad(loss)(params, batch)


def mixed(gradient, channel):
    del gradient
    return spread(short, channel)


SETUPS = [stacked, spread, apart, model_axis, accumulated, mixed]
CHANNELS = {
    "dense": dbo.channels.server(),
    "compressed": dbo.channels.ef21(dbo.compressors.top_k(KEPT)),
}


def train(step, params, state, batches, steps):
    for t in steps:
        params, state = step(params, state, jax.tree.map(lambda a, t=t: a[t], batches))
    return params, state


def placed(setup, tx, mesh):
    """Start and batches where the set-up expects them."""
    params, batches = jax.tree.map(jnp.asarray, data())
    state = tx.init(params)
    if mesh is None:
        return (params, state), batches
    shards = jax.NamedSharding(mesh, jax.P(None, "nodes"))
    whole = {k: jax.P() for k in SHAPES}
    if setup is model_axis:
        whole |= {"hidden": jax.P(None, "model"), "out": jax.P("model")}
    specs = whole, dbo.optim.specs(tx, params)
    shardings = jax.tree.map(lambda spec: jax.NamedSharding(mesh, spec), specs)
    return jax.device_put((params, state), shardings), jax.device_put(batches, shards)


@pytest.mark.slow
@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.parametrize("setup", SETUPS)
def test_loops_end_where_the_plain_loop_does(setup, channel, tmp_path):
    gradient = jax.jit(short if setup is mixed else jax.grad(loss))
    tx, step, mesh = setup(jax.grad(loss), CHANNELS[channel])
    start, batches = placed(setup, tx, mesh)
    step = jax.jit(step)
    through = train(step, *start, batches, range(STEPS))
    middle = train(step, *start, batches, range(3))
    with ocp.CheckpointManager(tmp_path) as manager:
        manager.save(3, args=ocp.args.StandardSave(middle))
        manager.wait_until_finished()
        restored = manager.restore(3, args=ocp.args.StandardRestore(start))
    again = train(step, *restored, batches, range(3, STEPS))
    jax.tree.map(np.testing.assert_array_equal, through, again)

    params, state = jax.device_get(through)
    wanted = plain(gradient, channel == "compressed")
    for name in SHAPES:
        np.testing.assert_allclose(params[name], wanted[name], rtol=0, atol=1e-9)
    assert optax.tree.get(state, "skipped").tolist() == [0, 0, 0, 1, 0, 0, 0, 0]

    traffic = optax.tree.get(state, "traffic")
    packed = top_k_bytes(KEPT, 64)
    assert traffic.message == (packed if channel == "compressed" else 8 * 64)
    if mesh is None:
        return
    batch = jax.tree.map(lambda a: a[0], batches)
    program = step.lower(*start, batch).compile().as_text().splitlines()
    # Leave out what two devices exchange that hold parts of one model.
    lines = [line for line in program if not WITHIN.search(line)]
    sent = wire(types.SimpleNamespace(as_text=lambda: "\n".join(lines)))
    devices, parts = mesh.shape["nodes"], mesh.size // mesh.shape["nodes"]
    if setup is apart:  # two flags tell all devices whether the step is void
        sent = collections.Counter(sent)
        sent["all-reduce"] -= 2 * (devices - 1) * 8
        sent = {kind: size for kind, size in sent.items() if size}
    if channel == "compressed":
        assert sent == {"all-gather": parts * (devices - 1) * N * traffic.message}
    else:  # and the number of workers that are present
        value = traffic.message + parts * 8
        assert sent == {"all-reduce": 2 * (devices - 1) * value}


HERE = {"nodes": N, "axis_name": None}
SIGN, TOP = dbo.compressors.sign(), dbo.compressors.top_k(2)
EF21 = dbo.channels.ef21(TOP, TOP)
OPTIMISERS = {
    "cd_adam": (functools.partial(dbo.optim.cd_adam, compressor=SIGN), ()),
    "one_bit": (functools.partial(dbo.optim.one_bit_adam, freeze=2), ("freeze",)),
    "powersgd": (
        functools.partial(dbo.optim.powersgd, rank=1),
        ("rank",),
    ),
    "ef_sgd": (functools.partial(dbo.optim.ef_sgd, compressor=SIGN), ()),
    "ef21_sgdm": (functools.partial(dbo.optim.ef21_sgdm, compressor=TOP), ()),
}


def test_frozen_parameters_keep_their_shape_and_cost_nothing():
    params = {"w": jnp.ones((3, 2)), "b": jnp.zeros(2), "calls": jnp.array(3)}
    gradients = dbo.replicate(params, N)
    train = optax.chain(dbo.communicate(dbo.channels.server(), **HERE), optax.sgd(1.0))
    still = dbo.optim.frozen()
    trained = {"w": False, "b": True, "calls": False}
    frozen = jax.tree.map(lambda a: not a, trained)

    def parts(names):
        labels = {name: "train" if name in names else "freeze" for name in params}
        return optax.partition({"train": train, "freeze": still}, labels)

    masked = optax.chain(optax.masked(train, trained), optax.masked(still, frozen))
    cases = {names: parts(names) for names in ("", "w", "wb")} | {"b": masked}
    for names, tx in cases.items():
        state = tx.init(params)
        updates, _ = tx.update(gradients, state, params)
        after = optax.apply_updates(params, updates)
        for name, value in params.items():
            wanted = 0 * value if name in names else value
            np.testing.assert_array_equal(after[name], wanted, strict=True)
        traffic = optax.tree.get(state, "traffic", dbo.Traffic())
        assert traffic.message == sum(params[name].nbytes for name in names)


def test_what_would_go_wrong_in_silence_is_refused():
    """Programs that would hang, sum the gradients or forget memories."""
    params, gradients = jnp.ones(6), jnp.ones((N, 6))
    tx = dbo.communicate(EF21, **HERE)

    def refused(text, tx, gradients=gradients, params=params):
        state = jax.eval_shape(tx.init, jnp.ones(6))
        with pytest.raises(ValueError, match=text):
            jax.eval_shape(tx.update, gradients, state, params)

    refused("Average the gradients of several batches", optax.MultiSteps(tx, 2))
    refused("Pass `params` to `update`", tx, gradients.astype(jnp.bfloat16), None)
    refused(r"jax.vmap\(jax.grad\(loss\)", tx, params)

    def inside(tx, start, split, check_vma=False):
        state = jax.eval_shape(start, params)
        step = jax.shard_map(
            lambda gradient, state: tx.update(gradient[0], state, params),
            mesh=MESH,
            in_specs=(jax.P("nodes"), split),
            out_specs=(jax.P(), split),
            check_vma=check_vma,
        )
        return jax.eval_shape(step, gradients, state)

    tx = dbo.communicate(EF21, nodes=N, mesh=MESH)
    split = dbo.optim.specs(tx, params)
    inside(tx, tx.init, split)
    with pytest.raises(ValueError, match=r"`dbo.optim.specs\(tx, params, axis_name\)`"):
        inside(tx, tx.init, jax.P())
    with pytest.raises(ValueError, match=r"check_vma=False.*sums the gradients"):
        inside(tx, tx.init, split, check_vma=True)


def test_labels_from_shapes_are_refused():
    """`optax.partition` would ask for the labels of stacked updates."""
    params = {"w": jnp.ones((2, 2)), "b": jnp.ones(2)}

    def labels(tree):
        return jax.tree.map(lambda a: "matrix" if a.ndim > 1 else "vector", tree)

    for channel in (dbo.channels.server(), EF21):
        tx = dbo.communicate(channel, **HERE)
        for parts in (labels, labels(params)):
            both = optax.partition({"matrix": tx, "vector": tx}, parts)
            update, state = (
                functools.partial(jax.eval_shape, both.update),
                both.init(params),
            )
            if parts is labels:
                with pytest.raises(ValueError, match="a tree of labels"):
                    update(dbo.replicate(params, N), state, params)
            else:
                update(dbo.replicate(params, N), state, params)


def test_specs_name_the_memories_of_workers():
    """Also where a shared parameter is as long as there are workers."""
    params, workers = jnp.ones((N, 3)), jax.P("nodes")
    smooth = dbo.channels.smoothed(EF21, 0.5)
    through = optax.chain(dbo.communicate(smooth, nodes=N), optax.adam(0.1))
    (state, (adam, _)), same = dbo.optim.specs(through, params), jax.P()
    assert (state.key, state.skipped, adam.mu) == (same, workers, same)
    assert state.channel[:2] == (workers, workers)
    assert state.channel.channel == (workers, same, same)
    state = dbo.optim.specs(dbo.optim.powersgd(0.1, 1, nodes=N), params)[0]
    assert (state.residual, state.q, state.steps) == ((workers,), (same,), same)
    state = dbo.optim.specs(dbo.optim.one_bit_adam(0.1, 1, nodes=N), params)[0]
    assert (state.mu, state.channel) == (same, (workers, (), same))


@pytest.mark.parametrize("rank", [1, 2])
def test_powersgd_trains_on_after_a_gradient_of_zero(rank):
    x = jnp.zeros((4, 3))
    gradient = jnp.outer(jnp.array([0.0, 1, 2, 1]), jnp.array([1.0, 2, 3]))
    tx = dbo.optim.powersgd(1.0, rank, nodes=2, axis_name=None)

    @jax.jit
    def total(first):
        def step(state, gradient):
            updates, state = tx.update(jnp.stack([gradient] * 2), state, x)
            return state, updates

        gradients = jnp.stack([first, *[gradient] * 50])
        return jnp.abs(jax.lax.scan(step, tx.init(x), gradients)[1].sum(0)).max()

    np.testing.assert_allclose([total(0 * x), total(gradient)], [300, 306], rtol=1e-9)


def test_short_floats_do_not_overflow_inside():
    """Values near the largest float16, 65504, on one device and on eight."""
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
    few = dbo.compressors.scaled(dbo.compressors.random_k(0.01))
    block = dbo.compressors.scaled(dbo.compressors.random_block(0.01))
    value, key = jnp.full(1000, 1000.0, jnp.float16), jax.random.key(0)
    for compressor in (few, block, dbo.compressors.multi_step(block, 1)):
        sent = compressor.decompress(compressor.compress(key, value), value)
        assert set(sent.tolist()) == {0.0, 1000.0}
    repeated = dbo.compressors.multi_step(dbo.compressors.random_k(0.1), 3)
    assert jnp.isfinite(repeated.decompress(repeated.compress(key, value), value)).all()

    whole = dbo.compressors.identity()
    channels = {
        "server": dbo.channels.server(),
        "ef21": EF21,
        "exact": dbo.channels.exact(ring),
        "half": dbo.channels.exact(ring, 0.5),
        "choco": dbo.channels.choco(ring, whole, 1.0),
        "links": dbo.channels.choco_links(ring, whole, 1.0),
    }
    apart = jnp.tile(jnp.array([40000.0, -40000.0], jnp.float16), N // 2)[:, None]
    same = jnp.full((N, 1), 60000.0, jnp.float16)
    wanted = dict.fromkeys(channels, -40000 / 3) | {"half": 40000 / 3}
    wanted |= {"server": 60000.0, "ef21": 60000.0}

    @jax.jit
    def first(apart, same):
        found = {}
        for name, channel in channels.items():
            v = same if channel.kind == "server" else apart
            held, _, _ = channel.send(key, v, channel.init(dbo.nodes.zeros(v)))
            found[name] = held[0, 0]
        return found

    for place in (lambda v: v, lambda v: dbo.place(v, MESH)):
        found = jax.device_get(first(place(apart), place(same)))
        for name, value in found.items():
            assert value.dtype == np.float16
            assert value == pytest.approx(wanted[name], rel=2e-3), name


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMISERS)
def test_optimisers_survive_failures_and_new_learning_rates(name):
    """Steps without any finite gradient change nothing."""
    make, static = OPTIMISERS[name]
    x = jnp.ones((4, 3))
    gradients = jax.random.normal(jax.random.key(0), (4, N, 4, 3))
    plain = make(0.1, **HERE)
    inject = optax.inject_hyperparams(make.func, static_args=static)
    injected = inject(learning_rate=0.1, **make.keywords, **HERE)
    warm_up = optax.linear_schedule(0.0, 0.1, 5)
    inject(learning_rate=warm_up, **make.keywords, **HERE).init(x)

    def end(tx, gradients):
        state, update, updates = tx.init(x), jax.jit(tx.update), []
        for gradient in gradients:
            found, state = update(gradient, state, x)
            updates.append(found)
        return updates, state

    wanted, _ = end(plain, gradients)
    lost = jnp.full_like(gradients[0], jnp.nan)
    found, state = end(plain, [lost, gradients[0], lost, lost, *gradients[1:]])
    assert optax.tree.get(state, "skipped").tolist() == [3] * N
    assert not np.any([found[0], found[2], found[3]])
    np.testing.assert_allclose([found[1], *found[4:]], wanted, rtol=1e-12)

    def short(rate, x, gradient):
        tx = make(rate, **HERE)
        return tx.update(gradient, tx.init(x), x)[0]

    parts = (part.astype(jnp.bfloat16) for part in (x, gradients[0]))
    assert jax.eval_shape(short, jnp.float32(0.1), *parts).dtype == jnp.bfloat16

    again, state = end(injected, gradients)
    np.testing.assert_allclose(again, wanted, rtol=1e-12)
    state.hyperparams["learning_rate"] *= 0
    still = not injected.update(gradients[0], state, x)[0].any()
    assert still or name == "ef_sgd"  # its residual is in units of earlier steps


def test_loops_of_flax():
    """`TrainState` and `nnx.Optimizer` take gradients of all workers."""
    tx = optax.chain(dbo.communicate(EF21, **HERE), optax.adam(0.1))
    batch = jax.random.normal(jax.random.key(0), (N, 5, 2))
    dense, model = flax.linen.Dense(3), nnx.Linear(2, 3, rngs=nnx.Rngs(0))
    start = {"kernel": model.kernel[...], "bias": model.bias[...]}
    linen = TrainState.create(apply_fn=dense.apply, params=start, tx=tx)
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    def square(params, batch):
        return jnp.sum(dense.apply({"params": params}, batch) ** 2)

    def same(model, batch):
        return jnp.sum(model(batch) ** 2)

    for _ in range(3):
        gradients = jax.vmap(jax.grad(square), (None, 0))(linen.params, batch)
        linen = linen.apply_gradients(grads=gradients)
        slopes = nnx.vmap(nnx.grad(same), in_axes=(None, 0))(model, batch)
        optimizer.update(model, slopes)
    assert not np.allclose(start["kernel"], linen.params["kernel"])
    np.testing.assert_allclose(model.kernel[...], linen.params["kernel"], rtol=1e-6)
