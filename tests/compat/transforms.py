"""Half-finished loops with `communicate(strategy)`.

In a checkout of the release, this writes the files that `test_transforms.py` opens:

    PYTHONPATH=. python transforms.py transforms.tar.xz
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

S = dbo.strategies
STRATEGIES = {"tracking": S.gradient_tracking, "diffusion": S.diffusion_atc}
CASES = list(itertools.product(STRATEGIES, ["one", "mesh"]))


def start(name, place):
    """Return a step, its first state, and the mesh if it has one."""
    mesh = serialized.four() if place == "mesh" else None
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    channel = dbo.channels.choco(mix, serialized.BLOCKS(), 0.5, momentum=0.3)
    strategy = STRATEGIES[name](channel, optax.sgd(0.02, 0.5))
    tx = dbo.communicate(strategy, **{"mesh": mesh} if mesh else {"axis_name": None})

    def step(key, state, shifts):
        gradients = jax.vmap(jax.grad(serialized.loss))(state[0], shifts)
        updates, kept = tx.update(gradients, state[1], state[0])
        return (optax.apply_updates(state[0], updates), kept), {}

    params = dbo.replicate(serialized.variable(2), 4)
    params = dbo.place(params, mesh) if mesh else params
    return step, (params, tx.init(params)), mesh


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
