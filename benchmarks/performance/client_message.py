"""Both sides of `client_cost`, with any version of dbojax. No connection is opened.

As on Flower, each message gets a new process, and the context lasts for the run.
"""

import json
import pickle
import subprocess
import sys
from pathlib import Path
from time import process_time as clock
from typing import Any

import jax
import numpy as np
import optax
from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp  # noqa: F401
from flwr.supercore.task_identity import TaskIdentity

jax.devices()
OTHERS = clock()  # Python, JAX, optax and Flower

import dbojax as dbo
from dbojax.distributed import flower, rounds
from examples.slow_link import train as example

IMPORTED = clock()
MESSAGES = 5
TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1


def protocol(name: str) -> Any:
    start = example.initial(0)
    if name == "CD-Adam+":
        tx = dbo.optim.cd_adam_plus(optax.adam(0.01), nodes=1)
        return dbo.optim.protocol(tx, lambda w, b: example.upper(*w, b), start)
    if name == "EF-SOBA+":
        method = dbo.algorithms.ef_soba_plus(example.problem, 100)
    else:
        sizes = {"upper_step": 0.02, "lower_step": 0.05, "local_steps": 5}
        labels = [("_ a", "a"), ("a b", "b")], ("b _", "_")
        method = dbo.federated.rabo(
            example.problem, capacities=[1.0], labels=labels, **sizes
        )
    return dbo.federated.protocol(method, *start, clients=1)


def load(client: int, t: int, directory: str) -> tuple:
    rng = np.random.default_rng(t)
    return rng.standard_normal((64, 784), "f4"), rng.integers(10, size=64, dtype="i4")


def answer(name: str, file: Path) -> None:
    app, built = flower.client_app(protocol(name), load), clock()
    request, context = pickle.loads(file.read_bytes())
    message = flower._message(request, dst_node_id=1, message_type="train")
    reply = flower._packet(app(message, context))
    parts = np.diff([0, OTHERS, IMPORTED, built, clock()]).tolist()
    file.write_bytes(pickle.dumps((reply, context, parts)))


def serve(name: str, directory: Path) -> list[list[float]]:
    server, file = (
        rounds.Server(protocol(name), directory / "server"),
        directory / "mail",
    )
    config = {"partition-id": 0, "directory": str(directory)}
    context, times = Context(1, 1, config, RecordDict(), {}), []
    for _ in range(MESSAGES):
        file.write_bytes(pickle.dumps((server.requests([0])[0], context)))
        subprocess.run([sys.executable, __file__, name, file], check=True)
        reply, context, parts = pickle.loads(file.read_bytes())
        if (report := server.finish({0: reply})).absent:
            raise SystemExit(str(report))
        times.append(parts)
    return times


if __name__ == "__main__":
    name, path = sys.argv[1], Path(sys.argv[2])
    print(json.dumps((serve if path.is_dir() else answer)(name, path)))
