"""C²DFB+ solves a quadratic on slow graphs, or its history says why not."""

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

import dbojax as dbo
from dbojax._runner.diagnostics import problems_of

A, T = dbo.algorithms, dbo.topology
TASK = dbo.tasks.quadratic(n=32, dx=4, dy=6)
# No objective reads the last entries of x.
PROBLEM = dbo.Problem(*(lambda x, y, b, f=f: f(x[:4], y, b) for f in TASK.problem))
START = jnp.hstack([TASK.exact.x_star + 1, jnp.linspace(-2, 2, 12)])


def first(method):
    return method.init(*dbo.replicate((START, TASK.y0), 32))


def left(state):
    """Return the share of the gap in F that the median node keeps."""
    value, least = TASK.exact.value, TASK.exact.value(TASK.exact.x_star)
    return np.median(jax.vmap(value)(state.x[:, :4]) - least) / (
        value(START[:4]) - least
    )


def test_a_leaf_that_no_node_uses_stays(key):
    task, idle = dbo.tasks.quadratic(n=16, dx=4, dy=6), jnp.full(3, 100.0)
    problem = dbo.Problem(*(lambda x, y, b, f=f: f(x[0], y, b) for f in task.problem))
    method = A.c2dfb_plus(problem, 200, graph=T.ring(16))
    state = method.init(*dbo.replicate(((task.x0, idle), task.y0), 16))
    state, history = dbo.run(method, key, state, task.batch, 200)
    np.testing.assert_allclose(state.x[1].mean(0), idle, 1e-9)
    np.testing.assert_allclose(state.x[0].mean(0), task.exact.x_star, atol=0.02)
    assert history.problems() == []


@pytest.mark.slow
def test_entries_with_a_tiny_gradient_stay_despite_noise(key):
    task = dbo.tasks.quadratic(n=16, dx=8, dy=12)
    weak = (lambda x, y, b, f=f: f(x[:8] + 1e-6 * x[8:], y, b) for f in task.problem)

    def sampler(key, step):
        noise = jax.random.normal(jax.random.fold_in(key, step), task.batch.upper.shape)
        return task.batch._replace(upper=task.batch.upper + noise)

    method = A.c2dfb_plus(dbo.Problem(*weak), 300, graph=T.ring(16))
    state = method.init(*dbo.replicate((jnp.ones(16), task.y0), 16))
    state, _ = dbo.run(method, key, state, sampler, 300)
    x = state.x.mean(0)
    assert np.sqrt(np.mean((x[8:] - 1) ** 2)) < 0.01
    np.testing.assert_allclose(x[:8], task.exact.x_star, atol=0.2)


def test_local_steps_converge_beside_hubs_and_report_their_drift(key):
    graph = nx.davis_southern_women_graph()
    method = A.c2dfb_plus(PROBLEM, 300, graph=graph, local_steps=10)
    state, history = dbo.run(method, key, first(method), TASK.batch, 300)
    assert left(state) < 0.005
    y = np.asarray(state.y)
    drift = np.sqrt(y.var(0).sum()) / np.linalg.norm(y.mean(0))
    np.testing.assert_allclose(history["progress_drift"][-1], drift, 1e-5)


def test_the_findings_on_disagreement():
    def found(of_x=0.01, of_y=0.01, consensus=1.0):
        names = "progress_disagreement", "progress_drift", "consensus_y"
        columns = (a * np.ones(100) for a in (of_x, of_y, consensus))
        return " ".join(problems_of(dict(zip(names, columns, strict=True)), None))

    falling = np.linspace(1, 0, 100)
    assert found() == found(of_x=0.5 * falling) == found(of_y=falling) == ""
    assert "middle of the run" in found(of_x=falling)
    assert "mean of y is 0.5" in found(of_y=0.5)
    assert found(of_y=0.5, consensus=falling) == ""  # y itself goes to zero


def test_only_slow_graphs_and_dense_messages_get_velocities(key):
    def shapes(graph, **options):
        method = A.c2dfb_plus(PROBLEM, 300, graph=graph, **options)
        state = jax.eval_shape(lambda: first(method))
        return method, state, {path for path, _ in jax.tree.leaves_with_path(state)}

    star = T.star(32)
    (method, state, names), plain = shapes(star), shapes(star, momentum=0)
    assert {path[1].name for path in names - plain[2]} == {"velocity"}
    assert plain[2] < names
    for own in shapes(T.torus(4, 8)), shapes(star, compressor=dbo.compressors.sign()):
        assert not hasattr(own[1].memory, "velocity")
    # A state keeps its form, whatever the method's momentum.
    for step, old in (method.step, plain[1]), (plain[0].step, state):
        new, _ = jax.eval_shape(step, key, old, TASK.batch)
        assert jax.tree.structure(new) == jax.tree.structure(old)
    with pytest.raises(ValueError, match="`local_steps` take no"):
        shapes(star, momentum=0.5, local_steps=3)


@pytest.mark.slow
def test_one_device_equals_eight(key):
    task = dbo.tasks.quadratic(n=16, dx=4, dy=6)
    method = A.c2dfb_plus(task.problem, 30, graph=T.star(16), inner_steps=2)
    start, ends = dbo.replicate((task.x0, task.y0), 16), []
    for own, data in (start, task.batch), dbo.place((start, task.batch), dbo.mesh(16)):
        state, _ = dbo.run(method, key, method.init(*own), data, 30)
        ends.append(np.hstack([state.x, state.y, state.memory.velocity["x"][0]]))
    assert abs(ends[0][:, :4] - task.x0[None]).max() > 0.01
    np.testing.assert_allclose(*ends, atol=1e-6)


def test_a_short_run_on_a_star_closes_most_of_its_gap(key):
    method = A.c2dfb_plus(PROBLEM, 60, graph=T.star(32))
    assert left(dbo.run(method, key, first(method), TASK.batch, 60)[0]) < 0.25
