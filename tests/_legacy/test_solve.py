"""`solve` and its parts: optima, invariants, one compilation, and messages."""

import csv

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

N = 4
TASK = dbo.tasks.quadratic(n=N, dx=3, dy=5)


def solve(data=TASK.batch, **more):
    """One program for all calls."""
    return dbo.solve(TASK.problem, TASK.x0, TASK.y0, data, steps=200, **more)


def test_it_finds_the_minimum_and_says_how():
    result = solve()
    least = TASK.exact.value(TASK.exact.x_star)
    assert least <= TASK.exact.value(result.x) < 1.0001 * least
    np.testing.assert_allclose(result.y, TASK.exact.solution(result.x), atol=1e-6)
    assert result.ok
    assert f"upper_step={result.upper_step}" in result.report
    steps, sent = (result.history[name] for name in ("step", "message_bytes"))
    assert min(np.diff(steps)) > 0
    assert (steps[-1] - 200 // 6) % 100 == 0  # a short run, and longer ones
    np.testing.assert_array_equal(sent, steps * 8 * (3 + 2 * 5 + 1))
    assert result.history["upper"].shape == (len(steps), 1)
    assert 2.5 < result.cost < 3


@pytest.mark.slow
def test_a_second_call_compiles_nothing_and_gives_the_same_bits(caplog):
    first = solve()
    with jax.log_compiles():
        others = solve(), solve(upper_step=first.upper_step)
    assert "ompil" not in caplog.text
    for again in others:
        np.testing.assert_array_equal(first.x, again.x)
        np.testing.assert_array_equal(first.y, again.y)


@pytest.mark.slow
def test_equal_functions_made_anew_compile_nothing(compilations):
    first = solve()
    upper, lower = (lambda *args, f=f: f(*args) for f in TASK.problem)
    compilations.clear()
    problem = dbo.Problem(upper, lower)
    again = dbo.solve(problem, TASK.x0, TASK.y0, TASK.batch, steps=200)
    assert not compilations
    np.testing.assert_array_equal(first.x, again.x)


@pytest.mark.slow
def test_units_of_the_lower_loss_and_the_order_of_nodes_do_not_matter():
    first, data = solve(), TASK.batch
    scaled = data._replace(lower=jax.tree.map(lambda a: 1000 * a, data.lower))
    turned = jax.tree.map(lambda a: a[::-1], data)
    for other in (scaled, turned):
        np.testing.assert_allclose(solve(other).x, first.x, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("curvature", [1e-2, 0.0, -1.0])
def test_lower_levels_without_a_single_minimum_are_told(curvature):
    """The last entry of y starts where the slope is zero, and stays there."""
    lower = jax.tree.map(lambda a: a.at[:, -1].set(0), TASK.batch.lower)
    a = lower.a.at[:, :, -1].set(0).at[:, -1, -1].set(curvature)
    data = TASK.batch._replace(lower=lower._replace(a=a))
    result = solve(data, upper_step=0.1)
    assert result.y[-1] == 0
    assert result.ok == (curvature > 0)
    assert ("must be strongly convex" in result.report) == (curvature <= 0)


@pytest.mark.slow
@pytest.mark.parametrize("upper_step", [1e-5, 1e-3, 1e6])
def test_a_result_far_from_the_minimum_says_so(upper_step):
    result = solve(upper_step=upper_step)
    least, start = map(TASK.exact.value, (TASK.exact.x_star, TASK.x0))
    assert result.loss - least > 0.2 * (start - least)
    assert not result.ok
    assert "still decreasing" in result.report


def test_smoothness_is_the_largest_eigenvalue():
    found = dbo.smoothness(TASK.problem, TASK.x0, TASK.y0, TASK.batch)
    exact = np.linalg.eigvalsh(TASK.batch.lower.a)[:, -1]
    np.testing.assert_allclose(found.nodes, exact, rtol=0.01)
    assert found.largest == found.nodes.max()


def counting():
    """An oracle that moves nothing, and a number that grows by ten in each step."""

    def directions(key, x, y, z, memory, batch, shared):
        del key, batch
        return (0 * x, 0 * y, 0 * z), {**memory, "used": shared}

    def local(key, x, y, z, memory, batch):
        del key, y, z, batch
        return x + 10 * memory["step"], {**memory, "step": memory["step"] + 1}

    start = {"step": jnp.zeros(()), "used": jnp.zeros(())}
    return dbo.Oracle(lambda x, y: (y, start), directions, (dbo.Calls(),) * 3), local


@pytest.mark.parametrize(
    ("reduce", "delay", "first"), [(jnp.max, 0, 3.0), (jnp.mean, 2, 1.5)]
)
def test_all_nodes_use_a_shared_number_in_the_same_step(reduce, delay, first):
    oracle, local = counting()
    problem = dbo.Problem(lambda x, y, batch: x + y, lambda x, y, batch: (x - y) ** 2)
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
    channel = dbo.channels.exact(mix) if delay else dbo.channels.server()
    rule = dbo.strategies.diffusion_cta if delay else dbo.strategies.allreduce
    move = rule(channel, optax.sgd(1.0))
    still = dbo.strategies.diffusion_cta(dbo.channels.local(), optax.sgd(1.0))
    phase = dbo.algorithms.Phase(x=still, y=move, z=move)
    shared = dbo.algorithms.Shared(local, reduce, delay)
    method = dbo.algorithms.compose(problem, oracle, phase, shared=shared)
    x = jnp.arange(float(N))

    def step(state, _):
        state, metrics = method.step(jax.random.key(0), state, x)
        return state, (state.memory["used"], metrics)

    _, (used, metrics) = jax.lax.scan(step, method.init(x, 0 * x), length=5)
    wanted = first + 10 * np.maximum(0, np.arange(5) - delay)
    np.testing.assert_array_equal(used, np.tile(wanted[:, None], N))
    links = 2 * N  # of a ring, or up and down
    assert metrics.traffic.message == 3 * 8
    assert metrics.traffic.total == links * 3 * 8


def valid(x, y, batch):
    inputs, targets = batch.data
    return batch.mean((inputs @ y - targets) ** 2)


def train(x, y, batch):
    return valid(x, y, batch) + jnp.exp(x) @ y**2


RIDGE = dbo.Problem(valid, train)


def parts(sizes, seed):
    """Linear data with noise; only the first of three coefficients is not zero."""
    rng = np.random.default_rng(seed)
    inputs = [rng.normal(size=(size, 3)) for size in sizes]
    return [(a, 2 * a[:, 0] + rng.normal(size=len(a))) for a in inputs]


DATA = dbo.shards(parts([9, 5, 0, 7], 0), parts([4, 8, 6, 12], 1))


def test_means_leave_out_padding_and_empty_nodes():
    """Nodes with samples count the same, or else all samples do."""
    upper = parts([9, 5, 0, 7], 0)
    each = [float(np.mean((a @ np.ones(3) - b) ** 2)) for a, b in upper if len(b)]
    y, sizes = jnp.ones(3), (9, 5, 7)
    for by_size, weights in ((False, None), (True, sizes)):
        data = dbo.shards(upper, upper, by_size=by_size)
        losses = jax.vmap(valid, (None, None, 0))(y, y, data.upper)
        np.testing.assert_allclose(losses.mean(), np.average(each, weights=weights))


@pytest.mark.slow
def test_minibatches_seeds_and_early_stopping_over_a_graph(tmp_path):
    """The regularisation of the coefficients that carry no signal grows."""
    more = {"graph": dbo.topology.ring(4), "seeds": 2, "batch_size": 4}
    x0 = y0 = np.zeros(3)
    more["upper_step"] = 0.1
    result = dbo.solve(RIDGE, x0, y0, DATA, steps=200, **more)
    assert result.x[0] < min(result.x[1:])
    assert result.history["upper"].shape[1] == 2
    assert np.ptp(result.history["upper"][-1]) > 0
    result.to_csv(tmp_path / "history.csv")
    with open(tmp_path / "history.csv") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == result.history["upper"].size
    assert [row["seed"] for row in rows[:3]] == ["0", "1", "0"]
    short = dbo.solve(RIDGE, x0, y0, DATA, steps=2000, patience=3, **more)
    steps = short.history["step"][-1] - 2000 // 6
    assert 0 < steps < 2000
    assert steps % 40 == 0  # the second half is as long as the first
    unfinished = dbo.solve(
        RIDGE, x0, y0, DATA, steps=200, **more | {"upper_step": 0.01}
    )
    assert "More steps may lower it further" in unfinished.report
    assert "More steps" not in short.report


def padded(x, y, batch):
    return jnp.mean((batch.data[0] @ y - batch.data[1]) ** 2)


MISTAKES = {
    "20": lambda: dbo.solve(RIDGE, np.zeros(3), np.zeros(3), DATA, steps=10),
    "upper_step": lambda: solve(upper_step=0.0),
    "floating": lambda: dbo.solve(RIDGE, np.zeros(3, int), np.zeros(3), DATA),
    r"\(4, 4\)": lambda: solve(graph=dbo.topology.ring(5)),
    "`seeds` would give the same": lambda: solve(seeds=2),
    "`patience` must": lambda: solve(patience=0),
    "batch.mean": lambda: dbo.solve(
        dbo.Problem(padded, train), np.zeros(3), np.zeros(3), DATA
    ),
    "padded samples": lambda: dbo.solve(
        dbo.Problem(padded, train),
        np.zeros(3),
        np.zeros(3),
        dbo.shards(parts([5, 0, 5, 5], 0), parts([4] * 4, 1)),
    ),
    "same nodes": lambda: dbo.shards([np.ones(2)], [np.ones(2)] * 2),
    r"upper\[1\]": lambda: dbo.shards([np.ones(2), (np.ones(2), np.ones(3))], [1, 1]),
    r"upper=\[\(inputs, targets\)\]": lambda: dbo.shards(
        (np.ones((2, 3)), np.ones(2)), (np.ones((2, 3)), np.ones(2))
    ),
    "a scalar": lambda: dbo.solve(
        dbo.Problem(lambda x, y, batch: batch.data[1], train),
        np.zeros(3),
        np.zeros(3),
        DATA,
    ),
    "No node": lambda: dbo.shards([np.ones(0)], [np.ones(0)]),
    "convex": lambda: dbo.search(lambda step, steps: np.nan, 100),
}


@pytest.mark.parametrize("words", MISTAKES)
def test_mistakes_are_explained(words):
    with pytest.raises(ValueError, match=words):
        MISTAKES[words]()
