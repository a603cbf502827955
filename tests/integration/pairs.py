"""Each pair of options gives a known solution, or a refusal that the manual lists."""

import functools
import itertools
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

A, C, K = dbo.algorithms, dbo.channels, dbo.compressors
TARGET, HIGH, STEPS = np.linspace(2, 3, 6), 2.5, 400
START = {"a": np.full(3, 0.5), "b": np.full(3, 0.5)}
RING, SIZES = dbo.topology.ring(4), {"upper_step": 0.1, "lower_step": 0.1}
DECAY = optax.cosine_decay_schedule(0.05, STEPS)


def flat(v):
    return jnp.concatenate([v["a"], v["b"]], -1)


def upper(x, y, batch):
    return batch.mean(jnp.sum((flat(y)[None] - batch.data) ** 2, 1))


def lower(x, y, batch):
    """y*(x) = (3 + x) / 2 on average, so x* = 2 TARGET - 3, also for a personal y."""
    return upper(x, y, batch) + jnp.sum((flat(y) - flat(x)) ** 2)


def ragged(last=6, by_size=False):
    """The nodes' offsets cancel with equal weights, and with weights by size."""
    nodes = list(zip((4, 6, 8, last), (0.05, -0.1, 0.05, 0), strict=True))
    levels = (
        [np.tile(v + d, (m, 1)) for m, d in nodes] for v in (TARGET, np.full(6, 3))
    )
    return dbo.shards(*levels, by_size=by_size)


def mesh():
    return dbo.mesh(4, devices=jax.devices()[:2])


def noisy(objective, x, y, batch):
    samples, key = batch
    noise = 0 if key is None else 0.01 * jax.random.normal(key)
    return objective(x, y, samples) + noise * flat(y).sum()


PROBLEM = dbo.Problem(upper, lower)
KEYED = dbo.Problem(*(functools.partial(noisy, objective) for objective in PROBLEM))
INNER = dbo.hypergradients.descent(PROBLEM, optax.sgd(0.1), 12)
OWN = K.from_vectors(
    lambda key, v: v.astype(jnp.bfloat16),
    lambda v, like: v.astype(like.dtype),
    lambda d: 0.99,
)
DATA = {
    "empty": lambda: ragged(0, by_size=True),
    "mesh": lambda: dbo.place(ragged(), mesh()),
}
FORMS = {
    "ef_soba_plus": functools.partial(A.ef_soba_plus),
    "c2dfb_plus": functools.partial(A.c2dfb_plus, graph=RING),
    "fg2u_plus": functools.partial(A.fg2u_plus, **SIZES),
    "rafbo_plus": functools.partial(
        dbo.federated.rafbo_plus,
        capacities=[1] * 4,
        labels=({"a": "a", "b": "b"},) * 2,
        extracted=False,
        **SIZES,
    ),
    "personal": functools.partial(A.personal, upper_step=0.1),
}
_ALL = {"data": [*DATA], "bounds": [(None, HIGH)], "upper_step": [optax.adam(DECAY)]}
_RULE = _ALL | {"steps": [600], "compressor": [None, OWN], "reach": [2.0]}
_RULE |= {"lower_step": [0.1], "penalty": [3.0], "local_steps": [3], "tie": [0.1]}
# For each function, the values of each option other than its default.
OPTIONS = {
    "minimize": {
        "data": [*DATA],
        "method": [*FORMS],
        "personal": [True],
        "bounds": [(None, HIGH)],
        "rtol": [0.005],
        "max_rounds": [500],
        "hessian": [False],
        "steps": [600],
        "batch_size": [3],
        "key": [np.uint32([0, 1])],
        "with_keys": [True],
        "hold_out": [0.25],
        "check_rounds": [0],
        "callbacks": [[lambda point, history: {"first": point.x["a"][0]}]],
        "progress": [True],
        "checkpoint": [True],
        "resume": [True],
    },
    "ef_soba_plus": _RULE | {"participants": [3], "graph": [RING], "chunks": [True]},
    "c2dfb_plus": _RULE
    | {"graph": [dbo.topology.star(4)], "inner_steps": [4], "momentum": [0.3]},
    "fg2u_plus": _ALL
    | {
        "compressor": [OWN, "blockwise"],
        "lower_step": [0.2],
        "inner_steps": [16],
        "windows": [2],
        "depth": [2],
        "chunk": [2],
        "inner": [INNER],
        "channel": [C.ef21(K.top_k(0.5))],
    },
    "personal": _ALL
    | {
        "channel": [
            C.ef14(OWN, OWN),
            C.exact(dbo.mixing.mixer(dbo.topology.metropolis(RING))),
        ],
        "compressor": [OWN, "blockwise"],
        "participants": [2],
        "hyper": [dbo.hypergradients.cg(PROBLEM, inner=INNER)],
        "upper_rule": [dbo.strategies.gradient_tracking_atc],
    },
    "rafbo_plus": _ALL
    | {
        "compressor": [OWN, "blockwise"],
        "capacities": [[1, 1, 1, 0.7]],
        "aligned": [False],
        "labels": [None],
        "lower_step": [lambda count: 0.15],
        "linear_step": [0.1],
        "clip": [10.0],
        "server_steps": [(0.8, 0.8, 0.8)],
        "sample": [dbo.data.samplers.local(3)],
        "extracted": [True],
        "keep": [True],
        "by_coverage": [False],
        "error_feedback": [True],
        "downlink": [K.int8()],
        "participants": [3],
        "rule": [dbo.federated.static()],
        "oracle": [dbo.oracles.soba],
        "estimator": ["perturbed"],
        "perturbation": [0.02],
        "local_steps": [2],
        "normalise": [True],
        "rescale": [True],
    },
    "cd_adam_plus": {
        "data": [*DATA],
        "optimizer": [optax.chain(optax.clip_by_global_norm(5), optax.sgd(DECAY, 0.5))],
        "compressor": [OWN],
        "downlink": [OWN],
        "chunks": [True],
        "mesh": [True],
        "seed": [1],
    },
}


def pairs():
    """Return the function and the two options of each pair, by its name."""
    found = {}
    for function, table in OPTIONS.items():
        values = [
            (f"{name}{k or ''}", name, value)
            for name, own in table.items()
            for k, value in enumerate(own)
        ]
        for a, b in itertools.combinations(values, 2):
            if a[1] != b[1]:
                found[f"{function}-{a[0]}-{b[0]}"] = function, dict([a[1:], b[1:]])
    return found


def sample(function, count, seed=0):
    """Return the names of some pairs; a new option displaces few of them."""
    names = [name for name in pairs() if name.startswith(function)]
    return sorted(names, key=lambda name: zlib.crc32(name.encode(), seed))[:count]


def error(function, directory, data=None, **options):
    """Return the largest distance of an entry from the solution."""
    data = DATA.get(data, ragged)()
    if function == "cd_adam_plus":
        return abs(flat(_trained(data, **options)) - 1.75).max()
    solution = np.minimum(2 * TARGET - 3, HIGH if "bounds" in options else np.inf)
    if function != "minimize":
        outer = {n: options.pop(n) for n in ("steps", "bounds") if n in options}
        if "inner" in options:
            options.setdefault("lower_step", None)
        method = functools.partial(FORMS[function], **options)
        options = {"method": method, "steps": STEPS, "check_rounds": 0} | outer
    elif options.keys() & {"method", "steps", "batch_size", "key", "with_keys"}:
        method = FORMS[options.get("method", "rafbo_plus")]
        options = {"steps": STEPS} | options | {"method": method}
    result = _minimized(data, directory, **options)
    assert result.status == ("unchecked" if "check_rounds" in options else "success")
    return abs(flat(result.x) - solution).max()


def _minimized(data, directory, checkpoint=False, resume=False, **options):
    def stop(point, history):
        raise dbo.Stop

    options["checkpoint"] = directory if checkpoint else None
    problem = KEYED if "with_keys" in options else PROBLEM
    solve = functools.partial(dbo.minimize, problem, START, START, data, **options)
    if not (checkpoint or resume):
        return solve()
    first = solve(callbacks=[*options.get("callbacks", ()), stop], check_rounds=0)
    return solve(resume=first if resume else None)


def _trained(data, **options):
    options = {"optimizer": optax.adam(DECAY), "nodes": 4} | options
    if "mesh" in options:
        options["mesh"] = mesh()
    method = A.single_level(PROBLEM, dbo.optim.cd_adam_plus(**options))
    if "mesh" in options or dbo.nodes.mesh_of(data):
        state = dbo.start(method, START, START, mesh(), 4)
    else:
        state = method.init(*dbo.replicate((START, START), 4))
    return dbo.run(method, jax.random.key(0), state, data, STEPS)[0].y
