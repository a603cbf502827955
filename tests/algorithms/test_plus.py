"""The forms without step sizes, and what their runs say about themselves."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.algorithms._moves import floored_adam
from dbojax.bench.papers.plus.settings import conditioned, ridge

A, N, STEPS, KEY = dbo.algorithms, 8, 1000, jax.random.key(0)
FORMS = {
    "server": lambda problem, **k: A.ef_soba_plus(problem, STEPS, **k),
    "ring": lambda problem, **k: A.c2dfb_plus(
        problem, STEPS, graph=dbo.topology.ring(N), **k
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_quadratic_is_solved_at_any_scale_or_the_run_says_why_not(form):
    task = conditioned(N)
    f, g = task.problem
    problem = dbo.Problem(
        lambda x, y, b: b[0] * f(x, y, b[1]), lambda x, y, b: b[0] * g(x, y, b[1])
    )
    method = FORMS[form](problem)
    start = method.init(*dbo.replicate((task.x0, task.y0), N))

    def run(data, scales=(1.0, 1.0)):
        parts = zip(scales, data, strict=True)
        batch = dbo.Batch(*((jnp.full(N, scale), part) for scale, part in parts))
        state, history = dbo.run(method, KEY, start, batch, STEPS)
        return state.x, " ".join(history.problems())

    x, said = run(task.batch)
    assert np.linalg.norm(x[0] - task.test) < 0.05 * np.linalg.norm(task.test)
    assert not said
    # Powers of two change no digit.
    np.testing.assert_allclose(run(task.batch, (128.0, 1 / 64))[0], x, atol=1e-9)
    assert "x circled" in run(conditioned(N, condition=5000.0).batch)[1]
    easy = conditioned(N, condition=2.0).batch
    assert "Raise `reach`" in run(easy._replace(upper=easy.upper + 300))[1]


@pytest.mark.slow
def test_a_run_says_that_the_inputs_are_scaled():
    def said(task):
        method = A.ef_soba_plus(task.problem, 500)
        start = method.init(*dbo.replicate((task.x0, task.y0), task.n))
        return " ".join(dbo.run(method, KEY, start, task.batch, 500)[1].problems())

    assert not said(ridge())
    assert "Standardize the inputs" in said(ridge(scale=100.0))


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_run_resumes_on_eight_devices_as_it_goes_on_one(form, tmp_path):
    task, mesh = conditioned(N), dbo.mesh(N)
    method = FORMS[form](task.problem)
    start = method.init(*dbo.replicate((task.x0, task.y0), N))
    whole, _ = dbo.run(method, KEY, start, task.batch, 6, every=3)
    start = dbo.start(method, task.x0, task.y0, mesh, N)
    batch = dbo.place(task.batch, mesh)
    for steps in 3, 6:
        end, _ = dbo.run(method, KEY, start, batch, steps, every=3, checkpoint=tmp_path)
    assert len(end.x.sharding.device_set) == N
    assert np.abs(whole.x).max() > 1e-3
    pair = jax.device_get([(state.x, state.y, state.z) for state in (end, whole)])
    chex.assert_trees_all_close(*pair, atol=1e-9)


def test_messages_are_fifteen_times_smaller():
    problem = dbo.Problem(*[lambda x, y, b: x.sum() * y @ y] * 2)
    start = dbo.replicate((jnp.ones(1000, "float32"), jnp.ones(330, "float32")), N)

    def sent(method):
        _, metrics = jax.eval_shape(lambda: method.step(KEY, method.init(*start), None))
        return metrics.traffic.total

    dense = N * 2 * 4 * (1000 + 2 * 330)
    assert dense / 20 < sent(FORMS["server"](problem)) < dense / 15


def test_adam_takes_no_huge_step_where_squares_underflow():
    adam, tiny = floored_adam(0.1, 10, 0.99), jnp.full(3, 1e-22, "float32")
    with jax.enable_x64(False):
        assert np.abs(adam.update(tiny, adam.init(tiny))[0]).max() < 0.1


@pytest.mark.parametrize(
    ("signs", "words"),
    [
        ({}, ""),
        ({"held": 0.9}, "x was held"),
        ({"travel": 0.001}, "x has hardly moved"),
        ({"grown": 9}, "x started far"),
        ({"drift": 0.6}, "The lower level lags"),
    ],
)
def test_the_last_measured_progress_decides(signs, words):
    good = {"pace": 0.5, "push": 0, "slope": 0, "held": 0, "travel": 1, "drift": 0}
    good |= {"far": 6, "grown": 2}
    columns = {f"progress_{k}": [9.0, v, np.nan] for k, v in (good | signs).items()}
    said = dbo.History(columns).problems()
    assert [each[: len(words)] for each in said] == [words] * bool(words)


@pytest.mark.parametrize("bad", [{"compressor": "top_k"}, {"reach": -1.0}])
@pytest.mark.parametrize("form", FORMS)
def test_bad_options_are_refused(form, bad):
    with pytest.raises(ValueError, match=next(iter(bad))):
        FORMS[form](dbo.Problem(jnp.sum, jnp.sum), **bad)
