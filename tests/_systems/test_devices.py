"""Every method against NumPy loops, and on one device, eight, and two processes."""

import jax
import numpy as np
import pytest

import dbojax as dbo
from dbojax._tracing import collectives as wire
from tests.helpers import methods as everywhere
from tests.helpers import toys
from tests.helpers.methods import end
from tests.reference import decentralized as network
from tests.reference import gossip as reference
from tests.reference import server

N, DX, DY, STEPS = toys.N, toys.DX, toys.DY, everywhere.STEPS
METHODS = tuple(everywhere.methods())

# Some of the methods compress with top-k, and without error feedback.
pytestmark = pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")


def leaves(end):
    """By path; copies of neighbours' values are on several devices alone."""
    found = jax.tree_util.tree_leaves_with_path(end)
    names = {jax.tree_util.keystr(path): leaf for path, leaf in found}
    return {name: leaf for name, leaf in names.items() if ".copies" not in name}


class Workers:
    """The task's directions, worker by worker."""

    def __init__(self):
        self.nodes, self.n = toys.reference_nodes(toys.task()), N

    def directions(self, i, step, x, y, z):
        del step
        node = self.nodes[i]
        d_z = node.a @ z - node.upper_y(y)
        return node.upper_x(x) - node.cross(z), node.lower_y(x, y), d_z


def with_server(method=server.c_soba, **settings):
    """The last point that a loop over workers visits, for each of them."""
    start, sizes = [np.zeros(DX), np.zeros(DY), np.zeros(DY)], everywhere.SIZES
    visited = method(Workers(), start, STEPS, linear_step=0.1, **sizes, **settings)
    return [np.tile(path[-1], (N, 1)) for path in visited[:3]]


def over_graph(x, y, w=everywhere.W, v=everywhere.W, average=1.0):
    """Single loop with rules for x and for y and z."""
    below = y(v, 0.1)
    rules = {"x": network.averaged(x(w, 0.02), average), "y": below, "z": below}
    return network.single_loop(toys.reference_nodes(toys.task()), STEPS, rules)


def local(method, **settings):
    """The rivals with one rate eta."""
    sizes = {"eta": 0.2, "b": {"x": 0.1, "y": 0.5}, "terms": 4, "smoothness": 5.0}
    nodes = toys.reference_nodes(toys.task())
    return method(nodes, everywhere.W, STEPS, **sizes, **settings)


def drawn(shared):
    """Directions that the nodes draw in each step, (steps, n, 2, dx)."""
    problem = toys.task().problem
    halves = dbo.hypergradients.forward_scalars(problem, lambda *args: None, 2, chunk=1)

    def one(key, node):
        key, _ = jax.random.split(key)
        key = key if shared else jax.random.fold_in(key, node)
        like = np.zeros(DX)
        return jax.vmap(lambda w: 2 * halves.combine(key, like, w))(np.eye(2))

    keys = jax.random.split(jax.random.key(0), STEPS)
    every = jax.vmap(jax.vmap(one, (None, 0)), (0, None))
    return np.asarray(jax.jit(every)(keys, np.arange(N)))


def alone(method, *args):
    """Nodes that solve lower levels of their own."""
    nodes = toys.reference_nodes(toys.task())
    return method(nodes, STEPS, *args, everywhere.INNER, 0.02, 0.1)


TOP = server.by_vector(server.top_k(everywhere.KEPT))
TWINS = {
    "c2dfb": lambda: reference.c2dfb(
        toys.reference_nodes(toys.task()),
        everywhere.W,
        STEPS,
        rounds=everywhere.INNER,
        penalty=10.0,
        upper_step=0.02,
        lower_step=0.1,
        gamma_outer=0.6,
        gamma_inner=0.3,
        compress=reference.top_k(everywhere.KEPT),
    ),
    "sparkle": lambda: over_graph(
        network.extra, network.nids, v=everywhere.RING, average=0.3
    ),
    "d_soba": lambda: over_graph(
        network.diffusion_atc, network.diffusion_atc, average=0.3
    ),
    "gradient_push": lambda: over_graph(
        network.push, network.push, everywhere.DIRECTED, everywhere.DIRECTED
    ),
    "ma_dsbo": lambda: reference.ma_dsbo(
        toys.reference_nodes(toys.task()),
        everywhere.W,
        STEPS,
        lower_steps=3,
        linear_steps=2,
        upper_step=0.02,
        lower_step=0.1,
        linear_step=0.1,
        average=0.3,
    ),
    "mdbo": lambda: local(network.mdbo, a=1.5),
    "dsbo": lambda: local(network.dsbo),
    "gdsbo": lambda: local(network.gdsbo, a=1.5),
    "fg2u": lambda: alone(
        reference.fg2u, toys.graphs()["complete"], drawn(shared=True)
    ),
    "fg2u, own": lambda: alone(
        reference.fg2u, toys.graphs()["complete"], drawn(shared=False)
    ),
    "personal": lambda: alone(reference.personal, everywhere.W),
    "soba": with_server,
    "saba": with_server,
    "ma_soba": lambda: with_server(average=0.3, use_new=False),
    "c_soba": lambda: with_server(compress=TOP, radius=0.2),
    "cm_soba": lambda: with_server(compress=TOP, average=0.3, use_new=False),
    "ef_soba": lambda: with_server(
        server.ef_soba, compress=TOP, average=0.3, delta=0.4
    ),
}


@pytest.mark.core
@pytest.mark.parametrize("name", TWINS)
def test_methods_equal_their_loops(name):
    state, _ = end(name)
    for level, v in zip("xyz", TWINS[name](), strict=False):
        np.testing.assert_allclose(getattr(state, level), v, rtol=0, atol=1e-12)
        assert np.abs(v).max() > 1e-3


@pytest.mark.core
@pytest.mark.parametrize("name", ["cm_soba", "ef_soba"])
def test_multi_step_variants_equal_their_loops(name, key):
    # A deterministic stand-in takes the path of the unbiased compressors.
    top, task = dbo.compressors.top_k(2), toys.task()
    compressor = dbo.Compressor(top.compress, top.decompress, omega=lambda d: 1.5)
    options = {"compressor": compressor, "rounds": 3, "average": 0.3}
    method = getattr(dbo.algorithms, name)(task.problem, **options, **everywhere.SIZES)
    start = method.init(np.zeros((N, DX)), np.zeros((N, DY)))
    state, _ = dbo.run(method, key, start, task.batch, STEPS)
    twin = {"use_new": False}
    if name == "ef_soba":
        twin = {"method": server.ef_soba, "delta": 1 / (1 + server.msc_omega(1.5, 3))}
    loop = with_server(compress=server.msc(TOP, 1.5, 3), average=0.3, **twin)
    np.testing.assert_allclose(np.hstack(state[:3]), np.hstack(loop), atol=1e-12)


@pytest.mark.parametrize("name", METHODS)
def test_devices_make_no_difference(name):
    one, many = end(name), end(name, dbo.mesh(N))
    assert one[1].traffic == many[1].traffic
    one, many = leaves(one), leaves(many)
    assert one.keys() == many.keys()
    for path, leaf in one.items():
        np.testing.assert_allclose(many[path], leaf, rtol=0, atol=1e-12, err_msg=path)


def test_most_methods_have_a_loop():
    without = {"lossy", "ef_soba, some", "rafbo", "fednest"}
    assert set(METHODS) == set(TWINS) | without


# Bytes of one node over one link, or to the server, in a step.
DENSE, SPARSE = 8, reference.top_k_bytes(everywhere.KEPT, DY)
MESSAGES = {
    "c2dfb": 2 * DX * DENSE + 4 * everywhere.INNER * SPARSE,
    "sparkle": (DX + 2 * DY) * DENSE,
    "d_soba": (DX + 2 * DY) * DENSE,
    "ma_dsbo": (3 * DY + 2 * 2 * DY + DX) * DENSE,
    "mdbo": 2 * (DX + DY) * DENSE,
    "dsbo": (DX + DY) * DENSE,
    "gdsbo": 2 * (DX + DY) * DENSE,
    "gradient_push": (2 * (DX + 2 * DY) + 3) * DENSE,
    "fg2u": 2 * DENSE,
    "fg2u, own": 2 * DENSE,
    "personal": DX * DENSE,
    "soba": (DX + 2 * DY) * DENSE,
    "ef_soba": 3 * SPARSE,
}


def test_messages_follow_their_formulas():
    found = {name: end(name)[1].traffic.message for name in MESSAGES}
    assert found == MESSAGES
    rounds = {name: end(name)[1].traffic.rounds for name in ("c2dfb", "ma_dsbo")}
    assert rounds == {"c2dfb": everywhere.INNER + 1, "ma_dsbo": 3 + 2 + 1}
    assert end("c2dfb")[1].calls == dbo.Calls(gradients=3 + 3 * everywhere.INNER)


@pytest.mark.parametrize("name", ["c2dfb", "ma_dsbo"])
def test_a_step_on_eight_devices_sends_what_the_meter_counts(name):
    """Also where trackers start anew in each step; metrics are left out."""
    task, mix = toys.task(), dbo.mixing.mixer(everywhere.W)
    method = getattr(dbo.algorithms, name)(
        task.problem,
        channel=dbo.channels.exact(mix),
        lower_channel=dbo.channels.choco(mix, dbo.compressors.top_k(2), 0.3),
        inner_steps=2,
        **everywhere.SIZES,
    )
    start = dbo.replicate((task.x0, task.y0), N)
    (x, y), batch = dbo.place((start, task.batch), dbo.mesh(N))
    arguments = jax.random.key(0), jax.jit(method.init)(x, y), batch
    _, metrics = jax.eval_shape(method.step, *arguments)
    program = jax.jit(lambda *args: method.step(*args)[0]).lower(*arguments).compile()
    assert wire.wire(program) == {"collective-permute": metrics.traffic.total}


def test_absent_workers_keep_their_memories():
    """The server knows the mean of all memories from messages alone."""
    (state, metrics), present = end("ef_soba, some"), 5
    for level in "xyz":
        memory = state.strategies[level]
        memory = (memory.strategy if level == "x" else memory).channel
        np.testing.assert_allclose(memory.server, memory.workers.mean(0), atol=1e-14)
    sent = metrics.traffic
    assert sent.total == present * sent.message + N * sent.down
