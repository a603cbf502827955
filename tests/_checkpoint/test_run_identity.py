"""A checkpoint survives edits that keep its results, and refuses those that do not."""

import contextlib
import shutil
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._checkpoint import run_identity, sketches, trajectories

pytestmark = pytest.mark.usefixtures("float32")
INPUTS = np.random.default_rng(0).normal(size=(4, 6, 8)).astype("float32")
LABELS = np.tanh(INPUTS.sum(-1))
SAVED, STEPS = 10, 12


def plain(w, inputs, labels):
    return jnp.mean((jnp.tanh(inputs @ w) - labels) ** 2)


def in_other_words(w, inputs, labels):
    errors = labels - jnp.tanh(jnp.einsum("j,ij->i", w, inputs))
    return jnp.vdot(errors, errors) / len(errors)


def logging(w, inputs, labels):
    jax.debug.callback(lambda _: None, w[0])
    return plain(w, inputs, labels)


def script(
    directory,
    devices,
    compresses,
    steps=STEPS,
    loss=plain,
    wrap=lambda step: step,
    rate=0.1,
    warm_up=3,
    decay=0.01,
    period=5,
    kept=4,
    inputs=INPUTS,
    labels=LABELS,
    names="ab",
    start=None,
    seed=0,
    metric="size",
    **options,
):
    """Local steps whose rate warms up, and is zero again when the run is saved."""
    top = dbo.compressors.top_k(kept)
    schedule = lambda t: rate * jnp.minimum(t / warm_up, abs(SAVED - t) / 5)  # noqa: E731

    def send(v):  # without compression, `kept` scales the message
        return top.decompress(top.compress(None, v), v) if compresses else v * kept / 4

    def step(key, state, batch):
        w, anchor, t = state["w"], state["anchor"], state["t"]
        gradients = jax.vmap(jax.grad(loss))(w, *(batch[name] for name in names))
        w -= schedule(t) * (gradients + decay * w)
        mean = anchor + jax.vmap(send)(w - anchor).mean(0, keepdims=True)
        is_due = (t + 1) % period == 0
        new = {
            "w": jnp.where(is_due, mean, w),
            "anchor": jnp.where(is_due, mean, anchor),
        }
        return new | {"t": t + 1}, {metric: abs(w).max()}

    mesh = dbo.mesh(4, devices=jax.devices()[:devices])
    start = start or {"w": np.full((4, 8), 0.1), "anchor": np.full((4, 8), 0.1), "t": 0}
    state = dbo.place({name: np.float32(start[name]) for name in ("w", "anchor")}, mesh)
    state["t"] = np.int32(start["t"])
    data = dbo.place(dict(zip(names, (inputs, labels), strict=True)), mesh)
    given = wrap(step), jax.random.key(seed), state, data, steps
    return dbo.run(*given, checkpoint=directory, **options)


HARMLESS = {
    "nothing": {},
    "jit around the loss": {"loss": jax.jit(plain)},
    "jit around the step": {"wrap": jax.jit},
    "rematerialization": {"loss": jax.checkpoint(plain)},
    "a rewritten loss": {"loss": in_other_words},
    "a debug callback": {"loss": logging},
    "data with other rounding": {"inputs": np.nextafter(INPUTS, 9)},
    "renamed data": {"names": "yx"},
    "the returned state": {"start": "returned"},
    "another metric": {"metric": "largest"},
    "other chunks": {"every": 3},
    "a callback": {"callbacks": lambda state, history: None},
}
REAL = {
    "rate": ("another method", {"rate": 0.11}),
    "rate and jit": ("another method", {"rate": 0.11, "loss": jax.jit(plain)}),
    "warm-up": ("another method", {"warm_up": 4}),
    "weight decay": ("another method", {"decay": 0.02}),
    "local steps": ("another method", {"period": 6}),
    "messages": ("another method", {"kept": 5}),
    "loss": ("another method", {"loss": lambda *args: plain(*args) ** 0.5}),
    "order of the sites": (
        "other data",
        {"inputs": INPUTS[::-1], "labels": LABELS[::-1]},
    ),
    "one label": (
        "other data",
        {"labels": np.where(LABELS[2, 3] == LABELS, 0, LABELS)},
    ),
    "start": (
        "another start",
        {"start": {"w": INPUTS[:, 0], "anchor": INPUTS[:, 0], "t": 0}},
    ),
    "key": ("another `key`", {"seed": 1}),
}


@pytest.fixture(scope="module", params=["dense", "top_k"])
def saved(request, tmp_path_factory):
    """A run on two devices: its directory, its state, and its uninterrupted end."""
    directory, compresses = tmp_path_factory.mktemp("run"), request.param == "top_k"
    with jax.enable_x64(False):
        state, history = script(directory, 2, compresses, SAVED)
        return directory, compresses, state, history, script(None, 2, compresses)[0]


on_devices = pytest.mark.parametrize("devices", [2, 1], ids=["same", "others"])


@on_devices
@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_edit_resumes(name, devices, saved, tmp_path):
    directory, compresses, state, rows, whole = saved
    edit = {"start": state} if "start" in HARMLESS[name] else HARMLESS[name]
    shutil.copytree(directory, tmp_path, dirs_exist_ok=True)
    end, history = script(tmp_path, devices, compresses, **edit)
    assert history["seconds"][:SAVED].tolist() == rows["seconds"].tolist()
    np.testing.assert_allclose(end["w"], whole["w"], atol=1e-6)


@on_devices
@pytest.mark.parametrize("name", REAL)
def test_a_real_change_is_refused(name, devices, saved):
    (directory, compresses, *_), (message, change) = saved, REAL[name]
    with pytest.raises(ValueError, match=f"a run with {message}"):
        script(directory, devices, compresses, **change)


def test_a_run_remembers_each_form_of_its_script(saved, tmp_path):
    directory, compresses, state, *_ = saved
    shutil.copytree(directory, tmp_path, dirs_exist_ok=True)
    script(tmp_path, 2, compresses, STEPS, start=state)
    script(tmp_path, 1, compresses, STEPS + 1)
    with pytest.raises(ValueError, match="another method"):
        script(tmp_path, 2, compresses, STEPS + 2, start=state, rate=0.11)
    with pytest.raises(ValueError, match="another method"):
        script(tmp_path, 2, compresses, STEPS + 2, rate=0.11, loss=jax.jit(plain))
    assert len(script(tmp_path, 2, compresses, STEPS + 2, start=state)[1]) == STEPS + 2


def test_a_cell_whose_callback_sets_the_rate_resumes(key, tmp_path):
    def cell(steps, shift=0.0, wrap=lambda step: step):
        def fall(state, history):
            rate[0] = 1 / (1 + len(history))

        step = wrap(lambda key, state, batch: (state + rate[0] + shift, {}))
        options = {"every": 3, "callbacks": fall, "checkpoint": tmp_path}
        return dbo.run(step, key, 0.0, None, steps, **options)[0]

    rate = [1.0]
    cell(6)
    assert cell(9) == pytest.approx(3 + 3 / 4 + 3 / 7)
    with pytest.raises(ValueError, match="another method"):
        cell(12, shift=0.3)
    rate = [1.0]  # as in a new process
    end = cell(
        12, wrap=lambda step: lambda *args: jax.checkpoint(lambda: step(*args))()
    )
    assert end == pytest.approx(3 + 3 / 4 + 3 / 7 + 3 / 10)


def test_rounding_that_adam_amplifies_is_no_other_method(key, tmp_path):
    """The gradient of ``bias`` is only rounding, whose sign depends on the order."""

    def train(terms, rate=0.1):
        def step(key, state, batch):
            gradients = {
                "bias": terms(*batch) + state[0]["bias"],
                "w": state[0]["w"] - 1,
            }
            updates, moments = optax.adam(rate).update(gradients, state[1])
            return (optax.apply_updates(state[0], updates), moments), {}

        params = {"bias": jnp.zeros(1), "w": jnp.zeros(3)}
        start, data = (params, optax.adam(rate).init(params)), (0.1, 0.2, -0.3)
        return dbo.run(step, key, start, data, 4, checkpoint=tmp_path)

    a, b, c = np.float32([0.1, 0.2, -0.3])
    assert abs((a + b) + c - ((a + c) + b)) > 1e-8  # Adam's epsilon
    train(lambda a, b, c: (a + b) + c)
    train(lambda a, b, c: (a + c) + b)
    with pytest.raises(ValueError, match="another method"):
        train(lambda a, b, c: (a + c) + b, rate=0.11)


def test_a_compressed_model_in_half_precision_keeps_its_rate(key, tmp_path):
    """Rounding changes the whole direction of its moves, but not their length."""

    def train(rate=0.01, scale=1.0):
        def loss(params, inputs, labels):
            w, v, inputs = optax.tree.cast((*params, inputs), "float16")
            return scale * jnp.mean((jnp.tanh(inputs @ w) @ v - labels) ** 2)

        def step(key, state, batch):
            gradients = jax.vmap(jax.grad(loss), (None, 0, 0))(state[0], *batch)
            gradients = (
                optax.tree.scale(1 / scale, gradients) if scale > 1 else gradients
            )
            updates, inner = tx.update(gradients, state[1], state[0])
            return (optax.apply_updates(state[0], updates), inner), {}

        tx = dbo.optim.cd_adam_plus(optax.adam(rate), nodes=4, axis_name=None)
        params = jnp.asarray(INPUTS.reshape(8, 24) / 3), jnp.asarray(LABELS.ravel() / 5)
        start = params, tx.init(params)
        dbo.run(step, key, start, (INPUTS, LABELS), 16, checkpoint=tmp_path)

    train()
    with pytest.raises(ValueError, match="another method"):
        train(rate=0.015, scale=3.0)
    train(scale=3.0)


def replay_of(rate, order):
    """Steps against the sign of a sum in bfloat16, which depends on its order."""
    terms = np.random.default_rng(0).normal(size=(3, 4000)).astype(jnp.bfloat16)

    def advance(w, first, end):
        for _ in range(first, end):
            a, b, c = terms[order]
            w = w - rate * np.float32(np.sign(np.asarray(w, jnp.bfloat16) + a + b + c))
        return jnp.asarray(w, "float32")

    return trajectories.Replay(lambda: jnp.ones(4000, "float32"), advance)


def test_a_distance_tells_what_a_direction_cannot():
    saved = trajectories.replayed(replay_of(0.01, [0, 1, 2]), (0, 1, 2, 4))
    assert saved["1"][0][-1] == pytest.approx(4000 * 0.01**2, rel=0.01)
    errors = 1e-5, float(jnp.finfo(jnp.bfloat16).eps)
    assert trajectories.repeats(replay_of(0.01, [2, 1, 0]), saved, *errors)
    assert not trajectories.repeats(replay_of(0.01, [2, 1, 0]), saved, 1e-5, 0.0)
    assert not trajectories.repeats(replay_of(0.015, [2, 1, 0]), saved, *errors)


def test_a_rate_in_the_state_counts(key, tmp_path):
    def train(rate):
        def step(key, state, batch):
            updates, inner = tx.update(state[0] - 1, state[1])
            return (state[0] + updates, inner), {}

        tx = optax.inject_hyperparams(optax.sgd)(rate)
        start = jnp.zeros(2), tx.init(jnp.zeros(2))
        dbo.run(step, key, start, None, 4, checkpoint=tmp_path)

    train(0.1)
    with pytest.raises(ValueError, match="another method"):
        train(0.2)


@pytest.mark.parametrize("kind", ["debug", "io"])
def test_no_step_is_logged_twice(kind, key, tmp_path):
    def train(steps, wrap):
        def step(key, state, batch):
            if kind == "io":
                jax.experimental.io_callback(log.append, None, state)
            else:
                jax.debug.callback(log.append, state)
            return wrap(jnp.add)(state, 1.0), {}

        dbo.run(step, key, 0.0, None, steps, checkpoint=tmp_path)
        jax.effects_barrier()

    log = []
    train(2, lambda f: f)
    train(3, lambda f: f)
    refusal = pytest.raises(ValueError, match="another method")
    with refusal if kind == "io" else contextlib.nullcontext():
        train(4, jax.checkpoint)
    assert sorted(map(int, log)) == list(range(3 if kind == "io" else 4))


def test_a_method_with_a_budget_extends_its_returned_state(key, tmp_path):
    def train(state, steps):
        return dbo.run(method, key, state, jnp.ones(2), steps, checkpoint=tmp_path)[0]

    problem = dbo.Problem(lambda x, y, b: (y - b) ** 2, lambda x, y, b: (y - x) ** 2)
    method = dbo.algorithms.ef_soba_plus(problem, steps=4, compressor=None)
    state = train(train(method.init(*jnp.zeros((2, 2))), 2), 4)
    assert state.step == 4
    with pytest.raises(ValueError, match="Build it with `steps=5`"):
        train(state, 5)


def test_another_processor_may_multiply_with_fewer_bits(key, tmp_path, monkeypatch):
    def train(scale):
        step = lambda key, state, batch: (state / 2, {})  # noqa: E731
        dbo.run(step, key, scale * jnp.arange(3.0), None, 2, checkpoint=tmp_path)

    train(1.0)
    with pytest.raises(ValueError, match="another start"):
        train(1.001)
    monkeypatch.setattr(run_identity, "processor", lambda: "another kind")
    train(1.001)
    with pytest.raises(ValueError, match="another start"):
        train(1.1)


@pytest.mark.parametrize("spec", [(), ("a",), (None, "a"), ("b", None, "a")])
def test_a_sketch_is_the_same_for_any_sharding(spec):
    values = np.random.default_rng(0).normal(size=(2, 6, 10_000)).astype("float32")
    mesh = jax.make_mesh((2, 2), ("a", "b"))
    (whole,) = sketches.of(values)
    placed = jax.device_put(values, jax.NamedSharding(mesh, jax.P(*spec)))
    np.testing.assert_allclose(sketches.of(placed), [whole], 1e-9)
    (bins,) = sketches.binned(placed)
    np.testing.assert_allclose(bins, sketches.binned(values)[0], atol=1e-9)
    assert np.square(bins).sum() == pytest.approx(whole[-1], rel=0.1)
    assert whole[-1] == pytest.approx(np.square(values, dtype=float).sum())


def test_a_checkpoint_copies_no_data(key, tmp_path):
    """``tracemalloc`` sees the arrays of NumPy."""

    def step(key, state, t):
        return state + images[:, t].mean(), {}

    images = jnp.ones((4, 2**11, 2**12), jnp.uint8)
    given = step, key, 0.0, lambda key, t: images[0, t, 0] + t, 2
    dbo.run(*given)
    tracemalloc.start()
    for _ in range(2):
        dbo.run(*given, checkpoint=tmp_path)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < images.nbytes / 10


def test_newton_compares_what_the_objectives_compute(tmp_path):
    def solve(wrap=lambda f: f, weight=1.0, **options):
        problem = dbo.Problem(
            wrap(lambda x, y, b: (y - b) ** 2 + weight * x**2),
            lambda x, y, b: (y - x) ** 2,
        )
        options |= {"checkpoint": tmp_path, "check_rounds": 0}
        return dbo.minimize(problem, 0.0, 0.0, jnp.array([1.0, 3.0]), **options).x

    assert solve() == solve(jax.jit) == pytest.approx(1, abs=1e-3)
    for change in {"weight": 2.0}, {"bounds": (0.0, 0.5)}, {"rtol": 0.1}:
        with pytest.raises(ValueError, match="another method"):
            solve(jax.jit, **change)
