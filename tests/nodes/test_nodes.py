"""Meshes, placing and loading values, and rows that are sent between devices."""

import weakref

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import pytest

import dbojax as dbo
from dbojax import nodes
from dbojax._helpers import _trees
from dbojax.nodes import routes
from tests.helpers import toys

T = dbo.topology
GRAPHS = {
    "ring": T.ring(16),
    "torus": T.torus(4, 4),
    "exponential": T.exponential(16),
    "erdos_renyi": T.erdos_renyi(16, 0.4, seed=3),
    "star": T.star(16),
    "complete": T.complete(16),
}


def held(array):
    """Return the rows that each device holds, by its number."""
    return {part.device.id: np.asarray(part.data) for part in array.addressable_shards}


def test_a_mesh_divides_the_nodes():
    assert [dbo.mesh(n).shape["nodes"] for n in (1, 6, 7, 12, 16)] == [1, 6, 7, 6, 8]
    assert dict(dbo.mesh(12, model=2).shape) == {"nodes": 4, "model": 2}
    two = jax.devices()[2:4]
    assert dbo.mesh(8, devices=two).devices.tolist() == two
    with pytest.raises(ValueError, match=r"positive integer.* of nodes., got 0"):
        dbo.mesh(0)
    for axes in ({"model": 16}, {"nodes": 2}):
        with pytest.raises(ValueError, match="to at most 8, the number of devices"):
            dbo.mesh(8, **axes)


def test_place_puts_rows_where_their_nodes_live():
    mesh, rows = dbo.mesh(16), np.arange(32.0).reshape(16, 2)
    placed = dbo.place({"x": rows, "step": jnp.ones(3), "n": jnp.ones(())}, mesh, 16)
    wanted = rows.copy()
    rows[:] = 7  # its owner may change it
    for device, part in held(placed["x"]).items():
        np.testing.assert_array_equal(part, wanted[2 * device : 2 * device + 2])
    assert all(part.shape == (3,) for part in held(placed["step"]).values())
    assert placed["n"].sharding.is_fully_replicated

    mesh = dbo.mesh(8)
    inner = jnp.arange(40.0).reshape(5, 8)  # rounds first
    batch = dbo.place(dbo.InnerBatches(jnp.ones((8, 3)), inner), mesh)
    assert held(batch.inner)[3].ravel().tolist() == [3.0, 11.0, 19.0, 27.0, 35.0]
    assert held(batch.outer)[3].shape == (1, 3)
    runs = dbo.place({"x": jnp.ones((3, 8, 2)), "step": jnp.zeros(3)}, mesh, axis=1)
    assert held(runs["x"])[5].shape == (3, 1, 2)
    assert held(runs["step"])[5].shape == (3,)


def test_place_keeps_leaves_that_are_sharded_along_a_second_axis():
    mesh = dbo.mesh(4, model=2)
    wide = jax.NamedSharding(mesh, jax.P("nodes", "model"))
    v = jax.device_put(jnp.arange(24.0).reshape(4, 6), wide)
    assert dbo.place(v, mesh) is v
    whole = jax.device_put(v, jax.NamedSharding(mesh, jax.P()))
    assert dbo.place(whole, mesh).sharding.spec == jax.P("nodes")


def test_load_reads_each_node_once_and_lets_go_of_it():
    read, before = [], []

    def data(node):
        assert not any(leaf() is not None for leaf in before)
        read.append(node)
        leaf = np.full((50, 3), node)
        before.append(weakref.ref(leaf))
        return {"a": leaf, "b": np.float32(node)}

    found = dbo.load(data, 8, dbo.mesh(4, model=2))
    assert sorted(read) == list(range(8))
    assert found["b"].dtype == np.float32
    np.testing.assert_array_equal(found["b"], np.arange(8))
    assert {part[0, 0, 0] for part in held(found["a"]).values()} == {0, 2, 4, 6}
    with pytest.raises(ValueError, match=r"`read\(2\)` must match `read"):
        dbo.load(lambda node: np.ones(1 + node // 2), 4, dbo.mesh(4))


def test_what_does_not_fit_a_mesh_is_refused():
    mesh = dbo.mesh(8)
    for tree, message in (
        (jnp.ones((6, 2)), "6 nodes need a mesh with an axis 'nodes'"),
        (jnp.ones((1, 2)), "if 1 is not the number of nodes"),
        (jnp.ones(()), r"Write `dbo.place\(tree, mesh, n\)`"),
    ):
        with pytest.raises(ValueError, match=message):
            dbo.place(tree, mesh)
    with pytest.raises(TypeError, match="`mesh` must be a Mesh"):
        dbo.place(jnp.ones((8, 2)), 8)


def test_a_start_is_never_held_by_one_device():
    task, mesh = toys.task(), dbo.mesh(8)
    w = dbo.mixing.mixer(toys.graphs()["ring"])
    top = dbo.channels.choco(w, dbo.compressors.top_k(2), 0.3)
    method = toys.single_loop(task, dbo.strategies.diffusion_cta, top, 0.1, 0.1)
    x, y = dbo.replicate((task.x0 + 1, task.y0 + 2), 8)
    plain = method.init(x, y)
    for state in (
        dbo.start(method, task.x0 + 1, task.y0 + 2, mesh, n=8),
        dbo.start(method, x, y, mesh),
    ):
        assert all(len(part) == 1 for part in held(state.y).values())
        for name in "xyz":
            np.testing.assert_array_equal(getattr(state, name), getattr(plain, name))
        copies = state.strategies["y"].channel.copies  # of both neighbours
        np.testing.assert_array_equal(copies, np.full((8, 2, 5), 2.0))


def delivered(plan, rows, devices):
    """Buffers of all devices, moved by loops over devices and rows."""
    block = len(rows) // devices
    if plan.gathers:
        return [list(rows)] * devices
    local = [list(rows[d * block : (d + 1) * block]) for d in range(devices)]
    buffers = [list(own) for own in local]
    for step in plan.rounds:
        senders, receivers = zip(*step.pairs, strict=True)
        assert len(set(senders)) == len(senders)
        assert len(set(receivers)) == len(receivers)
        arrived = {to: [local[s][i] for i in step.rows[s]] for s, to in step.pairs}
        for device, buffer in enumerate(buffers):
            buffer += arrived.get(device, [None] * step.rows.shape[1])
    return buffers


@pytest.mark.parametrize("graph", GRAPHS)
def test_routes_bring_each_row_once_to_each_device_that_needs_it(graph):
    table = dbo.mixing.mixer(T.push_weights(GRAPHS[graph])).neighbours
    rows = np.arange(16) + 100
    for devices in (1, 2, 4, 8, 16):
        block, plan = 16 // devices, routes.route(table, 16, devices)
        buffers = delivered(plan, rows, devices)
        for i, positions in enumerate(plan.positions):
            buffer = buffers[i // block]
            assert [buffer[p] for p in positions] == rows[table[i]].tolist()
        pairs = {(j, i // block) for i, row in enumerate(table) for j in row}
        crossing = sum(j // block != device for j, device in pairs)
        moved = sum(len(step.pairs) * step.rows.shape[1] for step in plan.rounds)
        assert plan.messages == crossing
        assert moved == (0 if plan.gathers else crossing)
        assert plan.gathers == (crossing == 16 * (devices - 1) > 0)  # all need all


def test_routes_take_few_rounds():
    for devices, edges, rounds in (
        (16, T.ring(16), 2),
        (4, T.ring(16), 2),
        (5, T.ring(15), 2),
        (16, T.from_networkx(networkx.hypercube_graph(4)), 4),
    ):
        table = dbo.mixing.mixer(T.metropolis(edges)).neighbours
        assert len(routes.route(table, len(edges), devices).rounds) == rounds
    for seed in range(20):
        edges = T.erdos_renyi(16, 0.4, seed)
        table = dbo.mixing.mixer(T.metropolis(edges)).neighbours
        degree = edges.sum(1).max()
        assert degree <= len(routes.route(table, 16, 16).rounds) < 2 * degree


KINDS = ("bool", "bfloat16", "int8", "float64")


@pytest.mark.parametrize(("graph", "devices"), [("torus", 8), ("complete", 4)])
def test_rows_of_every_type_cross_unchanged_and_have_derivatives(graph, devices):
    mesh = dbo.mesh(16, devices=jax.devices()[:devices])
    table = dbo.mixing.mixer(T.metropolis(GRAPHS[graph])).neighbours
    draws = 3 * np.random.default_rng(0).normal(size=(16, 3))
    draws[0, 0] = np.nan
    tree = {kind: jnp.asarray(draws > 0 if kind == "bool" else draws) for kind in KINDS}
    tree = {kind: leaf.astype(kind) for kind, leaf in tree.items()}
    weights = np.random.default_rng(1).normal(size=(*table.shape, 3))

    @jax.jit
    def run(tree, v):
        slope = jax.grad(lambda v: jnp.sum(weights * nodes.exchange(table, v)))(v)
        return nodes.exchange(table, tree), slope

    found, slope = run(*dbo.place((tree, jnp.asarray(draws)), mesh))
    for kind, leaf in tree.items():
        assert found[kind].dtype == leaf.dtype
        # NumPy does not recognize the NaN of bfloat16 with every version of ml_dtypes.
        ours, wanted = (np.asarray(a).astype(float) for a in (found[kind], leaf))
        np.testing.assert_array_equal(ours, wanted[table])
    back = np.zeros((16, 3))
    np.add.at(back, table, weights)
    np.testing.assert_allclose(slope, back, rtol=0, atol=1e-13)


def test_means_and_keys_are_the_same_wherever_the_nodes_live():
    v, key = np.random.default_rng(0).normal(size=(16, 3)), jax.random.key(5)

    def run(v):
        sums = nodes.node_mean({"v": v})["v"], dbo.consensus_error(v)
        return (
            sums,
            jax.random.key_data(nodes.keys(key, v)),
            nodes.own(np.arange(16), v),
        )

    mesh, rows = dbo.mesh(16), jax.P("nodes")
    options = {"mesh": mesh, "in_specs": rows, "out_specs": (jax.P(), rows, rows)}
    mapped = jax.shard_map(run, **options, check_vma=False)
    ends = [
        jax.jit(run)(jnp.asarray(v)),
        jax.jit(run)(dbo.place(v, mesh)),
        jax.jit(mapped)(jnp.asarray(v)),
    ]
    for (mean, error), keys, numbers in ends:
        np.testing.assert_allclose(mean, v.mean(0), atol=1e-15)
        np.testing.assert_allclose(error, np.linalg.norm(v - v.mean(0)), rtol=1e-14)
        np.testing.assert_array_equal(keys, ends[0][1])
        np.testing.assert_array_equal(numbers, np.arange(16))
    drawn = {tuple(row) for row in np.asarray(ends[0][1]).tolist()}
    assert len(drawn) == 16
    few = jax.random.key_data(nodes.keys(key, v[:3]))
    np.testing.assert_array_equal(few, ends[0][1][:3])


def test_norms_have_derivatives_where_they_are_zero():
    zeros, v = jnp.zeros((3, 2)), jnp.array([[3.0, 0.0], [0.0, 4.0]])
    for norm in (dbo.consensus_error, _trees.norm):
        np.testing.assert_array_equal(jax.grad(norm)(zeros), zeros)
    np.testing.assert_allclose(jax.grad(_trees.norm)(v), v / 5, rtol=1e-15)
    np.testing.assert_array_equal(jax.jacobian(_trees.clip(2.0))(zeros[0]), np.eye(2))
    assert jnp.isnan(_trees.norm(jnp.array([0.0, jnp.nan])))


def test_a_state_has_the_same_keys_under_vmap():
    state = {"keys": jax.random.split(jax.random.key(1, impl="unsafe_rbg"), 3), "n": 7}

    def draw(number):
        keys = _trees.reseed(state, number)["keys"]
        return jax.vmap(lambda key: jax.random.bits(key, (2,)))(keys)

    found = jax.vmap(draw)(jnp.arange(4))
    np.testing.assert_array_equal(found, [draw(number) for number in range(4)])
    assert len(np.unique(found)) == found.size


@pytest.mark.parametrize("generator", ["threefry2x32", "rbg", "unsafe_rbg"])
def test_participants_are_drawn_alike(generator):
    draws = 4000
    keys = jax.random.split(jax.random.key(0, impl=generator), draws)
    drawn = jax.vmap(lambda key: dbo.participation(key, 4, 3).mask)
    drawn = np.asarray(jax.jit(drawn)(keys))
    alone = [dbo.participation(key, 4, 3).mask for key in keys[:5]]
    np.testing.assert_array_equal(drawn[:5], alone)
    assert (drawn.sum(1) == 3).all()
    assert np.abs(drawn.mean(0) - 0.75).max() < 5 * (0.75 * 0.25 / draws) ** 0.5
    for count in (0, 5, 1.5):
        with pytest.raises(ValueError, match=r"positive integer|at most 4 take part"):
            dbo.participation(jax.random.key(0), 4, count)
