"""Real clients with buffers, personal variables and solutions, and two simulations.

In a checkout of the release, this writes the directories that `test_deployed.py` opens:

    PYTHONPATH=. python deployed.py deployed.zip
"""

import pickle
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax.distributed import rounds
from tests.compat import resumed, runs, serialized, served

A, H, TOP, ADAM = dbo.algorithms, dbo.hypergradients, served.TOP, optax.adam(0.1)
UNROLLED = {"upper_step": ADAM, "lower_step": 0.2, "inner_steps": 4}
METHODS = {
    "rafbo_plus": served.METHODS["rafbo_plus"],
    "rabo": served.METHODS["rabo"],
    "ef_soba_plus": served.METHODS["ef_soba_plus"],
    "personal": lambda: A.personal(
        served.PROBLEM, channel=dbo.channels.ef14(TOP, TOP), upper_step=ADAM
    ),
    "fg2u": lambda: A.fg2u(served.PROBLEM, directions=2, **UNROLLED),
    "fg2u_plus": lambda: A.fg2u_plus(
        served.PROBLEM, compressor=TOP, windows=1, depth=1, **UNROLLED
    ),
    "single_level": lambda: A.single_level(
        served.PROBLEM, dbo.optim.cd_adam(0.1, TOP, nodes=2)
    ),
}


def protocol(name):
    return dbo.federated.protocol(METHODS[name](), jnp.ones(8), jnp.zeros(8), clients=2)


def send_solution(protocol, directory):
    server = rounds.Server(protocol, directory / "server", jax.random.key(1))
    for client, receipt in server.receipts(range(2), solution=True).items():
        rounds.reply(protocol, resumed.load, client, directory / "clients", receipt)


def solutions(protocol, directory):
    """Read the solutions of the server and of both clients."""
    places = ("server", None), ("clients", 0), ("clients", 1)
    return [
        jax.device_get(rounds.solution(protocol, directory / place, client))
        for place, client in places
    ]


def deep():
    """Return the step and the state of RAFBO+ on four rescaled hidden layers."""
    inputs, backbone = resumed.ROWS[0], dbo.tasks.representation.dense(8, (8,) * 4)

    def upper(x, y, shift):
        outputs = backbone.features(x, inputs) @ y["kernel"] + y["bias"][None]
        return jnp.mean((outputs - inputs[:, :1] - shift) ** 2)

    def kernel(layer):
        return np.eye(8) / 2 + np.cos(np.arange(64).reshape(8, 8) ** 2 + layer) / 16

    method = dbo.federated.rafbo_plus(
        dbo.Problem(
            upper, lambda x, y, shift: upper(x, y, shift) + optax.tree.vdot(y, y) / 4
        ),
        capacities=[1, 0.5, 0.5, 0.5],
        labels=(backbone.x, backbone.y),
        upper_step=0.02,
        lower_step=0.02,
        compressor=TOP,
    )
    x = [{"kernel": kernel(layer), "bias": np.full(8, 0.1)} for layer in range(4)]
    y = {"kernel": np.zeros((8, 1)), "bias": np.zeros(1)}
    return method.step, method.init(*dbo.replicate((x, y), 4))


def own_solver(mesh=None, channel=None, **options):
    """Return those of `personal(hyper=...)`, whose default was gradient tracking."""
    problem = serialized.PROBLEM
    method = A.personal(
        problem,
        channel=channel or dbo.channels.ef14(serialized.BLOCKS(), serialized.BLOCKS()),
        upper_step=ADAM,
        hyper=H.reverse(problem, H.descent(problem, optax.sgd(0.1), 3)),
        **options,
    )
    return serialized.begun(method, serialized.variable(2), mesh)


def main(path):
    """Write two rounds with their solutions, and the variables after two and four."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        for build in deep, own_solver:
            serialized.record(Path(top, build.__name__), *build())
        exact = own_solver(channel=dbo.channels.server())
        serialized.record(Path(top, "exact_server"), *exact)
        labels = dbo.models.from_flax(dbo.models.MLP((4,), 2), np.ones((1, 3))).labels()
        Path(top, "labels").write_bytes(pickle.dumps(labels))
        ends = {}
        for name in METHODS:
            own, directory = protocol(name), Path(top, name)
            _, stored = resumed.serve(own, directory, 2)
            send_solution(own, directory)
            _, last = resumed.serve(own, Path(other, name), 4)
            ends[name] = stored, solutions(own, directory), last
        Path(top, "ends").write_bytes(pickle.dumps(ends))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
