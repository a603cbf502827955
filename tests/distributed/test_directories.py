"""A server's directory belongs to one method, and its model is the solution."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.distributed import rounds

PROBLEM = dbo.Problem(
    lambda x, y, t: jnp.sum((y - t) ** 2), lambda x, y, t: jnp.sum((y - x) ** 2)
)
ZEROS = np.zeros(2)


def cd_adam(rate):
    tx = dbo.optim.cd_adam(rate, dbo.compressors.sign(), nodes=2)
    return dbo.optim.protocol(tx, lambda w, t: PROBLEM.upper((), w, t), ZEROS)


def cd_adam_plus(rate):
    tx = dbo.optim.cd_adam_plus(optax.adam(rate), nodes=2)
    return dbo.optim.protocol(tx, lambda w, t: PROBLEM.upper((), w, t), ZEROS)


def ef_soba(rate):
    options = {"lower_step": 0.1, "compressor": dbo.compressors.top_k(1)}
    method = dbo.algorithms.ef_soba(PROBLEM, upper_step=rate, **options)
    return dbo.federated.protocol(method, ZEROS, ZEROS, clients=2)


def rabo(rate):
    sizes = {"upper_step": optax.sgd(rate), "lower_step": 0.1}
    method = dbo.federated.rabo(PROBLEM, capacities=[1.0, 1.0], **sizes)
    return dbo.federated.protocol(method, ZEROS, ZEROS)


def replies(protocol, packets, home):
    def load(client, t, directory):
        return np.full(2, 3.0)

    return {c: rounds.reply(protocol, load, c, home, p) for c, p in packets.items()}


def deploy(protocol, home, until):
    server = rounds.Server(protocol, home / "server")
    while server.round < until:
        server.finish(replies(protocol, server.requests(range(2)), home))
        server.save()
    return server


@pytest.mark.parametrize(
    "build",
    [cd_adam, cd_adam_plus, ef_soba, rabo],
)
def test_a_server_refuses_the_directory_of_another_method(build, tmp_path, monkeypatch):
    deploy(build(0.01), tmp_path, 1)
    with pytest.raises(ValueError, match=r"another method.*`rounds\.solution"):
        deploy(build(0.5), tmp_path, 2)
    rounds.solution(build(0.5), tmp_path / "server")  # to continue on purpose
    for library in "jax", "optax", "dbojax":
        monkeypatch.setattr(f"{library}.__version__", "99.0.0")
        assert deploy(build(0.01), tmp_path, 0).round == 1


def test_a_server_refuses_the_directory_of_another_start(tmp_path):
    def build(start):
        tx = [dbo.communicate(dbo.channels.server(), nodes=2), optax.sgd(0.1)]
        return dbo.optim.protocol(tx, lambda w, _: jnp.sum(w**2), start)

    start = np.ones(2)
    model = deploy(build(start), tmp_path, 1).model
    with pytest.raises(ValueError, match="holds a run with another start"):
        deploy(build(7 * start), tmp_path, 2)
    for until, same in enumerate([model, start + 1e-9, model], 2):
        end = deploy(build(same), tmp_path, until).model
        np.testing.assert_allclose(end, 0.8**until)


def test_the_model_of_a_penalty_method_has_not_seen_the_upper_data(tmp_path):
    step = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.1))
    phase = dbo.algorithms.Phase(x=step, y=step, z=step)
    method = dbo.algorithms.compose(PROBLEM, dbo.oracles.penalty(PROBLEM, 1.0), phase)
    protocol = dbo.federated.protocol(method, ZEROS, ZEROS + 1, clients=2)
    server = deploy(protocol, home := tmp_path / "seed[0]", 1)
    np.testing.assert_allclose(server.model.y, 1 - 0.1 * 2)  # a step on g alone
    replies(protocol, server.receipts(range(2), solution=True), home)
    np.testing.assert_array_equal(rounds.solution(protocol, home, 1)[1], server.model.y)
