"""Sites with broken data are named, and weights stay out of a personal g."""

import functools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.compose import local_update
from dbojax.base import by_level
from dbojax.data import samplers
from dbojax.hypergradients._broken import Examiner
from dbojax.nodes._padded import for_personal

A, H, SERVER, N = dbo.algorithms, dbo.hypergradients, dbo.channels.server(), 8
RATES = {"upper_step": 0.05, "lower_step": 0.05}
pytestmark = pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
ROWS = np.random.default_rng(0).normal(1, 0.3, (N, 6))


def fit(x, y, batch):
    return batch.mean((y - batch.data) ** 2)


NEAR = dbo.Problem(fit, lambda x, y, b: fit(x, y, b) + jnp.sum((y - x) ** 2))
METHODS = {
    "soba": lambda: A.soba(NEAR, channel=SERVER, **RATES),
    "rafbo": lambda: dbo.federated.rafbo(NEAR, capacities=[1.0] * N, **RATES),
    "plus": lambda steps=60: A.ef_soba_plus(NEAR, steps, compressor=None),
    "ring": lambda: A.c2dfb(NEAR, graph=dbo.topology.ring(N), **RATES),
    "cd_adam": lambda: A.single_level(
        NEAR, dbo.optim.cd_adam_plus(optax.adam(0.05), nodes=N)
    ),
}
OTHERS = ["rafbo", "plus", "ring"]


def with_cell(value):
    """Return data in which site 7 has this value in one lower row."""
    levels = jnp.asarray(ROWS), jnp.asarray(ROWS).at[7, 0].set(value)
    return dbo.Batch(*(dbo.Shard(rows, jnp.ones(ROWS.shape, bool)) for rows in levels))


def nan_in_step_31(key, t):
    return with_cell(jnp.where(t == 30, jnp.nan, 1))


def run(method, batches, steps=60, n=N, **options):
    start = method.init(*jnp.zeros((2, n, 1)))
    return dbo.run(method, jax.random.key(0), start, batches, steps, **options)


@pytest.mark.parametrize("name", ["soba", *OTHERS])
def test_a_run_names_the_site(name):
    method = METHODS[name]()
    assert "node" not in str(run(method, with_cell(1))[1].problems())
    history = pickle.loads(pickle.dumps(run(method, with_cell(-999))[1]))
    assert "times the median at node 7." in history.problems()[-1]
    with pytest.raises(dbo.DivergedError, match=r"lower batch .* at node 7") as caught:
        run(method, nan_in_step_31)
    assert "step sizes" not in str(caught.value)


@pytest.mark.parametrize(
    ("batches", "options"),
    [
        (nan_in_step_31, {"measure": 20, "seeds": 2}),
        (nan_in_step_31, {"donate": True}),
        (samplers.fresh_rounds(nan_in_step_31, 2), {}),
        (dbo.from_host(functools.partial(nan_in_step_31, None)), {"every": 20}),
    ],
)
def test_the_batch_is_found_again(batches, options):
    with pytest.raises(dbo.DivergedError, match="lower batch is not finite at node 7"):
        run(METHODS["soba"](), batches, **options)


def test_a_divergence_accuses_only_a_site_that_stands_out(key):
    method = A.soba(NEAR, channel=SERVER, upper_step=0.05, lower_step=1e4)
    start = method.init(*dbo.place((jnp.zeros(N), jnp.zeros(N)), mesh := dbo.mesh(N)))
    for value in 1, -999:
        with pytest.raises(dbo.DivergedError, match="Lower") as caught:
            dbo.run(method, key, start, dbo.place(with_cell(value), mesh), 60)
        assert ("at node 7." in str(caught.value).partition("Lower")[2]) == (value < 0)
        assert "node" not in str(caught.value).partition("Lower")[0]


@pytest.mark.parametrize(("local_steps", "measure"), [(None, 50), (40, 1)])
def test_a_divergence_reloads_at_most_32_batches(local_steps, measure):
    loaded, data = [], jax.device_get(with_cell(1))
    move = dbo.strategies.allreduce(SERVER, optax.sgd(30.0))
    parts = NEAR, dbo.oracles.soba(NEAR), A.Phase(move, move, move)
    method = A.compose(*parts, local_steps=local_steps)
    batches = dbo.from_host(lambda step: loaded.append(step) or data)
    with pytest.raises(dbo.DivergedError, match="Lower"):
        run(method, batches, 1000, measure=measure)
    assert 8 < len(loaded) - len(set(loaded)) <= 32


def test_large_weights_start_no_examination_and_a_busy_site_gets_no_order(monkeypatch):
    method, calls = A.single_level(NEAR, optax.sgd(0.05)), []
    sites = [np.ones(m) for m in (2, 2, 100)]
    data = dbo.shards(sites, sites, by_size=True).lower
    with monkeypatch.context() as patch:
        patch.setattr(Examiner, "too_large", lambda *_: calls.append(None))
        for batches in data, samplers.minibatches(data, 2):
            run(method, batches, n=3)
    assert not calls
    busy = data._replace(data=data.data.at[2].mul(60))
    (said,) = run(method, samplers.minibatches(busy, 2), n=3)[1].problems()
    assert "at node 2. If these data should be like" in said
    assert "remove" not in said


def test_weights_empty_sites_and_handled_nans_accuse_nobody():
    sites = [np.ones(m) for m in (500, 2, 2, 0, 0, 0, 0)]
    data = dbo.shards(sites, sites, by_size=True)
    assert not Examiner(NEAR, 0.01, 0.0).too_large([data])
    imputing = dbo.Problem(fit, lambda x, y, b: y * jnp.nan_to_num(b.data).sum())
    assert not Examiner(imputing, 0.0, 0.0).not_finite(with_cell(np.nan))


def test_one_outlying_feature_is_named_and_a_tiny_site_is_not():
    def loss(x, y, batch):
        return batch.mean((batch.data[:, :3] @ y - batch.data[:, 3]) ** 2)

    rng = np.random.default_rng(0)
    sites = [rng.normal(size=(m, 4)) for m in (2, *[3000] * 4)]
    examiner = Examiner(dbo.Problem(loss, loss), 0.0, np.zeros(3))
    slopes = [np.linalg.norm(own[:, 3] @ own[:, :3]) / len(own) for own in sites]
    assert slopes[0] > 10 * np.median(slopes)
    assert not examiner.too_large([dbo.shards(sites, sites)])
    tiny = [np.array([[a, 0, 0, 1.0]]) for a in (1, 1, 1, 12)]
    assert not examiner.too_large([dbo.shards(tiny, tiny)])
    sites[3][0] = -999, 0, 0, 0  # which adds nothing to the gradient at y = 0
    said = examiner.too_large([dbo.shards(sites, sites)])
    assert "curvature" in said
    assert "at node 3." in said
    sites[0] *= 100
    assert "at node 0." in examiner.too_large([dbo.shards(sites, sites)])


def test_minimize_names_the_site():
    assert "at node 7." in dbo.minimize(NEAR, 0.0, 0.0, with_cell(-999)).message
    assert "node" not in dbo.minimize(NEAR, 0.0, 0.0, with_cell(1)).message


@pytest.mark.parametrize("name", ["soba", *OTHERS[:2]])
def test_the_nans_of_a_masked_site_stay_out_of_the_metrics(name):
    method = METHODS[name](900) if name == "plus" else METHODS[name]()
    mask = dbo.Participation(jnp.arange(N) != 7, 7)
    masked = method._replace(step=functools.partial(method.step, mask=mask))
    state, history = run(masked, with_cell(np.nan).lower, 900)
    np.testing.assert_allclose(state.x, ROWS[:7].mean(), atol=0.2)
    x, y = float(state.x[0, 0]), float(state.y[0, 0])
    if name == "rafbo":  # which measures after a client's step
        y -= 0.1 * (2 * y - x - ROWS[:7].mean(1, keepdims=True))
    loss = np.mean((ROWS[:7] - y) ** 2)
    assert history["upper"][-1] == pytest.approx(loss)


def test_a_skipped_gradient_is_reported_and_ends_no_run():
    state, history = run(METHODS["cd_adam"](), nan_in_step_31, 200)
    np.testing.assert_allclose(state.y, ROWS.mean() / 2, atol=0.02)
    (said,) = history.problems()
    assert "skipped node 7 in at least 1 of" in said


def test_the_nan_of_a_site_that_is_not_skipped_still_ends_the_run():
    problem = NEAR._replace(lower=lambda x, y, b: y @ y + b.data.sum())
    method = A.single_level(problem, dbo.optim.cd_adam_plus(optax.adam(0.05), nodes=N))
    with pytest.raises(dbo.DivergedError, match="node 7"):
        run(method, with_cell(np.nan))


def test_padding_is_named_with_a_remedy_that_works():
    def problem(is_repaired):
        def upper(x, y, batch):
            rows = batch.data
            if is_repaired:
                rows = jnp.where(batch.mask[:, None] != 0, rows, 1)
            return batch.mean((jnp.linalg.norm(rows * (1 + x.sum()), axis=1) - y) ** 2)

        return dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum(y**2))

    sites = np.split(ROWS, [4, 6])
    data = dbo.shards(sites, sites)
    method = A.personal(problem(False), channel=SERVER, upper_step=0.1)
    (said,) = run(method, data, 1, n=3)[1].problems()
    assert "padding of nodes 1, 2" in said
    assert "rows = jnp.where(batch.mask[:, None] != 0, rows, 1)" in said
    assert not Examiner(problem(True), 0.0, 0.0).not_finite(data)
    kinked = dbo.Problem(*[lambda x, y, b: b.mean(abs(b.data[:, 0] * y) ** 1.5)] * 2)
    assert "padding" in Examiner(kinked, 0.0, 1.0).not_finite(data)


def unequal():
    return dbo.shards(*[[np.zeros(9), np.ones(1)]] * 2, by_size=True)


def test_every_form_of_a_batch_loses_only_its_lower_weights():
    data = unequal()
    indexed = dbo.IndexedBatch(None, data.upper, None)
    for batch in data, data.upper, {"rows": data.upper}, indexed:
        both, reading = for_personal(dbo.InnerBatches(batch, batch))
        for each in both:
            masks = [jax.tree.leaves(own)[1][:, 0] for own in reading(by_level)(each)]
            np.testing.assert_allclose(masks, [[1.8, 0.2], [1, 1]])
    jitted = jax.jit(lambda batch: by_level(batch)[1].mask[0, 0])
    _, reading = for_personal(data.upper)
    assert [f(data.upper) for f in (jitted, reading(jitted), jitted)] == [1.8, 1, 1.8]


def test_all_code_of_the_user_gets_plain_shards(key):
    seen = set()

    def watched(function):
        return lambda *args: seen.add(type(args[-1])) or function(*args)

    problem, soba = dbo.Problem(*map(watched, NEAR)), dbo.oracles.soba(NEAR)
    oracle = soba._replace(directions=watched(soba.directions))
    own = A.single_loop(
        problem,
        x=dbo.strategies.allreduce(SERVER, optax.sgd(0.1)),
        **dict.fromkeys("yz", local_update()),
        oracle=oracle,
    )
    inner = watched(H.descent(problem, optax.sgd(0.1), 2))
    for method in own, A.fg2u(problem, upper_step=0.1, inner=inner, directions=1):
        start = jax.eval_shape(method.init, *jnp.zeros((2, 2)))
        jax.eval_shape(method.step, key, start, unequal().upper)
    few = A.soba(problem, channel=SERVER, participants=2, oracle=oracle, **RATES)
    run(few, samplers.minibatches(list(ROWS), 2, ragged=True), 2)
    assert seen == {dbo.Shard}


@pytest.mark.parametrize("name", ["fg2u", "fg2u_plus"])
def test_one_weighted_shard_serves_both_levels(name):
    method = getattr(A, name)(NEAR, upper_step=0.5, lower_step=0.2)
    state, _ = run(method, unequal().upper, n=2)
    np.testing.assert_allclose(
        np.r_[state.x[0], *state.y], [0.1, 0.05, 0.55], atol=1e-4
    )


@pytest.mark.parametrize("rows", [4, 300])
def test_an_empty_site_draws_distinct_padding(rows, key):
    data = dbo.shards(*[[np.ones(rows), np.ones(0)]] * 2).upper
    batch = jax.jit(samplers.indexed(data, 3))(key, 5)
    assert (batch.indices[1].tolist(), batch.size.tolist()) == ([0, 1, 2], [rows, 3])
    assert batch.data.mask.tolist() == [[2] * 3, [0] * 3]


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [None, 2])
def test_the_default_penalty_waits_for_the_site_with_the_upper_rows(local_steps, key):
    data = dbo.shards([ROWS[0], *ROWS[:3, :0]], ROWS[:4])
    problem = NEAR._replace(upper=lambda *given: 100 * fit(*given))
    method = A.ef_soba_plus(
        problem, 9, compressor=None, lower_step=0.05, local_steps=local_steps
    )
    state, step, ratios = method.init(*jnp.zeros((2, 4))), jax.jit(method.step), []
    for present in [0, 0, 1, 1], [1, 1, 0, 0], [0, 1, 1, 0]:
        state, _ = step(key, state, data, dbo.Participation(jnp.bool(present), 2))
        ratios.append(np.exp(state.memory.rule.monitor.curvatures.y))
    np.testing.assert_allclose(ratios, [1, *[(800 + 0) / (4 + 4)] * 2])
