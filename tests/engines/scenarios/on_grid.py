"""The server's app on a grid within this process, with nodes that are set up wrong."""

import types

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flwr.app import Error, Message
from flwr.supercore.task_identity import TaskIdentity

import dbojax as dbo
from dbojax.distributed import flower, rounds

TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
flower._POLL = 0.01
tx = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=3)
protocol = dbo.optim.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(4))


class Grid:
    """Node i has the i-th configuration. The replies of late nodes never arrive."""

    def __init__(self, load, configs, late=()):
        self.app = flower.client_app(protocol, load)
        self.configs, self.late, self.replies = configs, late, []

    def get_node_ids(self):
        return range(len(self.configs))

    def push_messages(self, messages):
        for message in messages:
            message.metadata.__dict__["_message_id"] = message.object_id
            node, kind = message.metadata.dst_node_id, message.metadata.message_type
            context = types.SimpleNamespace(node_config=self.configs[node])
            try:
                answer = self.app(message, context)
            except Exception as error:
                answer = Message(Error(2, str(error)), reply_to=message)
            if kind == "query" or node not in self.late:
                self.replies.append(answer)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, ids):
        replies, self.replies = self.replies, []
        return replies


def run(grid, count, directory="run"):
    reports = []
    app = flower.server_app(
        protocol, count, directory, timeout=3, callback=lambda _, r: reports.append(r)
    )
    app(grid, None)
    return reports


def ones(client, t, directory):
    return np.ones(4)


def missing(client, t, directory):
    raise FileNotFoundError("no data")


# The last three have a number that is taken, one that is too large, and none.
configs = [{"partition-id": i, "directory": "."} for i in (0, 1, 1, 3)] + [{}]
(report,) = run(Grid(ones, configs, late=[0]), 1)
assert (report.counted, report.absent) == ((1,), {0: "no reply in time"})

for count, failures in ((3, 2), (100, 5)):
    with pytest.raises(RuntimeError, match=f"last {failures} rounds had no usable"):
        run(Grid(missing, configs[:1]), count)
    assert rounds.Server(protocol, "run").round == 1
assert [report.round for report in run(Grid(ones, configs[:2]), 3)] == [1, 2]
assert run(Grid(missing, []), 3) == []

# Nodes with another start get the server's, and no round is lost.
grid = Grid(ones, configs[:2])
protocol = dbo.optim.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), -jnp.ones(4))
assert [report.counted for report in run(grid, 2, "other")] == [(0, 1)] * 2

# `minimize` ends with a status while a client is not connected, and then resumes.
problem = dbo.Problem(lambda x, y, b: (y - b[0]) ** 2, lambda x, y, b: (y - x) ** 2)
protocol = rounds.Objectives(problem, 0.0, 0.0)


def minimize(grid):
    sites = flower.clients(grid, 2, timeout=3)
    return dbo.minimize(problem, 0.0, 0.0, sites, checkpoint="minimize")


with pytest.warns(UserWarning, match="Client 1 is absent: 'not connected'"):
    assert minimize(Grid(ones, configs[:1])).status == "client absent"
result = minimize(Grid(ones, configs))
assert (result.status, round(float(result.x), 3)) == ("success", 1)

# CD-Adam+ gives the model and the bytes of the simulation.
tx = dbo.optim.cd_adam_plus(optax.adamw(0.1), nodes=2)
start, targets = jnp.zeros((16, 20)), np.random.default_rng(0).normal(size=(2, 16, 20))
protocol = dbo.optim.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), start)
reports = run(Grid(lambda client, t, _: targets[client], configs[:2]), 4, "plus")
params, state = start, tx.init(start)
for _ in range(4):
    updates, state = tx.update(2 * (params - targets), state, params)
    params += updates
np.testing.assert_allclose(rounds.Server(protocol, "plus").model, params, atol=1e-6)
traffic = optax.tree.get(state, "traffic")
assert reports[-1].up == dict.fromkeys((0, 1), traffic.message)
assert reports[-1].down == dict.fromkeys((0, 1), traffic.down)
