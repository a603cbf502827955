"""Every method once, for one device, many, or several processes.

dbojax launch -n 2 --devices 4 tests/helpers/methods.py OUT.npz NAMES
"""

import functools
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from tests.helpers import toys

A, C, F, H = dbo.algorithms, dbo.channels, dbo.federated, dbo.hypergradients
M, S = dbo.mixing, dbo.strategies
N, STEPS, KEPT, INNER = toys.N, 4, 2, 3
SIZES = {"upper_step": 0.02, "lower_step": 0.1}
W, RING = toys.graphs()["erdos_renyi"], toys.graphs()["ring"]
DIRECTED = toys.graphs()["push"]


def batch(name):
    """The data of all nodes; for SABA each node has its own as the only sample."""
    data = toys.task().batch
    if name != "saba":
        return data

    def only(part):
        rows = jax.tree.map(lambda leaf: leaf[:, None], part)
        return dbo.IndexedBatch(jnp.zeros((N, 1), int), rows, jnp.ones(N, int))

    return dbo.Batch(*map(only, data))


def over_samples(objective):
    return lambda x, y, rows: jax.vmap(objective, (None, None, 0))(x, y, rows).mean()


def _loop(strategy, channel):
    return toys.single_loop(toys.task(), strategy, channel, *SIZES.values())


def over_graphs(problem):
    graphs = W, RING, toys.graphs()["complete"]
    top, (mix, ring, full) = dbo.compressors.top_k(KEPT), map(M.mixer, graphs)
    exact, choco = C.exact(mix), C.choco(mix, top, 0.3)
    local = {"channel": C.exact(mix, 0.2), "smoothness": 5.0, "terms": 4, **SIZES}
    average = {"average": 0.3}
    inner = H.descent(problem, optax.sgd(0.1), INNER)
    scalars = H.forward_scalars(problem, inner, 2, chunk=1)
    own = {"upper_step": 0.02, "hyper": H.reverse(problem, inner)}
    return {
        "c2dfb": A.c2dfb(
            problem,
            channel=C.exact(mix, 0.6),
            lower_channel=choco,
            inner_steps=INNER,
            **SIZES,
        ),
        "sparkle": A.sparkle(
            problem,
            channel=exact,
            lower_channel=C.exact(ring),
            upper_rule=S.extra,
            lower_rule=S.nids,
            **average,
            **SIZES,
        ),
        "d_soba": A.d_soba(problem, channel=exact, **average, **SIZES),
        "ma_dsbo": A.ma_dsbo(
            problem, channel=exact, inner_steps=3, linear_steps=2, **average, **SIZES
        ),
        "mdbo": A.mdbo(problem, tracker_channel=exact, **average, **local),
        "dsbo": A.dsbo(problem, **local),
        "gdsbo": A.gdsbo(problem, tracker_channel=exact, **average, **local),
        "gradient_push": _loop(S.gradient_push, M.mixer(DIRECTED)),
        "lossy": _loop(
            S.gradient_tracking_atc, C.choco_links(M.lossy(mix, 0.2), top, 0.3)
        ),
        "fg2u": A.fg2u(problem, channel=C.server(), upper_step=0.02, hyper=scalars),
        "fg2u, own": A.fg2u(
            problem, channel=full, upper_step=0.02, hyper=scalars, shared=False
        ),
        "personal": A.personal(
            problem, channel=exact, upper_rule=S.diffusion_cta, **own
        ),
    }


def with_server(problem):
    top, codes = dbo.compressors.top_k(KEPT), dbo.compressors.qsgd(16)
    server, compressed = {"channel": C.server()}, {"channel": C.server(top)}
    feedback = {"channel": C.diana(top, rate=0.4), "average": 0.3}
    sampled = dbo.Problem(*map(over_samples, problem))
    units = F.coordinates(*toys.task()[1:3])
    fleet = F.fleet(units, [1.0] * 4 + [0.5] * 4, participants=5)
    clients = {"channel": F.channel(fleet, top), "extracted": False, **SIZES}
    return {
        "soba": A.soba(problem, **server, **SIZES),
        "saba": A.saba(sampled, num_upper=1, num_lower=1, **server, **SIZES),
        "ma_soba": A.ma_soba(problem, average=0.3, **server, **SIZES),
        "c_soba": A.c_soba(problem, clip=0.2, **compressed, **SIZES),
        "cm_soba": A.cm_soba(problem, average=0.3, **compressed, **SIZES),
        "ef_soba": A.ef_soba(problem, **feedback, **SIZES),
        "ef_soba, some": A.ef_soba(
            problem, participants=5, channel=C.diana(codes, codes), **SIZES
        ),
        "rafbo": F.rafbo(problem, local_steps=2, **clients),
        "fednest": F.fednest(problem, **clients | {"channel": F.channel(fleet)}),
    }


@functools.cache
def methods():
    """All methods by name."""
    problem = toys.task().problem
    return over_graphs(problem) | with_server(problem)


@functools.cache
def ends(names, mesh=None):
    """State and metrics of some methods after a few steps, in one program."""
    task = toys.task()
    start = dbo.replicate((task.x0, task.y0), N)
    data = {name: batch(name) for name in names}
    if mesh is not None:  # each process reads its own nodes
        rows = jax.tree.map(np.asarray, (start, data))
        start, data = dbo.load(
            lambda node: jax.tree.map(lambda leaf: leaf[node], rows), N, mesh
        )

    def end(method, start, batch, keys):
        def step(state, key):
            return method.step(key, state, batch)

        return jax.lax.scan(step, method.init(*start), keys)

    @jax.jit
    def run(start, data, keys):
        return {k: end(methods()[k], start, data[k], keys) for k in names}

    return run(start, data, jax.random.split(jax.random.key(0), STEPS))


def teams():
    """Five methods share a program."""
    names = tuple(methods())
    return [names[i : i + 5] for i in range(0, len(names), 5)]


def end(name, mesh=None):
    """State and metrics of one method after a few steps."""
    (team,) = (team for team in teams() if name in team)
    return ends(team, mesh)[name]


if __name__ == "__main__":
    from jax.experimental.multihost_utils import process_allgather

    jax.config.update("jax_enable_x64", True)
    dbo.processes.start()
    out, *names = sys.argv[1:]
    found = process_allgather(ends(tuple(names), dbo.mesh(N)), tiled=True)
    if jax.process_index() == 0:
        np.savez(out, *jax.tree.leaves(found))
