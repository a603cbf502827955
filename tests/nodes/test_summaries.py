"""What crosses between processes, for which virtual devices stand in."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.nodes import _summaries, routes


@pytest.fixture
def _apart(monkeypatch):
    monkeypatch.setattr(routes, "spans_processes", lambda mesh: True)


@pytest.mark.usefixtures("_apart")
def test_a_sketch_is_linear_and_keeps_norms_to_six_percent():
    rows = np.random.default_rng(0).normal(size=(64, 200, 128))
    rows[0], rows[1, :, 1:], rows[2] = 1, 0, rows[3] - 2 * rows[4]
    tree = {"a": rows, "mask": np.full((64, 3), -np.inf)}
    sketches = np.asarray(_summaries.sketch(dbo.place(tree, dbo.mesh(64))))
    errors = np.linalg.norm(sketches, axis=1) / np.linalg.norm(rows, axis=(1, 2)) - 1
    assert sketches.shape == (64, 127)
    assert errors.std() < 0.08
    assert abs(errors).max() < 0.2
    np.testing.assert_allclose(sketches[2], sketches[3] - 2 * sketches[4], atol=1e-9)


@pytest.mark.usefixtures("_apart")
def test_initial_values_are_sent_unless_they_are_equal():
    equal = np.tile(np.arange(200.0), (4, 1))
    nearly, swapped = equal.copy(), equal.copy()
    nearly[3, 7], swapped[1] = np.nextafter(7, 8), equal[1, ::-1]
    sends = jax.jit(lambda v: _summaries.unless_equal(lambda v: 1, lambda v: 0, v))
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    init = jax.jit(dbo.channels.choco(mix, dbo.compressors.sign(), 0.5).init)
    for v, expected in (equal, 0), (nearly, 1), (swapped, 1):
        placed = dbo.place(v, dbo.mesh(4))
        assert sends(placed) == expected
        np.testing.assert_array_equal(init(placed).copies, v[mix.neighbours[:, 1:]])


@pytest.mark.slow
@pytest.mark.usefixtures("_apart")
def test_sketches_change_the_metrics_a_little_and_no_iterate(key):
    def upper(x, y, batch):
        return jnp.sum((x - batch) ** 2) + jnp.sum((y - 1) ** 2)

    problem = dbo.Problem(upper, lambda x, y, b: jnp.sum((y - (x + b)[:300]) ** 2))
    method = dbo.algorithms.c2dfb_plus(
        problem, 20, graph=dbo.topology.ring(4), inner_steps=2
    )
    data, mesh = np.random.default_rng(0).normal(size=(4, 30_000)), dbo.mesh(4)
    start = jnp.ones(30_000), jnp.zeros(300)

    @jax.jit
    def steps(state, data):
        keys = jax.random.split(key, 12)
        return jax.lax.scan(lambda s, key: method.step(key, s, data), state, keys)

    given = dbo.start(method, *start, mesh, n=4), dbo.place(data, mesh)
    compiled = steps.lower(*given).compile()
    state, metrics = jax.device_get(compiled(*given))
    alone, exact = jax.device_get(steps(method.init(*dbo.replicate(start, 4)), data))
    chex.assert_trees_all_close(state[:3], alone[:3], atol=1e-8)
    chex.assert_trees_all_close(metrics, exact, rtol=0.25, atol=1e-8)
    assert exact.progress.travel[-1] > 0.01
    # Five sketches in float64; a single dense mean would be ten times the traffic.
    assert sum(dbo.testing.wire(compiled).values()) < 1.6 * 12 * exact.traffic.total


@pytest.mark.usefixtures("_apart")
@pytest.mark.parametrize("name", ["soba", "rafbo"])
def test_dense_variables_are_summed_in_one_buffer(name, key):
    task, mesh = dbo.tasks.quadratic(n=4, dx=3, dy=5), dbo.mesh(4)
    sizes = {"upper_step": 0.1, "lower_step": 0.1}
    method = dbo.algorithms.soba(task.problem, channel=dbo.channels.server(), **sizes)
    if name == "rafbo":
        method = dbo.federated.rafbo(task.problem, capacities=[1] * 4, **sizes)
    step = jax.jit(lambda *given: method.step(key, *given)[0][:3])
    start = task.x0 + 1, task.y0 + 1
    given = dbo.start(method, *start, mesh, n=4), dbo.place(task.batch, mesh)
    assert step.lower(*given).as_text().count("all_reduce") == 1
    alone = step(method.init(*dbo.replicate(start, 4)), task.batch)
    chex.assert_trees_all_close(step(*given), alone, rtol=1e-12)


def test_large_replicas_on_a_mesh_are_compared_by_one_number():
    rows = np.ones((2, 1025, 1024), "f4") * np.float32([1, 3])[:, None, None]
    rows = dbo.place(rows, dbo.mesh(2, devices=jax.devices()[:2]))
    numbers = _summaries.sketch(rows, equal=True)
    assert numbers.shape == (2,)
    assert dbo.consensus_error(numbers) == pytest.approx(rows.size**0.5, rel=1e-3)
