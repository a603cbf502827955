"""Steps that communicate at random: their iterates, their totals, and the refusals."""

import dataclasses
import runpy
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.bench.engine import checkpoints

EXAMPLE = Path(__file__).parents[2] / "examples/random_communication.py"
N, D, KEY = 3, 6, jax.random.key(0)
_rng = np.random.default_rng(0)
A, B = _rng.uniform(0.5, 2, (N, D)), _rng.normal(size=(N, D))
BEST = (A * B).sum(0) / A.sum(0)
COLUMNS = "message_bytes", "total_bytes", "rounds", "down_bytes"
# Odd numbers, which no float32 holds; 300 steps also pass the integers of float64.
HUGE, SMALL = dbo.Traffic(2**33 + 1, 2**47 + 1, 2, 5), dbo.Traffic(1, 3, 1)


def loss(x, y, own):
    return jnp.sum(own[0] * (y - own[1]) ** 2) / 2


PROBLEM = dbo.Problem(loss, loss)


@pytest.fixture(scope="module")
def example():
    return SimpleNamespace(**runpy.run_path(str(EXAMPLE)))


def keys_of(key, steps):
    return jax.vmap(jax.random.fold_in, (None, 0))(
        jax.random.split(key)[0], np.arange(steps)
    )


def coins_of(keys, p):
    return np.asarray(jax.vmap(lambda key: jax.random.bernoulli(key, p))(keys))


def trajectory(build, steps, **setting):
    """Return y after each 20 steps, and the history."""
    method, seen = build(SimpleNamespace(problem=PROBLEM, **setting)), []
    keep = [lambda state, _: seen.append(np.array(state[1]))]
    start = method.init((), jnp.zeros((N, D)))
    options = {"every": 20, "measure": 7, "callbacks": keep}
    return seen, dbo.run(method, KEY, start, (A, B), steps, **options)[1]


def test_proxskip_equals_its_loop(example):
    seen, history = trajectory(example.proxskip, 200, lower_step=0.3)
    y, shift, wanted = np.zeros((N, D)), np.zeros((N, D)), []
    for coin in (coins := coins_of(keys_of(KEY, 200), 0.2)):
        local = y - 0.3 * (A * (y - B) - shift)
        y = np.tile((local - 1.5 * shift).mean(0), (N, 1)) if coin else local
        shift = shift + (y - local) / 1.5
        wanted.append(y)
    np.testing.assert_allclose(seen, wanted[19::20], atol=1e-12)
    np.testing.assert_allclose(y[0], BEST, atol=1e-3)
    for name, each in zip(COLUMNS, (8 * D, 16 * N * D, 2, 8 * D), strict=True):
        assert history[name].tolist() == (each * coins.cumsum()).tolist()


def test_marina_equals_its_loop(example):
    def compress(key, v):
        part = jax.random.randint(key, (), 0, 2, jnp.int8)
        return v.reshape(2, -1)[part], part

    def decompress(message, like):
        return jnp.zeros((2, D // 2)).at[message[1]].set(2 * message[0]).ravel()

    half = dbo.compressors.from_vectors(compress, decompress, omega=lambda d: 1.0)
    seen, history = trajectory(example.marina, 100, lower_step=0.2, compressor=half)

    def kept(key):  # each node's factors, divided by N
        link = dbo.channels.server(half)
        units = np.eye(N)[:, :, None] * np.ones(D)
        return jax.vmap(lambda v: link.send(key, v, link.init(v))[0][0])(units)

    pairs = jax.vmap(jax.random.split)(keys_of(KEY, 100))
    masks = N * np.asarray(jax.jit(jax.vmap(kept))(pairs[:, 1]))
    coins = coins_of(pairs[:, 0], 0.2) | (np.arange(100) == 0)
    y, estimate, old, wanted = np.zeros(D), 0, 0, []
    for coin, mask in zip(coins, masks, strict=True):
        new = A * (y - B)
        estimate = new.mean(0) if coin else estimate + (mask * (new - old)).mean(0)
        y, old = y - 0.2 * estimate, new
        wanted.append(np.tile(y, (N, 1)))
    np.testing.assert_allclose(seen, wanted[19::20], atol=1e-12)
    np.testing.assert_allclose(y, BEST, atol=1e-3)
    up = np.where(coins, 8 * D, 4 * D + 1)
    assert history["message_bytes"].tolist() == up.cumsum().tolist()
    assert history["total_bytes"].tolist() == (N * (up + 8 * D)).cumsum().tolist()
    assert history["rounds"].tolist() == list(range(2, 202, 2))


def test_eight_devices_take_the_steps_of_one_and_count_alike(example):
    method = example.proxskip(SimpleNamespace(problem=PROBLEM, lower_step=0.3))
    given = np.zeros((8, D)), (np.resize(A, (8, D)), np.resize(B, (8, D)))
    (one, wanted), (eight, found) = (
        dbo.run(method, KEY, method.init((), y), batch, 30, measure=7)
        for y, batch in (given, dbo.place(given, dbo.mesh(8)))
    )
    assert len(eight[1].sharding.device_set) == 8
    np.testing.assert_allclose(eight[1], one[1], atol=1e-12)
    assert found["total_bytes"].tolist() == wanted["total_bytes"].tolist()
    assert found["total_bytes"][-1] > 0


def flipping(key, heads, batch, p=0.3):
    coin = jax.random.bernoulli(key, p)
    sent = SMALL + HUGE.times(coin, p) + dbo.Traffic(total=1).times(2**31 - 1)
    return heads + coin, {"traffic": sent, "loss": jnp.ones(())}


def totals(heads, steps):
    """Return the four totals of `flipping`, in Python's integers."""
    return list(SMALL * steps + HUGE * int(heads) + dbo.Traffic(0, 2**31 - 1) * steps)


def last(history, *run):
    return [int(history[name][(-1, *run)]) for name in COLUMNS]


@pytest.mark.parametrize("x64", [False, True])
def test_totals_are_exact_across_a_resume_and_between_measured_steps(x64, tmp_path):
    def run(steps, state=0, **options):
        return dbo.run(flipping, KEY, state, None, steps, measure=7, **options)

    with jax.enable_x64(x64):
        run(110, checkpoint=tmp_path)
        heads, history = run(300, checkpoint=tmp_path)
        state, half = run(110)
        continued = run(300, state, resume=half)[1]
        coins = coins_of(keys_of(KEY, 300), 0.3)
    assert heads == coins.sum()
    wanted = [totals(n, t + 1) for t, n in enumerate(coins.cumsum())]
    assert wanted[-1][1] > 2**53
    for each in history, continued:
        assert np.transpose([each[name] for name in COLUMNS]).tolist() == wanted
    assert np.isnan(history["loss"][:6]).all()
    assert f",{wanted[-1][1]}" in (tmp_path / "history.csv").read_text()


def test_each_seed_has_its_own_totals(tmp_path):
    options = {"seeds": 3, "checkpoint": tmp_path, "callbacks": [dbo.progress()]}
    dbo.run(flipping, KEY, 0, None, 60, **options)
    heads, history = dbo.run(flipping, KEY, 0, None, 120, **options)
    assert len(set(heads.tolist())) > 1
    assert [last(history, s) for s in range(3)] == [totals(n, 120) for n in heads]
    frame = history.to_frame()
    assert frame.groupby("seed")["rounds"].last().tolist() == (120 + 2 * heads).tolist()
    assert history.over_seeds()["rounds_std"][-1] > 0
    assert f"{120 + 2 * heads.min()} to {120 + 2 * heads.max()}" in repr(history)


def test_an_exchange_may_stand_in_a_branch():
    link = dbo.channels.server()

    def step(key, v, batch):
        def send():
            return link.send(key, v, link.init(v))

        is_due = v.max() > 2
        new = jax.lax.cond(is_due, lambda: send()[0] - 2, lambda: v + np.eye(2)[0])
        return new, {"traffic": jax.eval_shape(send)[2].times(is_due)}

    _, history = dbo.run(step, KEY, jnp.zeros(2), None, 8)
    assert history["total_bytes"].tolist() == [0, 0, 0, 32, 32, 32, 32, 64]


def test_a_sweep_may_vary_the_probability():
    def build(p):
        return dbo.Algorithm(lambda x, y: x, lambda *given: flipping(*given, p))

    both = dbo.sweep(build, jnp.array([0.0, 1.0]), batch_axis=None)
    _, history = dbo.run(both, KEY, jnp.zeros(2, int), None, 5)
    assert [last(history, 0), last(history, 1)] == [totals(0, 5), totals(5, 5)]


def test_a_warm_up_adds_its_bytes_to_those_of_each_seed():
    def step(key, heads, batch):
        coin = jax.random.bernoulli(key)
        sent = dbo.Traffic(1, 8, 2, 3).times(coin)  # two workers
        return heads + coin, {"traffic": sent, "extra_bytes": jnp.array([10.0, 60.0])}

    heads, history = dbo.run(step, KEY, 0, None, 9, seeds=2, measure=4)
    for seed, n in enumerate(heads.tolist()):
        assert last(history, seed) == [n + 90, 8 * n + 540, 2 * n, 3 * n + 180]


def test_outside_jit_it_has_the_fields_and_products_stay():
    sent = HUGE.times(jnp.array(3), 0.5) + SMALL
    assert (sent.message, sent.total, sent.rounds, sent.down) == HUGE * 3 + SMALL
    assert sent.mean == HUGE * 0.5 + SMALL
    assert (sent + SMALL.times(True)).mean is None
    assert (SMALL * np.array([1, 2])).total.tolist() == [3, 6]
    assert jax.jit(lambda k: (SMALL * k + SMALL).total)(4) == 15


@pytest.mark.parametrize(
    ("count", "mean", "name"),
    [(c, None, "count") for c in (0.5, -1, np.ones(2, int))]
    + [(1, m, "mean") for m in (-0.1, np.nan, np.inf, "0.2", [0.2])],
)
def test_bad_counts_and_means_are_refused(count, mean, name):
    with pytest.raises(ValueError, match=f"`{name}` must be"):
        SMALL.times(count, mean)


@pytest.mark.parametrize("wrap", [lambda step: step, jax.jit])
def test_a_traced_product_is_told_to_use_times(wrap):
    def step(key, state, batch):
        return state, {"traffic": SMALL * jax.random.bernoulli(key).astype(int)}

    for seeds in None, 2:
        with pytest.raises(ValueError, match=r"Write `traffic.times\(count\)`"):
            dbo.run(wrap(step), KEY, 0, None, 2, seeds=seeds)


@pytest.mark.parametrize("repeated", [dbo.Traffic.times, dbo.Traffic.__mul__])
def test_what_needs_static_traffic_says_so(repeated):
    def at_random(function):
        def wrapped(key, *given, **options):
            *results, traffic = function(key, *given, **options)
            return *results, repeated(traffic, jax.random.bernoulli(key).astype(int))

        return wrapped

    server = dbo.channels.server()
    channel = server._replace(exchange=at_random(server.exchange))
    plain = dbo.strategies.allreduce(server, optax.sgd(0.1))
    strategy = plain._replace(update=at_random(plain.update))
    start = jnp.zeros((N, D))

    def composed(own):
        phase = dbo.algorithms.Phase(own, own, own)
        return dbo.algorithms.compose(PROBLEM, dbo.oracles.soba(PROBLEM), phase)

    def run(method):
        dbo.run(method, KEY, method.init(start, start), (A, B), 1)

    for call in (
        lambda: jax.jit(lambda k: SMALL | repeated(SMALL, k))(1),
        lambda: jax.jit(lambda k: repeated(SMALL, k) | SMALL)(1),
        lambda: run(composed(strategy)),
        lambda: run(composed(dbo.strategies.allreduce(channel, optax.sgd(0.1)))),
        lambda: dbo.communicate(channel, nodes=N, axis_name=None).init(start),
    ):
        with pytest.raises(ValueError, match="take no traffic with a traced count"):
            call()


def test_real_clients_say_that_they_take_no_traced_count(example):
    method = example.proxskip(SimpleNamespace(problem=PROBLEM, lower_step=0.1))
    with pytest.raises(ValueError, match=r"no traced count of `Traffic\.times`"):
        dbo.federated.protocol(method, (), jnp.zeros(D), clients=N)


def counting(setting, mean=0.3, repeated=None):
    """Return a method whose y counts its exchanges."""

    def step(key, state, batch):
        coin = jax.random.bernoulli(key, 0.3)
        sent = HUGE * coin.astype(int) if repeated else HUGE.times(coin, mean)
        return (state[0], state[1] + coin), {"traffic": SMALL + sent}

    return dbo.Algorithm(lambda x, y: (x, y), step).with_solution(lambda state: state)


def experiment(network="server", **changes):
    problem = dbo.Problem(*[lambda x, y, rows: y.sum()] * 2)
    return dbo.bench.Experiment(
        **{
            "task": dbo.tasks.from_problem(problem, np.zeros(1), np.zeros(1), A),
            "methods": [
                dbo.bench.Method("a", counting, network, None, False, False, tuned=())
            ],
            "seeds": 3,
            "evaluations": 4,
            "jobs": 1,
        }
        | changes
    )


def assert_counted(outcome):
    for curve in outcome.curves:
        pairs = zip(curve["validation_loss"], curve["step"], strict=True)
        sent = [SMALL * step + HUGE * round(heads) for heads, step in pairs]
        assert curve["rounds"] == [each.rounds for each in sent]
        assert curve["total_megabytes"] == [each.total / 1e6 for each in sent]
    assert len({curve["rounds"][-1] for curve in outcome.curves}) > 1


@pytest.mark.parametrize("network", ["server", "clients"])
def test_the_benchmark_counts_each_seed_and_budgets_by_the_mean(network):
    given = experiment(network, budget="rounds:160")
    [outcome] = dbo.bench.run(given, link="1mbit,each").comparisons[0].outcomes
    assert [curve["step"][-1] for curve in outcome.curves] == [100] * 3  # 1.6 a step
    assert_counted(outcome)


def test_a_killed_benchmark_keeps_its_counts(tmp_path, monkeypatch):
    save, saved = checkpoints.Checkpoints.save_if_due, []

    def killed(self, step, state, notes):
        save(self, step, state, notes)
        saved.append(step)
        if len(saved) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(checkpoints, "INTERVAL", 0)
    monkeypatch.setattr(checkpoints.Checkpoints, "save_if_due", killed)
    with pytest.raises(KeyboardInterrupt):
        dbo.bench.run(experiment(steps=100), out=tmp_path)
    results = dbo.bench.run(experiment(steps=100), out=tmp_path)
    assert saved[2] > saved[1]
    assert_counted(results.comparisons[0].outcomes[0])


def test_only_a_budget_needs_the_mean():
    unknown = {"keywords": {"mean": None}}
    results = dbo.bench.run(experiment(steps=100, **unknown), link="1mbit,each")
    assert_counted(results.comparisons[0].outcomes[0])
    with pytest.raises(ValueError, match="`budget` needs the mean"):
        dbo.bench.run(experiment(budget="megabytes:1e12", **unknown))
    with pytest.raises(ValueError, match=r"Write `traffic.times\(count\)`"):
        dbo.bench.run(experiment(keywords={"repeated": True}))


@pytest.mark.release
def test_the_example_compares_three_methods_that_learn(example):
    given = dataclasses.replace(example.EXPERIMENT, seeds=2, grid={"p": [0.2]}, jobs=1)
    outcomes = dbo.bench.run(given).comparisons[0].outcomes
    assert len(outcomes) == 3
    for outcome in outcomes:
        start = min(scores["validation_loss"] for scores in outcome.untrained)
        assert outcome.final("validation_loss").max() < start / 3
        assert (abs(outcome.final("total_megabytes") - 0.1) < 0.06).all()
