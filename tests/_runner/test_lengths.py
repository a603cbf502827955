"""Runs of all lengths share one compiled loop."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._runner import _chunks
from dbojax._tracing import cache, constants, executables


@pytest.fixture
def loops(monkeypatch):
    """The rows of metrics in each loop that is built during the test."""
    built, chunk = [], _chunks._chunk

    def counted(*args, **kwargs):
        built.append(args[3])
        return chunk(*args, **kwargs)

    monkeypatch.setattr(_chunks, "_chunk", counted)
    monkeypatch.setattr(executables, "_kept", {})
    return built


def add(key, total, batch):
    return total + batch, {"total": total}


@pytest.mark.parametrize(
    ("batches", "options"),
    [
        (lambda key, step: step, {}),
        (lambda key, step: step, {"evaluate": lambda state: 0.0}),
        (dbo.from_host(np.int32), {}),
    ],
)
def test_one_loop_serves_all_lengths(key, loops, batches, options):
    for steps in 120, 200, 301:
        end, history = dbo.run(add, key, jnp.zeros(()), batches, steps, **options)
        assert [*history["total"], end] == [0, *np.arange(steps).cumsum()]
    assert len(loops) == 1


def test_a_short_run_reserves_little_memory_for_metrics(key, loops):
    dbo.run(add, key, jnp.zeros(2**19), 1.0, 3)
    dbo.run(add, key, jnp.zeros(()), 1.0, 3, every=10**9)
    assert loops == [3, 2000]


def test_metrics_may_be_sharded_explicitly(key):
    mesh = jax.make_mesh((2,), ("nodes",), (jax.sharding.AxisType.Explicit,))
    start = jax.device_put(np.arange(2.0), jax.NamedSharding(mesh, jax.P("nodes")))
    with jax.set_mesh(mesh):
        assert dbo.run(add, key, start, 1.0, 2)[1]["total"].tolist() == [[0, 1], [1, 2]]
    assert dbo.run(add, key, start, 1.0, 2)[1]["total"].tolist() == [[0, 1], [1, 2]]


PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - 7.25 * b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
)
LINK, ONES = dbo.topology.complete(2), np.ones((2, 3))
FORMS = {
    "server": dbo.algorithms.ef_soba_plus,
    "gossip": functools.partial(dbo.algorithms.c2dfb_plus, graph=LINK),
}


@pytest.mark.parametrize(("form", "on_mesh"), [("server", True), ("gossip", False)])
def test_steps_and_reach_are_inputs_that_sites_can_compare(key, form, on_mesh):
    data = dbo.place(ONES, dbo.mesh(2)) if on_mesh else ONES
    x = {"a": data, "b": data}
    problem = dbo.Problem(*(lambda x, *a, h=h: h(x["a"] * x["b"], *a) for h in PROBLEM))
    state, programs = FORMS[form](problem, 9).init(x, data), []
    for steps, reach in (20, 1), (30, 0.5):
        step = jax.jit(FORMS[form](problem, steps, reach=reach).step)
        program, arrays = cache.trace(step, key, state, data)
        found = constants.arguments(program.jaxpr, arrays)
        assert found == {"steps": [steps], "reach": [reach]}
        every, settings = constants.counted(program.jaxpr, arrays)
        assert 7.25 in every.keys() - settings.keys()  # it may be a site's own data
        programs.append(program)
    assert programs[0] == programs[1]


def test_a_shared_loop_follows_its_own_schedule(key, loops):
    def end(steps, length, **options):
        method = FORMS["server"](PROBLEM, steps, compressor=None, **options)
        return dbo.run(method, key, method.init(ONES, ONES), ONES, length)[0].x

    short = end(20, 20)
    assert (end(40, 20) != short).all()
    assert (end(20, 20, reach=0.1) < short).all()
    assert (end(40, 40) > short).all()
    assert len(loops) == 1
