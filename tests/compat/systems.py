"""Half-finished runs on nested variables: the five systems, `minimize`, and servers.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python systems.py systems.zip
"""

import contextlib
import functools
import pickle
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from tests.compat import resumed, runs
from tests.compat.plus import ROWS, SIZES

A, C, F = dbo.algorithms, dbo.compressors, dbo.federated
STEPS, LAST = 120, 60  # of a run, and of its last checkpoint before the interruption
X = {"prior": {"mean": np.linspace(0.5, 1, 8).reshape(2, 4)}, "shift": np.full(4, 0.3)}
Y = {"layer": {"kernel": np.zeros((2, 4)), "bias": np.zeros(4)}, "head": np.zeros(4)}
LABELS = (
    {"prior": {"mean": "_ unit"}, "shift": "unit"},
    {"layer": {"kernel": "_ unit", "bias": "unit"}, "head": "unit"},
)


def distance(y, kernel, bias, head):
    """A squared distance with another curvature in each leaf."""
    layer = jnp.sum((y["layer"]["kernel"] - kernel) ** 2)
    layer += 0.5 * jnp.sum((y["layer"]["bias"] - bias) ** 2)
    return layer + 0.75 * jnp.sum((y["head"] - head) ** 2)


def loss(y, rows):
    rows = rows[:, : len(y["head"])]  # a sub-model has fewer units
    return distance(y, rows[:2] + 2, rows[2] + 1, rows[3] - 1)


def lower(x, y, rows):
    mean, shift = x["prior"]["mean"], x["shift"]
    rows = rows[:, -len(shift) :]
    return distance(y, mean + rows[:2], shift + rows[2], -jnp.tanh(shift))


PROBLEM = dbo.Problem(lambda x, y, rows: loss(y, rows), lower)
RING = {"graph": dbo.topology.ring(4), "inner_steps": 2}
CLIENTS = {"capacities": [1.0, 1.0, 0.5, 0.5], "labels": LABELS}
# So small that the second half of a run still moves x.
SMALL = SIZES | {"upper_step": 0.01}


def cd_adam(nodes):
    return dbo.optim.cd_adam(0.01, C.sign(), nodes=nodes, axis_name=None)


def cd_adam_plus(nodes):
    return dbo.optim.cd_adam_plus(optax.adam(0.01), nodes=nodes, axis_name=None)


def single_level(optimizer):
    return A.single_level(dbo.Problem(PROBLEM.upper, PROBLEM.upper), optimizer(4))


FORMS = {
    "c2dfb": lambda: A.c2dfb(PROBLEM, compressor=C.top_k(0.5), **RING, **SMALL),
    "c2dfb_plus": lambda: A.c2dfb_plus(PROBLEM, STEPS, **RING),
    "ef_soba": lambda: A.ef_soba(PROBLEM, compressor=C.random_k(0.5), **SMALL),
    "ef_soba_plus": lambda: A.ef_soba_plus(PROBLEM, STEPS),
    "rabo": lambda: F.rabo(PROBLEM, **CLIENTS, **SMALL),
    "rafbo_plus": lambda: F.rafbo_plus(
        PROBLEM, compressor=C.top_k(0.5), **CLIENTS, **SMALL
    ),
    "fg2u": lambda: A.fg2u(PROBLEM, inner_steps=4, directions=2, **SMALL),
    "fg2u_plus": lambda: A.fg2u_plus(
        PROBLEM, inner_steps=4, windows=2, depth=2, **SMALL
    ),
    "cd_adam": lambda: single_level(cd_adam),
    "cd_adam_plus": lambda: single_level(cd_adam_plus),
}
PROTOCOLS = {
    "cd_adam": lambda: dbo.optim.protocol(cd_adam(2), loss, Y),
    "cd_adam_plus": lambda: dbo.optim.protocol(cd_adam_plus(2), loss, Y),
    "rabo": lambda: F.protocol(
        F.rabo(PROBLEM, capacities=[1.0, 0.5], labels=LABELS, **SMALL), X, Y
    ),
    "ef_soba": lambda: F.protocol(FORMS["ef_soba"](), X, Y, clients=2),
    "ef_soba_plus": lambda: F.protocol(FORMS["ef_soba_plus"](), X, Y, clients=2),
}
SOBA = functools.partial(A.soba, channel=dbo.channels.server(), **SIZES)
# The arguments of `minimize`, and the rows of its history after which it is killed.
SOLVERS = {"newton": ({}, 2), "soba": ({"method": SOBA, "steps": STEPS}, 50)}


def start(name):
    method, x = FORMS[name](), () if name.startswith("cd_adam") else X
    rows = 1 if name in ("rabo", "rafbo_plus") else 4
    return method, method.init(*dbo.replicate((x, Y), rows))


def solve(method, state, **options):
    return dbo.run(method, jax.random.key(3), state, ROWS, STEPS, every=LAST, **options)


def minimize(name, **options):
    found = dbo.minimize(PROBLEM, X, Y, ROWS, **SOLVERS[name][0], **options)
    return jax.device_get((found.x, found.y, found.history["rounds"], found.success))


def arrays(tree):
    """Return the leaves by their paths, so that a pickle names no internal class."""
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path): np.array(leaf) for path, leaf in leaves}


def served(protocol, directory, until):
    return arrays(resumed.serve(protocol, directory, until)[1])


def killed(call, *args, after, checkpoint):
    """Run until a history has more rows; return the last state before that."""
    states = []

    def kill(state, history):
        if len(history) > after:
            raise SystemExit
        states.append(arrays(state))

    with contextlib.suppress(SystemExit):
        call(*args, checkpoint=checkpoint, callbacks=[kill])
        raise AssertionError("The run ended.")
    return states[-1]


def main(path):
    """Write the directories, and beside them their states and those of whole runs."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        found = {}
        for name in FORMS:
            place, given = f"run/{name}", start(name)
            half = killed(solve, *given, after=LAST, checkpoint=Path(top, place))
            end, history = solve(*given)
            found[place] = half, arrays(end), dict(history)
        for name, (_, rows) in SOLVERS.items():
            place = f"minimize/{name}"
            killed(minimize, name, after=rows, checkpoint=Path(top, place))
            found[place] = minimize(name)
        for name, build in PROTOCOLS.items():
            place, protocol = f"rounds/{name}", build()
            half = served(protocol, Path(top, place), resumed.LAST)
            found[place] = half, served(protocol, Path(other, name), resumed.ROUNDS)
        Path(top, "whole").write_bytes(pickle.dumps(found))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
