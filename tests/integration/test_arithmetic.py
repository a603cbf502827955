"""One rule for dtypes, integers and infinities, in channels and aggregations."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

C, P, T = dbo.channels, dbo.compressors, dbo.topology
DTYPES = ("float16", "bfloat16", "float32")


def values(seed):
    """A leaf of each dtype; a sum of two float16 values may overflow."""
    entries = [*np.random.default_rng(seed).normal(size=62), 6e4, 0]
    return {dtype: jnp.asarray(entries, dtype) for dtype in DTYPES}


def assert_unchanged(after, before, name=""):
    """Exactly in half precision; in float32 up to the bound for a sum of 100."""
    chex.assert_trees_all_equal_dtypes(after, before)
    for dtype in DTYPES:
        got, expected = (np.asarray(tree[dtype], float) for tree in (after, before))
        rtol = 100 * 2.0**-24 if dtype == "float32" else 0
        np.testing.assert_allclose(got, expected, rtol, err_msg=f"{name}, {dtype}")


def gossip(n):
    mix = dbo.mixing.mixer(T.metropolis(T.erdos_renyi(n, min(1, 8 / n), n)))
    lossy = dbo.mixing.lossy(mix, 0.3)
    return {
        "exact": C.exact(mix, 0.7),
        "complete": C.exact(dbo.mixing.mixer(T.uniform(T.complete(n)))),
        "lossy": C.exact(lossy),
        "choco": C.choco(mix, P.top_k(2), 0.3),
        "choco_links": C.choco_links(lossy, P.top_k(2), 0.3),
    }


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 30])
def test_equal_values_stay_equal_under_every_channel(n, key):
    whole = P.top_k(1.0)
    channels = gossip(n) | {
        "server": C.server(),
        "chunks": C.server(chunks=True),
        "chunks with a downlink": C.server(downlink=whole, chunks=True),
        "ef14": C.ef14(whole, per_sender=True),
        "ef21": C.smoothed(C.ef21(P.top_k(2), P.top_k(2)), 0.3),
        "diana": C.diana(P.random_k(0.5), rate=0.5, gain=None),
    }
    rows, some = dbo.replicate(values(n), n), dbo.participation(key, n, (n + 2) // 3)

    @jax.jit
    def results(rows):
        sent = {k: c.send(key, rows, c.init(rows))[0] for k, c in channels.items()}
        server = C.server()
        return sent | {
            "mask": server.send(key, rows, server.init(rows), mask=some)[0],
            "node_mean": dbo.replicate(dbo.node_mean(rows), n),
        }

    for name, result in results(rows).items():
        assert_unchanged(result, rows, name)


@pytest.mark.slow
def test_equal_gradients_stay_equal_under_every_aggregation(key):
    """One step of size 1 from zero ends at minus the gradient of each node."""
    n = 30
    gradient, F = values(n), dbo.federated
    zeros, y = optax.tree.zeros_like(gradient), jnp.zeros(1, "float32")

    def upper(x, y, batch):
        return -sum(jnp.sum(x[k] * gradient[k], dtype="float32") for k in x)

    problem = dbo.Problem(upper, lambda x, y, batch: jnp.sum(y**2))
    fleet = F.fleet(F.coordinates(zeros, y), ([1.0, 0.5] * n)[:n])
    # A channel answers in the leaf's dtype; rescaling by coverage would round again.
    whole = F.fleet(F.coordinates(zeros, y), [1.0] * n)
    steps = {"upper_step": 1.0, "lower_step": 0.1}
    parts = steps | {"extracted": False}
    methods = {
        "soba": (dbo.algorithms.soba(problem, channel=C.server(), **steps), n),
        "simfbo": (F.simfbo(problem, channel=F.channel(fleet), **parts), 1),
        "rabo": (F.rabo(problem, channel=F.channel(fleet), **parts), 1),
        "uplink": (F.rabo(problem, channel=F.channel(whole, C.server()), **parts), 1),
    }
    for name, (method, rows) in methods.items():
        state = jax.jit(method.init)(*dbo.replicate((zeros, y), rows))
        state, _ = jax.jit(method.step)(key, state, jnp.zeros(n))
        assert_unchanged(state.x, dbo.replicate(gradient, rows), name)

    options = {"nodes": n, "axis_name": None}
    start, rows = dbo.replicate(zeros, n), dbo.replicate(gradient, n)
    tx = dbo.optim.communicate(C.server(), **options)
    assert_unchanged(jax.jit(tx.update)(rows, tx.init(zeros))[0], gradient)
    options["samples"] = np.random.default_rng(n).integers(1, 1000, n)
    tx = dbo.optim.local_updates(
        optax.identity(), optax.sgd(1.0), C.server(), 1, **options
    )
    updates = jax.jit(tx.update)(rows, tx.init(start), start)[0]
    assert_unchanged(optax.apply_updates(start, updates), rows, "local_updates")


@pytest.mark.parametrize("devices", [3, 6])
def test_equal_values_stay_equal_on_a_mesh(devices, key):
    mesh = dbo.mesh(30, devices=jax.devices()[:devices])
    rows, channel = dbo.place(dbo.replicate(values(0), 30), mesh), C.server()
    mix = dbo.mixing.mixer(T.metropolis(T.star(30)))
    inside = dbo.nodes.on_blocks(dbo.node_mean, equal=True)
    assert_unchanged(inside(rows), values(0))
    assert_unchanged(jax.jit(mix.apply)(rows), rows)
    assert_unchanged(jax.jit(channel.send)(key, rows, channel.init(rows))[0], rows)


def test_weights_are_not_rounded_to_the_leaf():
    rows = jnp.full((1, 1), 6e4, "float16")
    assert dbo.nodes.scale(jnp.array([1e-8]), rows) == np.float16(6e-4)
    far = jnp.array([6e4, -6e4, -6e4], "float16")
    np.testing.assert_allclose(
        dbo.consensus_error(far), np.std([6e4, -6e4, -6e4]) * 3**0.5, 1e-6
    )


@pytest.mark.parametrize("leaf", [np.int32(7), np.uint8(7), True])
def test_integer_leaves_are_refused_by_name(leaf):
    rows = dbo.replicate({"w": 1.0, "steps": leaf}, 4)
    mix = dbo.mixing.mixer(T.metropolis(T.star(4)))
    tx = dbo.optim.local_updates(optax.sgd(1.0), optax.sgd(1.0), C.server(), 2)
    for mixes in (mix.apply, C.exact(mix).init, C.server().init, tx.init):
        with pytest.raises(ValueError, match=r"(int32|uint8|bool) in `\w+\['steps'\]"):
            mixes(rows)
    assert dbo.node_mean(rows)["steps"] == leaf


MASKED = {"w": np.array([1.0, 2.0]), "mask": np.array([0, -np.inf, np.inf])}


def test_constant_infinities_pass_through_gossip(key):
    rows = dbo.replicate(MASKED, 6)
    rows["w"] *= jnp.arange(6.0)[:, None]
    for channel in gossip(6).values():
        mixed = jax.jit(lambda v, c=channel: c.send(key, v, c.init(v))[0])(rows)
        np.testing.assert_array_equal(mixed["mask"], rows["mask"])
        np.testing.assert_allclose(mixed["w"].mean(0), rows["w"].mean(0))
    np.testing.assert_allclose(
        dbo.consensus_error(rows), dbo.consensus_error(rows["w"])
    )


@pytest.mark.parametrize("channel", [C.server(), gossip(2)["exact"]])
def test_a_model_with_a_mask_trains(channel, key):
    tx = dbo.optim.local_updates(
        optax.sgd(0.5), optax.sgd(1.0), channel, 2, axis_name=None
    )

    def step(key, state, batch):
        params, memory = state
        gradients = {"w": params["w"], "mask": jnp.zeros_like(params["mask"])}
        updates, memory = tx.update(gradients, memory, params)
        return (optax.apply_updates(params, updates), memory), {}

    start = dbo.replicate(MASKED, 2)
    (params, _), _ = dbo.run(step, key, (start, tx.init(start)), None, 4)
    chex.assert_trees_all_close(params, start | {"w": start["w"] / 16})


def test_a_mask_does_not_change_influence_scores():
    def losses(params, data):
        return jnp.sum(params["w"] ** 2) * data

    batches = dbo.epochs(np.arange(4.0), 2, 1)
    train = dbo.training(dbo.weighted(losses), optax.sgd(0.1), batches)
    masked, plain = (
        dbo.influence(train, lambda params: params["w"], jnp.ones(4), start)
        for start in (MASKED, {"w": MASKED["w"]})
    )
    np.testing.assert_allclose(masked, plain)


def test_a_new_infinity_is_divergence(key):
    with pytest.raises(dbo.DivergedError):
        dbo.run(lambda k, v, b: (v * 1e300, {}), key, jnp.array([-np.inf, 1]), None, 2)
