"""The forms without step sizes, and what their runs say about themselves."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.signal import max_len_seq

import dbojax as dbo
from dbojax._compose.moves import floored_adam
from dbojax._systems.step_sizes import automatic, measurements
from dbojax.bench.papers.plus.settings import conditioned

A, N, STEPS, KEY = dbo.algorithms, 8, 1000, jax.random.key(0)
FORMS = {
    "server": lambda problem, steps=STEPS, **k: A.ef_soba_plus(problem, steps, **k),
    "ring": lambda problem, steps=STEPS, **k: A.c2dfb_plus(
        problem, steps, graph=dbo.topology.ring(N), **k
    ),
}


@pytest.mark.slow
def test_a_quadratic_is_solved_at_any_scale():
    task = conditioned(N)
    f, g = task.problem
    problem = dbo.Problem(
        lambda x, y, b: b[0] * f(x, y, b[1]), lambda x, y, b: b[0] * g(x, y, b[1])
    )
    method = FORMS["server"](problem)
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
    # The preconditioner removes the scales of y's entries. A server's compression adds
    # noise in proportion to the condition, see the next test.
    hard = conditioned(N, condition=1e4)
    x, said = run(hard.batch)
    assert np.linalg.norm(x[0] - hard.test) < 0.05 * np.linalg.norm(hard.test)
    easy = conditioned(N, condition=2.0)  # the units of x grow on its way
    x, said = run(easy.batch._replace(upper=easy.batch.upper + 300))
    assert np.abs(x[0] - easy.test - 300).max() < 3
    assert not said


def valley(narrowness):
    """Return a problem whose lower Hessian no diagonal scaling improves; x* = 0."""

    def lower(x, y, _):
        gap = y - x
        return gap.sum() ** 2 + gap @ gap / narrowness

    return dbo.Problem(lambda x, y, shift: jnp.sum((y - shift) ** 2), lower)


def reported(method, steps, batches, x=(1.0, -2.0), y=(-9.0, 9.0), n=2):
    start = method.init(*dbo.replicate((jnp.array(x), jnp.array(y)), n))
    state, history = dbo.run(method, KEY, start, batches, steps)
    return state.x, " ".join(history.problems()), history


def test_residuals_are_reported_and_more_steps_help():
    def run(steps):
        method = A.ef_soba_plus(valley(300), steps, compressor=None)
        return reported(method, steps, jnp.zeros(2))

    (short, said, _), (long, silence, _) = run(60), run(3000)
    assert "y has not converged" in said
    assert "z has not converged" in said
    assert np.abs(long).max() < 0.05 < 1 < np.abs(short).max()
    assert not silence


def test_steps_beyond_the_plan_are_reported_and_a_longer_plan_helps():
    def run(steps):
        method = A.ef_soba_plus(valley(1), steps, compressor=None)
        # `run` would refuse the method itself.
        hidden = (lambda *a: method.init(*a)), (lambda *a: method.step(*a))
        return reported(dbo.Algorithm(*hidden), 300, jnp.zeros(2))

    (short, said, _), (whole, silence, _) = run(20), run(300)
    assert "last 280 steps, beyond the method's `steps`" in said
    assert np.abs(whole).max() < 0.05 < np.abs(short).max()
    assert not silence


@pytest.mark.parametrize("form", FORMS)
def test_a_rise_of_the_loss_is_reported_and_x_goes_on(form):
    def targets(key, step):
        batch = jnp.full(N, jnp.where(step < 200, 0.0, 30.0))
        return (
            dbo.InnerBatches(batch, jnp.tile(batch, (10, 1)))
            if form == "ring"
            else batch
        )

    method = FORMS[form](valley(1), compressor=None)
    _, _, history = reported(method, 220, targets, n=N)
    assert "progress_restarts" not in history
    assert history["progress_travel"][199:].min() > 0.5

    def said(steps):
        return " ".join(
            dbo.History({n: a[:steps] for n, a in history.items()}).problems()
        )

    assert not said(200)
    assert "above its value at the start" in said(205)
    assert "whiten y, take three to ten times the `steps`" in said(205)
    assert "still waiting for y and z" in said(2)


@pytest.mark.slow
@pytest.mark.parametrize("damped", [False, True])
def test_x_does_not_follow_the_batch_that_y_and_z_have_fitted(damped, monkeypatch):
    # F is constant. On a single batch b, y = b x and f = b y have the slope b² = 1.
    problem = dbo.Problem(lambda x, y, b: b * y, lambda x, y, b: (y - b * x) ** 2)
    if damped:  # z remembers several batches, so signs must be uncorrelated at all lags
        signs = 2.0 * max_len_seq(6)[0] - 1
    else:
        monkeypatch.setattr(automatic, "GRAPH", automatic.GRAPH._replace(trust=1e6))
        signs = np.array([1.0, 1.0, -1.0, -1.0])  # successive ones are uncorrelated
    signs = jnp.resize(signs, 100)
    options = {"graph": dbo.topology.ring(2), "compressor": None, "upper_step": 0.01}
    method = A.c2dfb_plus(problem, 100, **options)
    # All ten inner rounds of a step get its sign.
    x, *_ = reported(method, 100, lambda key, t: jnp.full(2, signs[t // 10]), 0.0, 1.0)
    assert np.abs(x).max() < 0.2


def test_advice_after_a_nan_names_only_arguments_of_the_method():
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum(x * jnp.log(x) + 3 * y),
        lambda x, y, b: jnp.sum((y - x - b) ** 2),
    )
    # The default rule tries its steps, and so stays away from x = 0.
    method = A.ef_soba_plus(
        problem, 300, bounds=(0, 10), compressor=None, upper_step=1.0
    )
    with pytest.raises(dbo.DivergedError, match="Choose `bounds`") as raised:
        reported(method, 300, jnp.array([-1.0, 1.0]), (1.0, 1.0), (0.0, 0.0))
    assert not re.search("step sizes|lower_step|linear_step", str(raised.value))


@pytest.mark.parametrize(
    ("form", "chosen"), [("server", None), ("server", "bfloat16"), ("ring", None)]
)
def test_a_step_has_the_highest_precision_unless_the_user_chose_one(form, chosen):
    seen, ones = set(), jnp.ones((N, 3))

    def loss(x, y, rows):
        seen.add(jax.config.jax_default_matmul_precision)
        return jnp.sum((rows @ y - x) ** 2)

    method = FORMS[form](dbo.Problem(loss, loss), compressor=None)
    state = jax.eval_shape(method.init, ones, ones)
    with jax.default_matmul_precision(chosen):
        jax.eval_shape(method.step, KEY, state, ones)
    assert seen == {chosen or "highest"}


def test_probes_equilibrate_a_hessian():
    root = np.diag([1e-2, 1.0, 1e3]) @ (np.eye(3) + 0.3)
    problem = dbo.Problem(jnp.sum, lambda x, y, _: jnp.sum((y @ root) ** 2) / 2)

    def probe(carry, step):
        key, ones = jax.random.fold_in(KEY, step), jnp.ones(3)
        at = problem, key, 0.0, ones, None, *carry, (ones, ones)
        found, change, power = measurements.curvatures(
            *at, 3 / (10 + step) ** 0.7, step
        )
        return (measurements.equilibrated(carry[0], change), power), found

    (log_norms, _), found = jax.lax.scan(probe, (jnp.zeros(3),) * 2, jnp.arange(4000))
    scaled = np.exp(-log_norms / 2)[:, None] * root
    norms = np.linalg.norm(hessian := scaled @ scaled.T, axis=1)
    assert norms.max() < 1.2 * norms.min()
    np.testing.assert_allclose(found.largest[-1], np.linalg.eigvalsh(hessian)[-1], 0.05)


def test_the_measured_contraction_is_the_typical_one():
    C, like = dbo.compressors, jnp.zeros(1000)
    measure = jax.jit(measurements.contraction, static_argnums=0)
    assert measure(C.top_k(0.1), like) == pytest.approx(0.1)
    assert measure(C.blockwise(), like) == pytest.approx(0.81, abs=0.03)


@jax.enable_x64(False)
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


def test_the_last_measured_progress_of_any_run_decides():
    def said(*rows):
        return dbo.History({"progress_residual_z": np.array(rows)}).problems()

    assert not said([9, 9], [0.1, 0.2], [np.nan, np.nan])
    assert "residual is 0.7" in said([0, 0], [0.1, 0.7], [np.nan, np.nan])[0]


@pytest.mark.parametrize(
    "bad", [{"compressor": "top_k"}, {"reach": -1.0}, {"bounds": [0]}]
)
@pytest.mark.parametrize("form", FORMS)
def test_bad_options_are_refused(form, bad):
    with pytest.raises(ValueError, match=next(iter(bad))):
        FORMS[form](dbo.Problem(jnp.sum, jnp.sum), **bad)
