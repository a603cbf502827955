"""A server and its clients on different platforms."""

from dataclasses import replace
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from jax._src.interpreters import mlir
from jax.extend.core.primitives import cond_p

import dbojax as dbo
from dbojax.distributed import rounds

TARGETS = np.random.default_rng(0).normal(size=(2, 1000))


def protocol():
    tx = dbo.optim.cd_adam_plus(optax.sgd(0.1), nodes=2)
    return dbo.optim.protocol(tx, lambda w, t: ((w - t) ** 2).sum(), np.zeros(1000))


def lowered_for(platform):
    """Unlike with `code_of`, the traced programs stay equal, as both sides demand."""
    swap, rule = {"cpu": platform, platform: "cpu"}, mlir._lowerings[cond_p]

    def cond(context, *args, branches_platforms=None, **params):
        if branches_platforms:
            params["branches_platforms"] = tuple(
                own and tuple(swap.get(p, p) for p in own) for own in branches_platforms
            )
        return rule.rule(context, *args, **params)

    return mock.patch.dict(mlir._lowerings, {cond_p: replace(rule, rule=cond)})


def test_the_lowering_takes_the_branch_of_another_platform():
    with lowered_for("cuda"):
        branches = {"cpu": lambda: 0, "cuda": lambda: 1}
        assert jax.jit(lambda: jax.lax.platform_dependent(**branches))() == 1


@pytest.mark.parametrize("platform", ["cuda", "tpu"])
def test_a_cpu_serves_clients_on_accelerators(platform, tmp_path):
    """Each side has its own protocol, and compiles it with its own code."""
    server, at_clients = rounds.Server(protocol(), tmp_path / "server"), protocol()

    def load(client, *_):
        return TARGETS[client]

    for _ in range(24):
        requests = server.requests(range(2))
        with lowered_for(platform):
            replies = {
                c: rounds.reply(at_clients, load, c, tmp_path, request)
                for c, request in requests.items()
            }
        assert server.finish(replies).counted == (0, 1)
    mean = TARGETS.mean(0)
    assert abs(server.model - mean).mean() < 0.25 * abs(mean).mean()
