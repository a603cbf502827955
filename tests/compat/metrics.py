"""The metrics of a step, as a user stores them beside a state.

With the package of a release, this writes the files that `test_metrics.py` opens:

    PYTHONPATH=. python metrics.py metrics.tar.xz
"""

import functools
import itertools
import pickle
import sys
import tarfile
import tempfile
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import serialization

import dbojax as dbo

A, F, H = dbo.algorithms, dbo.federated, dbo.hypergradients
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
)
SIZES = {"upper_step": 0.1, "lower_step": 0.1}
PAIR = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.complete(2)))
FLEET = F.fleet(F.coordinates(np.ones(3), np.ones(3)), [1.0, 1.0])
PLUS = {"steps": 9, "compressor": None}
# One method for each kind of metrics.
ARGUMENTS = {
    "soba": SIZES | {"channel": dbo.channels.server()},
    "c2dfb": SIZES | {"channel": dbo.channels.exact(PAIR)},
    "personal": {
        "upper_step": 0.1,
        "channel": dbo.channels.server(),
        "hyper": H.cg(PROBLEM, inner=H.descent(PROBLEM, optax.sgd(0.1), 2)),
    },
    "rafbo": SIZES | {"channel": F.channel(FLEET)},
    "ef_soba_plus": PLUS,
    "c2dfb_plus": PLUS | {"graph": PAIR},
}


def factory(name):
    return getattr(A, name, None) or getattr(F, name, None)


@functools.cache
def shapes(name):
    method = factory(name)(PROBLEM, **ARGUMENTS[name])
    state = jax.eval_shape(method.init, *np.ones((2, 1 if name == "rafbo" else 2, 3)))
    return jax.eval_shape(method.step, jax.random.key(0), state, np.ones(2))[1]


def filled(name, values):
    """Return the metrics between two arrays of the user, with a value in each leaf."""
    tree = np.ones(2), shapes(name), np.ones(())
    return jax.tree.map(lambda a: np.full(a.shape, next(values), a.dtype), tree)


def record(directory, tree):
    directory.mkdir()
    (directory / "pickle").write_bytes(pickle.dumps(tree))
    eqx.tree_serialise_leaves(directory / "equinox.eqx", tree)
    (directory / "flax").write_bytes(serialization.to_bytes(tree))
    with ocp.StandardCheckpointer() as saver:
        saver.save(directory / "orbax", tree)
    if hasattr(dbo, "save"):
        dbo.save(directory / "save", 7, tree)


def main(path):
    # Building an optimizer lets flax write a `Traffic`.
    dbo.communicate(dbo.channels.server(), nodes=2, axis_name=None).init(jnp.ones(3))
    with tempfile.TemporaryDirectory() as top, tarfile.open(path, "w:xz") as archive:
        for name in filter(factory, ARGUMENTS):
            record(Path(top, name), filled(name, itertools.count(1)))
        for file in Path(top).rglob("commit_success.txt"):
            file.write_text(file.read_text().replace(top, ""))
        archive.add(top, ".")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
