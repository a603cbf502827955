"""The settings: small programs that together reach each way in which a step is built.

A setting is a function that gets the package's public names from ``dbo``, and returns
a `Loop`. To cover a further option, add a line to one of the tables.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax import algorithms, channels, compressors, optim, topology
from dbojax.base import Tree

N = 4  # nodes, and devices of a mesh
X, Y = {"a": (7,), "b": (5, 4)}, {"bias": (17,), "kernel": (60, 50)}
WIDE = {"bias": (17,), "kernel": (90, 50)}  # top-k searches above 4096 entries
MANY = Y | {f"leaf{i}": (3,) for i in range(8)}
STEPS = 50
ADAM = optax.adamw(0.02)
Shapes = dict[str, tuple[int, ...]]


class Loop(NamedTuple):
    step: Callable[[jax.Array, Tree], tuple[Tree, Tree]]  # -> state, all other results
    state: Tree
    is_traceable: bool = True


def drawn(shapes: Shapes, *front: int, seed: int = 0, dtype: str = "float32") -> Tree:
    rng = np.random.default_rng(seed)
    return {
        k: jnp.asarray(rng.normal(size=front + s), dtype) for k, s in shapes.items()
    }


def upper(x: Tree, y: Tree, targets: Tree) -> jax.Array:
    fit = optax.tree.norm(optax.tree.sub(y, targets), squared=True)
    return fit / 100 + optax.tree.norm(x, squared=True) / 50


def lower(x: Tree, y: Tree, targets: Tree) -> jax.Array:
    shift = x["a"].mean() + jnp.tanh(x["b"]).mean()
    squares = ((1 + t**2) * (y[k] - shift - t) ** 2 for k, t in targets.items())
    return sum(map(jnp.sum, squares)) / 2


def _at_any_width(loss: Callable, x: Tree, y: Tree, targets: Tree) -> jax.Array:
    cut = {k: t[tuple(map(slice, y[k].shape))] for k, t in targets.items()}
    return loss(x, y, cut)


PROBLEM = dbo.Problem(upper, lower)
OF_SUB_MODELS = dbo.Problem(*(partial(_at_any_width, loss) for loss in PROBLEM))


def optimizer(
    make: Callable,
    mesh: bool = False,
    masks: bool = False,
    dtype: str = "float32",
    shapes: Shapes = Y,
) -> Loop:
    """Train on a quadratic; with masks, workers are absent or send NaN now and then."""
    devices = dbo.mesh(N) if mesh else None
    tx = make(nodes=N, **({"mesh": devices} if mesh else {"axis_name": None}))
    x, targets = drawn(shapes, dtype=dtype), drawn(shapes, N, seed=1, dtype=dtype)

    def step(key, state):
        x, memory, targets = state
        g, extra = jax.tree.map(lambda a, t: a[None] - t, x, targets), {}
        if masks:
            is_lost = jax.random.bernoulli(key, 0.4, (N, 1))
            g["bias"] = jnp.where(is_lost, jnp.nan, g["bias"])
            extra["mask"] = dbo.participation(key, N, 3)
        updates, memory = tx.update(g, memory, x, **extra)
        return (optax.apply_updates(x, updates), memory, targets), updates

    return Loop(step, (x, tx.init(x), dbo.place(targets, devices) if mesh else targets))


def channel(
    make: Callable, mesh: bool = False, masks: bool = False, **options: Any
) -> Loop:
    """Move each node's value against the mean that a channel returns."""
    own, v = make(), drawn(Y, N)
    v = dbo.place(v, dbo.mesh(N)) if mesh else v

    def step(key, state):
        mask = {"mask": dbo.participation(key, N, 2)} if masks else {}
        mean, memory, traffic = own.exchange(key, *state, **mask, **options)
        return (jax.tree.map(lambda a, m: a - m / 9, state[0], mean), memory), traffic

    return Loop(step, (v, jax.jit(own.init)(dbo.nodes.zeros(v))))


def method(
    make: Callable,
    mesh: bool = False,
    problem: dbo.Problem = PROBLEM,
    shapes: Shapes = Y,
    dtype: str = "float32",
    rows: int = N,
    nodes: int = N,
) -> Loop:
    """Solve a bilevel problem with a state of so many rows; ``dtype`` is that of x."""
    made, data = make(problem), drawn(shapes, nodes, seed=1)
    start = drawn(X, dtype=dtype), drawn(shapes)
    if mesh:
        state = dbo.start(made, *start, dbo.mesh(N), nodes)
        data = dbo.place(data, dbo.mesh(N))
    else:
        state = made.init(*dbo.replicate(start, rows))

    def step(key, state):
        new, metrics = made.step(key, *state)
        return (new, state[1]), metrics

    return Loop(step, (state, data))


def minibatches(samples: int) -> Loop:
    """Draw 32 of each node's samples."""
    sampler = dbo.data.samplers.minibatches(drawn(X, N, samples), 32)
    return Loop(lambda key, t: (t + 1, sampler(key, t)), jnp.zeros((), jnp.int32))


def clients(make: Callable) -> Loop:
    """Run the rounds of real clients, of which every third lacks one."""
    protocol, rounds = make(), itertools.count()
    data = [drawn(Y, seed=i) for i in range(N)]

    def step(key, state):
        t, (server, own), answers = next(rounds), state, {}
        present = range(t % 3 == 2, N)
        is_current = {c: t > 0 and bool(c or t % 3) for c in present}
        sent = protocol.send(key, server, is_current)
        for c in present:
            answers[c], own[c] = protocol.answer(key, t, c, own[c], sent[c], data[c])
        return (protocol.aggregate(key, server, answers)[0], own), (sent, answers)

    state = protocol.init_server(), [protocol.init_client() for _ in range(N)]
    return Loop(step, state, is_traceable=False)


@contextlib.contextmanager
def counting_as_large() -> Iterator[None]:
    """Give 3000 entries the barriers and buckets of a large model."""
    from dbojax._helpers import _memory

    before = _memory._CPU_BUCKET, _memory._LARGE
    _memory._CPU_BUCKET, _memory._LARGE = 500, 2000
    jax.clear_caches()
    try:
        yield
    finally:
        _memory._CPU_BUCKET, _memory._LARGE = before
        jax.clear_caches()


def _cd_adam(inner: Any = ADAM, *links: Any, **options: Any) -> Callable:
    return partial(optim.cd_adam_plus, inner, *links, **options)


def _soba(**options: Any) -> Callable:
    return partial(algorithms.ef_soba_plus, steps=STEPS, **options)


def _c2dfb(graph: Any = None, **options: Any) -> Callable:
    graph = topology.ring(N) if graph is None else graph
    if "local_steps" not in options and "lower_step" not in options:
        options["inner_steps"] = 2
    return partial(algorithms.c2dfb_plus, steps=STEPS, graph=graph, **options)


def _strategy(chunks: bool = False, **options: Any) -> Callable:
    allreduce = partial(dbo.strategies.allreduce, channels.server())
    move = allreduce(optim.cd_adam_plus(ADAM, chunks=chunks))
    phase = algorithms.Phase(allreduce(optax.sgd(0.01)), move, move)
    return lambda p: algorithms.compose(p, dbo.oracles.soba(p), phase, **options)


def _of_optimizer(make: Callable) -> Callable:
    return lambda: optim.protocol(make(nodes=N), lambda w, t: upper(w, w, t), drawn(Y))


def _of_method(make: Callable) -> Callable:
    return lambda: dbo.federated.protocol(make(PROBLEM), drawn(X), drawn(Y), clients=N)


def _optimizers() -> dict[str, Callable[[], Loop]]:
    top, masked = compressors.top_k(0.1), partial(partial, optimizer, masks=True)
    clipped = optax.chain(optax.clip_by_global_norm(1.0), ADAM)
    mask = {"bias": True, "kernel": False}
    frozen = optax.selective_transform(ADAM, freeze_mask=mask)
    unsplit = _cd_adam(optax.lamb(0.02), chunks=True)
    return {
        "cd_adam_plus": partial(optimizer, _cd_adam()),
        "cd_adam_plus masks": masked(_cd_adam()),
        "cd_adam_plus frozen": partial(optimizer, _cd_adam(frozen), dtype="bfloat16"),
        "cd_adam_plus int8 top_k": masked(_cd_adam(ADAM, compressors.int8(), top)),
        "cd_adam_plus mesh": masked(_cd_adam(), mesh=True),
        "cd_adam_plus chunks": masked(_cd_adam(clipped, chunks=True), mesh=True),
        "cd_adam_plus chunks lamb": partial(optimizer, unsplit, mesh=True),
        "cd_adam": masked(partial(optim.cd_adam, 0.02, compressors.sign())),
        "one_bit_adam": masked(partial(optim.one_bit_adam, 0.02, 10), mesh=True),
        "powersgd": masked(partial(optim.powersgd, 0.02, 2)),
        "strategy": partial(method, _strategy()),
        "strategy participants": partial(method, _strategy(participants=2)),
        "strategy chunks": partial(method, _strategy(True, participants=3), mesh=True),
    }


def _channels() -> dict[str, Callable[[], Loop]]:
    top, sparse = compressors.top_k(0.1), compressors.random_k(0.1)
    blocks = compressors.blockwise()
    kinds = {
        "server": partial(channels.server, sparse, compressors.int8()),
        "ef14": partial(channels.ef14, top, top, decay=0.9),
        "per_sender": partial(channels.ef14, top, per_sender=True),
        "ef21": partial(channels.ef21, top, top),
        "diana": partial(channels.diana, sparse, top),
        "chunks": partial(channels.ef14, blocks, blocks, per_sender=True, chunks=True),
        "tree": lambda: channels.spanning_tree(topology.ring(N), kinds["ef21"]()),
    }
    found = {}
    for name, make in kinds.items():
        found[f"channel {name}"] = partial(channel, make, masks=name != "ef21")
        found[f"channel {name} mesh"] = partial(channel, make, True, name != "diana")
    plain = partial(channels.over_server, *[channels.Link(blocks)] * 2)
    halved = partial(optax.tree.scale, 0.5)
    return found | {"channel serve mesh": partial(channel, plain, True, serve=halved)}


def _with_a_server() -> dict[str, Callable[[], Loop]]:
    game = dbo.Problem(upper, dbo.equilibrium(jax.grad(lower, 1)))
    options = {
        "": {},
        " participants bounds": {"participants": 2, "bounds": (-1, 1)},
        " dense": {"compressor": None, "participants": 3},
        " graph upper_step": {"graph": topology.ring(N), "upper_step": ADAM},
        " local_steps": {"local_steps": 3, "participants": 2},
        " lower_step": {"lower_step": ADAM},
    }
    return {
        **{f"ef_soba_plus{k}": partial(method, _soba(**o)) for k, o in options.items()},
        "ef_soba_plus chunks": partial(method, _soba(chunks=True), mesh=True),
        "ef_soba_plus game": partial(method, _soba(compressor=None), problem=game),
    }


def _on_a_graph() -> dict[str, Callable[[], Loop]]:
    ring = dbo.mixing.mixer(topology.metropolis(topology.ring(N)))
    directed = dbo.mixing.mixer((np.eye(N) + np.roll(np.eye(N), 1, 1)) / 2)
    top = compressors.top_k(0.2)
    options = {
        "": {},
        " momentum bounds": {"momentum": 0.5, "bounds": (-1, 1)},
        " momentum upper_step": {"momentum": 0.5, "upper_step": ADAM},
        " lossy top_k": {"graph": dbo.mixing.lossy(ring, 0.2), "compressor": top},
        " momentum dense": {"momentum": 0.5, "compressor": None},
        " directed": {"graph": directed},
        " lower_step": {"lower_step": ADAM},
        " local_steps": {"local_steps": 2},
        " local_steps lower_step": {"local_steps": 2, "lower_step": ADAM},
    }
    half = _c2dfb(momentum=0.5, lower_step=ADAM)
    return {
        **{f"c2dfb_plus{k}": partial(method, _c2dfb(**o)) for k, o in options.items()},
        "c2dfb_plus bfloat16 mesh": partial(method, half, True, dtype="bfloat16"),
    }


def _others() -> dict[str, Callable[[], Loop]]:
    sizes, top = {"upper_step": 0.01, "lower_step": 0.02}, compressors.top_k(0.2)
    c2dfb = partial(
        algorithms.c2dfb, graph=topology.ring(N), compressor=top, inner_steps=2, **sizes
    )
    sizes["capacities"] = [1.0] * 3 + [0.5] * 9
    sizes["labels"] = {"a": "a", "b": "b c"}, {"bias": "bias", "kernel": "in out"}
    federated = partial(partial, method, problem=OF_SUB_MODELS, rows=1, nodes=12)

    def per_sender(nodes: int) -> list:
        ef14 = channels.ef14(top, top, per_sender=True)
        return [optim.communicate(ef14, nodes=nodes), ADAM]

    return {
        "c2dfb top_k": partial(method, c2dfb, shapes=WIDE),
        "rafbo": federated(partial(dbo.federated.rafbo, **sizes)),
        "rafbo_plus": federated(partial(dbo.federated.rafbo_plus, **sizes)),
        "minibatches of 100": partial(minibatches, 100),
        "minibatches of 1000": partial(minibatches, 1000),
        "clients cd_adam_plus": partial(clients, _of_optimizer(_cd_adam())),
        "clients per_sender": partial(clients, _of_optimizer(per_sender)),
        "clients ef_soba_plus": partial(clients, _of_method(_soba())),
    }


# These run under `counting_as_large`, so they hold the barriers.
LARGE: dict[str, Callable[[], Loop]] = {
    "large cd_adam_plus": partial(optimizer, _cd_adam(), masks=True),
    "large cd_adam_plus mesh": partial(optimizer, _cd_adam(), True, shapes=MANY),
    "large cd_adam_plus chunks": partial(optimizer, _cd_adam(chunks=True), True),
    "large ef_soba_plus": partial(method, _soba()),
    "large c2dfb_plus": partial(method, _c2dfb()),
}
SETTINGS = (
    _optimizers() | _channels() | _with_a_server() | _on_a_graph() | _others() | LARGE
)
