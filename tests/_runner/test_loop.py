"""`run`: the mathematics of a loop, one compiled program, and callbacks."""

import csv
import dataclasses
import functools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._runner import _chunks
from tests.helpers.runs import (
    CALLS,
    TRAFFIC,
    X,
    bits,
    noise,
    noisy,
    quiet,
    same,
    same_history,
    sampler,
    start,
)

DATA = jnp.cos(jnp.arange(168.0)).reshape(8, 7, 3)
BATCH = DATA[:, 0]
METHOD = noisy()


@pytest.mark.core
def test_equals_a_python_loop_whatever_the_chunks(key):
    step_key, batch_key = jax.random.split(key)
    step, draw = jax.jit(METHOD.step), jax.jit(sampler(DATA))
    state, rows = start(), []
    for t in range(14):
        batch = draw(batch_key, t)
        state, row = step(jax.random.fold_in(step_key, t), state, batch)
        rows.append(row)
    looks = {"callbacks": [lambda state, history: None]}  # else chunks would be longer
    found, history = dbo.run(METHOD, key, start(), sampler(DATA), 14, every=7, **looks)
    for one, other in zip(found[:2], state[:2], strict=True):
        np.testing.assert_allclose(one.astype(float), other.astype(float), rtol=1e-12)
    same(found[2:], state[2:])
    for name, column in {
        "upper": [row.upper for row in rows],
        "hypergrad_norm": [row.hypergrad_norm for row in rows],
        "consensus_x": [row.consensus.x for row in rows],
    }.items():
        np.testing.assert_allclose(history[name], column, rtol=1e-12)
    counts = {"message_bytes": TRAFFIC.message, "total_bytes": TRAFFIC.total}
    counts |= {"down_bytes": TRAFFIC.down, "rounds": TRAFFIC.rounds}
    counts |= {"gradients": CALLS.gradients, "products": CALLS.products, "step": 1}
    for name, each in counts.items():
        assert history[name].dtype == np.int64
        assert history[name].tolist() == [each * t for t in range(1, 15)]
    assert (np.diff(history["seconds"], prepend=0) > 0).all()

    # Other sources of the same batches.
    table = jnp.stack([draw(batch_key, t) for t in range(14)])
    for batches in (
        lambda _, t: table[t],
        dbo.from_host(np.asarray(table).__getitem__),
    ):
        again, _ = dbo.run(METHOD, key, start(), batches, 14)
        np.testing.assert_allclose(again.x, state.x, rtol=1e-12)


@pytest.mark.parametrize("devices", [1, 4])
def test_equal_methods_compile_once(devices, compilations):
    """Also a method that is defined anew, as when a cell of a notebook runs again."""

    def place(array):
        return jax.device_put(array, rows) if devices > 1 else array

    kind = (jax.sharding.AxisType.Auto,)
    mesh = jax.make_mesh((devices,), ("nodes",), axis_types=kind)
    rows, ends = jax.NamedSharding(mesh, jax.P("nodes")), []
    for seed in (1, 2, 1):
        state = start()._replace(x=place(X))
        before, batch, key = bits(state), place(BATCH + seed), jax.random.key(seed)

        def step(key, state, batch):
            return METHOD.step(key, state, batch)

        looks = {"every": 5, "callbacks": [lambda state, history: None]}
        compilations.clear()
        end, _ = dbo.run(step, key, state, batch, 20, **looks)
        assert bool(compilations) == (len(ends) == 0)
        same(state, before)  # the caller's start stays valid
        ends.append(end)
    same(ends[0], ends[2])
    assert not jnp.any(ends[0].x == ends[1].x)
    assert devices == 1 or ends[0].x.sharding.is_equivalent_to(rows, 2)


@dataclasses.dataclass
class Module:
    """A method without a hash."""

    rate: jax.Array

    def __call__(self, key, state, batch):
        a, b, c = state
        metrics = {"loss": a, "parts": [b, {"c": c}], "traffic": TRAFFIC, "up": TRAFFIC}
        return (a + 1, b, c * self.rate), metrics


def test_any_function_and_any_metrics(key):
    step = Module(jnp.asarray(0.5))

    x = np.ones(2)
    (a, b, c), history = dbo.run(step, key, (0.0, x, 1.0), None, 6, measure=3)
    assert (float(a), b.tolist(), float(c)) == (6.0, [1, 1], 0.5**6)
    np.testing.assert_array_equal(
        history["loss"], [np.nan, np.nan, 2, np.nan, np.nan, 5]
    )
    assert history["parts_0"].shape == (6, 2)
    assert (
        history["total_bytes"][-1] == history["up_total_bytes"][-1] == 6 * TRAFFIC.total
    )
    assert len(history) == history.num_steps == 6
    assert "parts_0[1]" in history.to_dict()


def test_a_run_reads_the_present_values(key):
    """Closures, globals and attributes may change after a program was compiled."""

    class Rate:
        value = 1.0

        def twice(self):
            return 2 * self.value

        def step(self, key, state, batch):
            return state + self.twice(), {}

    class Slots:
        __slots__ = ("value",)

    class Config:
        """Like `ml_collections.ConfigDict`."""

        def __init__(self):
            self.fields = {}

        def __getattr__(self, name):
            return self.fields[name]

    array, number, rate, slots, items = np.ones(3), {"a": 1.0}, Rate(), Slots(), {0}
    config = Config()

    def change(to):
        array[:], number["a"], rate.value, slots.value = to, to, to, to
        config.fields["a"] = to
        items.clear()
        items.update(range(int(to)))

    def closed(key, state, batch):
        return state + jax.jit(lambda: array[0] + number["a"])(), {}

    # JAX itself keeps NumPy arrays that a living program has read.
    objective = jax.grad(lambda y: jnp.sum((y - array) ** 2))
    programs = (
        (closed, None),
        (rate.step, None),
        (lambda key, s, b: (s + b, {}), lambda key, t: array[0] + number["a"] + 0 * t),
        (lambda key, s, b: (s + vars(rate)["value"] + len(items), {}), None),
        (lambda key, s, b: (s + 2 * slots.value, {}), None),
        (lambda key, s, b: (s + 2 * config.a, {}), None),
        (lambda key, s, b: (s + objective(s), {}), None),
    )
    for i, (step, batches) in enumerate(programs):
        for value in (1.0, 5.0, 1.0):
            change(value)
            end, _ = dbo.run(step, key, 0.0, batches, 1)
            assert end == (2 * value if i < 6 else -6 * value), (i, value)
        if i < 6:  # a callback changes the value after the first of two steps
            more = {"every": 1, "callbacks": lambda *_: change(5.0)}
            assert dbo.run(step, key, 0.0, batches, 2, **more)[0] == 12, i


@pytest.mark.parametrize("size", [3, 300_000])
@pytest.mark.parametrize("reader", ["step", "jitted step", "sampler"])
def test_a_callback_may_change_a_numpy_array_of_any_size(size, reader, key):
    weights = np.zeros(size, np.float32)

    def step(key, state, batch):
        return state + (batch if reader == "sampler" else jnp.mean(weights)), {}

    def jitted(*args):
        return jax.jit(lambda: step(*args))()

    def change(state, history):
        weights[:] = 1

    method = jitted if reader == "jitted step" else step
    batches = (
        (lambda key, t: jnp.asarray(weights)[t % 3]) if reader == "sampler" else None
    )
    end, _ = dbo.run(method, key, 0.0, batches, 20, every=10, callbacks=[change])
    assert end == pytest.approx(10)


def test_batches_of_the_host_may_reuse_their_memory(key, tmp_path):
    memory = np.zeros(4096, np.float32)  # JAX would use it without a copy

    def fill(step, scale=1.0):
        memory[:] = step * scale
        return memory

    def step(key, state, batch):
        return state + batch[0], {"batch": batch[0]}

    for read in (fill, lambda step: jnp.asarray(fill(step))):
        _, history = dbo.run(step, key, 0.0, dbo.from_host(read), 9, every=4)
        assert history["batch"].tolist() == list(range(9))
    # Data that differ from step 1 on.
    first, other = (dbo.from_host(lambda t, s=s: fill(t, s)) for s in (1.0, 2.0))
    dbo.run(step, key, 0.0, first, 9, checkpoint=tmp_path)
    dbo.run(step, key, 0.0, first, 9, checkpoint=tmp_path)
    with pytest.raises(ValueError, match="a run with other data"):
        dbo.run(step, key, 0.0, other, 9, checkpoint=tmp_path)
    with pytest.raises(ValueError, match="a run with other data"):
        dbo.run(step, key, 0.0, other, 12, checkpoint=tmp_path)
    stream = map(fill, range(99))
    with pytest.raises(ValueError, match=r"`batch_at\(0\)` gave another batch"):
        dbo.run(
            step,
            key,
            0.0,
            dbo.from_host(lambda step: next(stream)),
            9,
            checkpoint=tmp_path / "stream",
        )


def test_callbacks_score_stop_and_log(key, tmp_path):
    seen = []

    def watch(state, history):
        seen.append((len(history), history["score"][-1]))
        return {"pair": jnp.full(2, len(history))}

    callbacks = [
        watch,
        dbo.early_stopping("score", 20),
        dbo.log_csv(tmp_path / "log.csv"),
    ]
    _, history = dbo.run(
        quiet,
        key,
        0.0,
        1.0,
        1000,
        every=10,
        callbacks=callbacks,
        evaluate=lambda state: {"score": jnp.abs(state - 1) + 0.0},
    )
    # 1 - 2^-step is 1 in float64 from step 54 on.
    assert seen == [(t, 0.5**t if t < 54 else 0) for t in range(10, 81, 10)]
    rows = history.evaluated()
    assert (
        rows["step"].tolist() == rows["pair"][:, 1].tolist() == list(range(10, 81, 10))
    )
    assert np.isnan(history["score"]).sum() == 72
    history.to_csv(tmp_path / "whole.csv")
    text = (tmp_path / "whole.csv").read_text()
    assert (tmp_path / "log.csv").read_text() == text
    read = list(csv.DictReader(text.splitlines()))
    assert [float(row["loss"]) for row in read] == history["loss"].tolist()
    dbo.run(quiet, key, 0.0, 1.0, 90, every=90, callbacks=callbacks[2:])
    assert len((tmp_path / "log.csv").read_text().splitlines()) == 91
    with pytest.raises(ValueError, match=r"new names; there .*\['loss'\]"):
        dbo.run(quiet, key, 0.0, 1.0, 80, every=10, evaluate=lambda state: {"loss": 1})


def test_progress(key, capsys):
    callbacks = [dbo.progress()]
    dbo.run(quiet, key, 0.0, 1.0, 80, every=10, callbacks=callbacks)
    shown = capsys.readouterr().err
    assert "80/80" in shown
    assert "loss=" in shown


def test_divergence_is_named_and_the_history_kept(key):
    def step(key, state, batch):
        x, y, count = state
        count = count + 1
        x = jnp.where((count >= 17) & (batch == 0), jnp.inf, x)
        y = jnp.where((count >= 17) & (batch == 1), jnp.nan, y)
        return (x, y, count), {"x": x}

    state = (jnp.ones(2), 1.0, 0)
    for batch, quantity, at in ((0, "x[0]", 17), (1, "state[1]", 20)):
        with pytest.raises(dbo.DivergedError, match="Lower the step sizes") as caught:
            dbo.run(step, key, state, batch, 100, every=10, evaluate=lambda state: {})
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.quantity, error.step, len(error.history)) == (quantity, at, 20)
        assert f"`{quantity}` is not finite from step {at} on" in str(error)
    with pytest.raises(
        dbo.DivergedError, match=r"step 1 on. Check the start and the b"
    ):
        dbo.run(quiet, key, jnp.nan, 1.0, 100)
    _, history = dbo.run(step, key, state, 0, 20, stop_on_nonfinite=False)
    assert np.isinf(history["x"][:, 0]).tolist() == [False] * 16 + [True] * 4


def test_integers_are_not_cut_off(key):
    """Without 64 bits, JAX would keep the lower half of each number."""
    large, small = np.array([2**40 + 3]), np.array([3])
    with jax.enable_x64(False):
        for read in (
            lambda a: dbo.run(lambda k, s, b: (s + b, {}), key, jnp.zeros(1), a, 1),
            lambda a: dbo.run(
                lambda k, s, b: (s + b, {}),
                key,
                jnp.zeros(1),
                dbo.from_host(lambda t: a),
                1,
            ),
            lambda a: dbo.shards([a], [a]),
        ):
            read(small)
            with pytest.raises(ValueError, match="Integers beyond 32 bits"):
                read(large)


def test_the_history_tells_of_runs_that_cannot_be_trusted(key):
    def step(key, state, batch):
        return state + 1, {"hypergrad_norm": 0 * state, "accuracy": state}

    def problems(*given, **settings):
        return "; ".join(dbo.run(*given, **settings)[1].problems())

    assert "All hypergradients were zero" in problems(step, key, 0.0, None, 3)
    alike = problems(quiet, key, 0.0, 1.0, 3, seeds=2)
    assert alike.startswith("All runs have the same history")
    assert not problems(quiet, key, 0.0, 1.0, 3)

    def converging(doubts, key, state, batch):
        """Doubt hypergradients below a size, as difference quotients do."""
        metrics = {"hypergrad_norm": state, "ok": state > doubts, "error": 1 - state}
        return state / 2, metrics

    assert not problems(functools.partial(converging, 1e-7), key, 1.0, None, 40)
    found = problems(functools.partial(converging, 1e-3), key, 1.0, None, 40)
    assert "10 of 40 hypergradients were not trusted" in found
    assert "(largest estimated error 1)" in found
    patient = dbo.early_stopping("accuracy", 20)
    with pytest.warns(UserWarning, match=r"not decreased.*return the negative"):
        dbo.run(  # the accuracy falls once, and then rises
            lambda *args: (step(*args)[0], {"accuracy": abs(args[1] - 2)}),
            key,
            0.0,
            None,
            50,
            every=10,
            callbacks=[patient],
        )


def test_impossible_arguments_are_refused(key):
    with pytest.raises(TypeError, match="must be an array of numbers; got object"):
        dbo.run(quiet, key, 0.0, object(), 5)
    for change, message in (
        (dict(num_steps=0), "`num_steps` .*positive integer"),
        (dict(every=1.5), "`every` .*positive integer"),
    ):
        with pytest.raises(ValueError, match=message):
            dbo.run(quiet, key, 0.0, 1.0, **{"num_steps": 5, **change})


def test_a_sweep_runs_each_setting(key):
    rates = jnp.array([0.0, 0.3])
    method = dbo.sweep(noisy, rates, batch_axis=None)
    state = method.init(jnp.stack([X, X + 1]), jnp.zeros(2))
    many, history = dbo.run(method, key, state, BATCH, 3)
    assert history["upper"].shape == (3, 2)
    assert history["total_bytes"][-1] == 3 * TRAFFIC.total
    step_key = jax.random.split(key)[0]
    step = jax.jit(lambda rate, *given: noisy(rate).step(*given))
    for i, rate in enumerate(rates):
        one = start(X + i)
        for t in range(3):
            own = jax.random.fold_in(jax.random.fold_in(step_key, t), i)
            one, _ = step(rate, own, one, BATCH)
        np.testing.assert_allclose(many.x[i], one.x, rtol=1e-12)


def test_seeds_equal_runs_with_keys_of_their_own(key):
    batches = sampler(DATA)
    looks = {"every": 3, "evaluate": lambda state: {"mean": dbo.node_mean(state.x)[0]}}
    many, history = dbo.run(METHOD, key, start(), batches, 6, seeds=2, **looks)
    assert history["upper"].shape == (6, 2)
    for seed in range(2):
        own = jax.random.fold_in(key, seed)
        one, rows = dbo.run(METHOD, own, start(), batches, 6, **looks)
        np.testing.assert_allclose(history["mean"][:, seed], rows["mean"], rtol=1e-12)
        np.testing.assert_allclose(many.x[seed], one.x, rtol=1e-12)
        np.testing.assert_allclose(history["upper"][:, seed], rows["upper"], rtol=1e-9)
    assert history["total_bytes"][-1] == rows["total_bytes"][-1]
    assert not np.allclose(*many.x)

    def spread(state):
        return jnp.std(dbo.node_mean(state.x))

    both = dbo.sweep(lambda _: METHOD, jnp.arange(2), batch_axis=None)
    args = both, key, dbo.replicate(start(), 2), batches, 6
    with pytest.raises(ValueError, match=r"score for each run.*jax.vmap\(evaluate\)"):
        dbo.run(*args, evaluate=spread)
    state, history = dbo.run(*args, evaluate=jax.vmap(spread))
    np.testing.assert_allclose(history["score"][-1], jax.vmap(spread)(state))


def test_runs_of_a_sweep_draw_batches_of_their_own(key):
    def step(key, state, batch):
        return state, batch

    def draw(key, t):
        return noise(key)[0, 1] + t

    one = dbo.Algorithm(lambda x, y: x, step)
    for axis in (None, 0):
        method = dbo.sweep(lambda _: one, jnp.arange(3), batch_axis=axis)
        batches = draw if axis is None else jnp.arange(3.0)
        _, history = dbo.run(method, key, jnp.zeros(3), batches, 4)
        assert all(len(set(row)) == 3 for row in history["metrics"].tolist())
        assert not history.problems()
    _, again = dbo.run(method, key, jnp.zeros(3), jnp.arange(3.0), 4)
    same_history(history, again)
    method = dbo.sweep(lambda _: one, [0.1, 0.2], batch_axis=None)
    _, history = dbo.run(method, key, jnp.zeros(2), 1.0, 4)  # one batch for both
    assert (history["metrics"] == 1).all()
    assert "`build` must use its settings" in history.problems()[0]


def test_metrics_between_the_chunks_are_shown_and_names_are_unlike(key, capsys):
    bar, looks = dbo.progress(), {"every": 10, "measure": 7}
    _, history = dbo.run(quiet, key, 0.0, 1.0, 20, callbacks=bar, **looks)
    assert "loss=nan" not in capsys.readouterr().err
    assert history.latest("loss") == (14, history["loss"][13])
    for metrics in ({"step": 1.0}, {"a": {"b": 1.0}, "a_b": 2.0}):
        with pytest.raises(ValueError, match="different names"):
            dbo.run(lambda key, s, b, m=metrics: (s, m), key, 0.0, None, 2)


def test_a_jitted_step_is_traced_once_and_keeps_what_it_read(key):
    factor, traces = [], []

    def step(key, state, batch):
        traces.append(factor[-1])
        return factor[-1] * state, {}

    jitted = jax.jit(step)
    for method, ends in (step, [0.5, 2.0]), (jitted, [0.5, 0.5]):
        for value, end in zip([0.5, 2.0], ends, strict=True):
            factor.append(value)
            assert dbo.run(method, key, jnp.ones(()), None, 1)[0] == end
    assert traces[-1] == 0.5


def scalar_problem():
    return dbo.Problem(lambda x, y, b: (y - b) ** 2, lambda x, y, b: (y - x) ** 2)


def test_a_run_continues_if_float64_is_enabled_after_init(key):
    with jax.enable_x64(False):
        method = dbo.algorithms.personal(scalar_problem(), upper_step=0.2)
        state, data = method.init(jnp.zeros(2), jnp.zeros(2)), jnp.array([1.0, 5.0])
    state, _ = dbo.run(method, key, state, data, 60)
    assert state.x.dtype == jnp.float32
    np.testing.assert_allclose(state.x, 3, atol=1e-3)


def test_replicas_are_compared_on_the_device(monkeypatch):
    sizes = {"upper_step": 0.1, "lower_step": 0.1}
    method = dbo.algorithms.c_soba(scalar_problem(), participants=2, **sizes)
    steps = _chunks.Steps(method.step, None, None, dbo.History(), 1)
    state = method.init(jnp.zeros(4), jnp.zeros(4))
    edited = state._replace(y=jnp.arange(4.0))
    monkeypatch.setattr(_chunks, "np", None)  # which would copy them to the host
    assert steps._replicas(state) == ("x", "y", "z")
    assert steps._replicas(edited) == ()
