"""Half-finished runs on an equilibrium, and a loop over a graph that changes.

In a checkout of the release, this writes the files that `test_games.py` opens:

    PYTHONPATH=. python games.py games.tar.xz
"""

import itertools
import sys
import tarfile
import tempfile
from pathlib import Path

import jax
import optax

import dbojax as dbo
from tests.compat import serialized

CASES = [
    *itertools.product(["server", "turns"], ["one", "mesh"]),
    ("ring", "one"),
    ("local turns", "one"),
]


def field(x, y, shift):
    """Return a gradient plus a rotation, which no objective has."""
    gradient = jax.grad(serialized.PROBLEM.lower, 1)(x, y, shift)
    turned = {"bias": y["kernel"][0], "kernel": -y["bias"][None]}
    return optax.tree.add_scale(gradient, shift, turned)


def over_turns(name, mesh):
    """Gossip over a ring, and over the complete graph in every third round."""
    ring, complete = (
        dbo.topology.metropolis(graph(4))
        for graph in (dbo.topology.ring, dbo.topology.complete)
    )
    channel = dbo.channels.exact(dbo.mixing.mixer(ring, ring, complete))
    place = {"mesh": mesh} if mesh else {"axis_name": None}
    if name == "turns":
        strategy = dbo.strategies.gradient_tracking(channel, optax.sgd(0.02))
        tx = dbo.communicate(strategy, **place)
    else:
        tx = dbo.optim.local_updates(optax.sgd(0.02), optax.sgd(1), channel, 2, **place)

    def step(key, state, shifts):
        gradients = jax.vmap(jax.grad(serialized.loss))(state[0], shifts)
        updates, kept = tx.update(gradients, state[1], state[0])
        return (optax.apply_updates(state[0], updates), kept), {}

    params = dbo.replicate(serialized.variable(2), 4)
    params = dbo.place(params, mesh) if mesh else params
    return step, (params, tx.init(params))


def start(name, place):
    """Return a step, its first state, and the mesh if it has one."""
    mesh = serialized.four() if place == "mesh" else None
    if "turns" in name:
        return *over_turns(name, mesh), mesh
    problem = dbo.Problem(serialized.PROBLEM.upper, dbo.equilibrium(field))
    options = {"graph": dbo.topology.ring(4)} if name == "ring" else {}
    method = dbo.algorithms.ef_soba_plus(problem, serialized.STEPS, **options)
    return *serialized.begun(method, serialized.variable(2), mesh), mesh


def main(path):
    with tempfile.TemporaryDirectory() as top, tarfile.open(path, "w:xz") as archive:
        for case in CASES:
            serialized.record(Path(top, *case), *start(*case))
        for file in Path(top).rglob("commit_success.txt"):
            file.write_text(file.read_text().replace(top, ""))
        archive.add(top, ".")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
