"""Programs are found by their content, and hold no arrays."""

import functools
import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._tracing import cache as programs
from tests.helpers import methods, toys


def trace(f, *args):
    return programs.trace(f, *args)[0]


def test_equal_content_and_nothing_else():
    """Each pair differs in one value that the text of a program may not show."""
    x, table = jnp.ones(3), np.arange(3.0)
    tiny = np.nextafter(0.1, 1)

    def scan(length):
        return lambda x: jax.lax.scan(lambda s, _: (s * 2, None), x, None, length)[0]

    def custom(factor):
        f = jax.custom_jvp(lambda x: factor * x)
        f.defjvp(lambda given, slopes: (f(*given), slopes[0]))
        return f

    for make, one, other in (
        (lambda rate: lambda x: x * rate, 0.1, tiny),
        (lambda index: lambda x: x[index], 0, 1),
        (lambda dtype: lambda x: x.astype(dtype), "float32", "bfloat16"),
        (scan, 3, 4),
        (custom, 2.0, 3.0),
        (lambda axis: lambda x: jnp.nan * x.sum(keepdims=axis), True, False),
        (lambda name: lambda x: {name: x}, "a", "b"),
        (lambda base: lambda x: jax.jit(lambda x: x + base)(x), 1.0, 2.0),
        (lambda f: lambda x: jax.pure_callback(f, x, x), np.sin, np.cos),
    ):
        assert trace(make(one), x) == trace(make(one), x)
        assert hash(trace(make(one), x)) == hash(trace(make(one), x))
        assert trace(make(one), x) != trace(make(other), x)
    add = lambda array: lambda x: x + jnp.asarray(array)  # noqa: E731
    assert trace(add(table), x) == trace(add(2 * table), x)  # arrays are arguments
    assert trace(add(table), x) != trace(add(table[:1]), x)
    assert trace(add(table), x) != trace(add(table), x.astype("float32"))


def test_arrays_are_freed_and_not_compiled_into_programs(compilations):
    """Neither those of a step nor those of compiled functions that it calls."""
    known = []
    for number in range(3):
        large = jnp.full((1000, 500), float(number))

        @jax.jit
        def loss(y, large=large):
            return jnp.mean((large @ y) ** 2)

        def step(key, state, batch, loss=loss, large=large):
            return state + jax.grad(loss)(state) + large[0], {"loss": loss(state)}

        known.append(weakref.ref(large))
        compilations.clear()
        end, _ = dbo.run(step, jax.random.key(0), jnp.ones(500), None, 1)
        np.testing.assert_allclose(end, 1 + number + 1000 * number**2, rtol=1e-6)
        assert bool(compilations) == (number == 0)
        del large, loss, step
    gc.collect()
    assert not any(each() is not None for each in known)


def test_gradients_through_training_hold_no_arrays(compilations):
    known = []
    for number in range(3):
        large = jnp.full((1000, 500), float(number))

        def loss(x, y, batch, large=large):
            return jnp.mean(x * y * large)

        known.append(weakref.ref(large))
        compilations.clear()
        train = dbo.training(loss, optax.sgd(1.0), lambda step: None, steps=4)
        np.testing.assert_allclose(jax.grad(train)(1.0, 0.0), -4 * number)
        assert number == 0 or not compilations
        del large, loss, train
    gc.collect()
    assert not any(each() is not None for each in known)


def test_a_compiled_function_is_traced_once_whatever_runs_beside_it():
    traces = []

    @jax.jit
    def own(x):
        traces.append(None)
        return x + 1

    def step(key, state, batch):
        return own(state), {}

    for _ in range(3):
        own(jnp.zeros(2))
        looks = {"every": 1, "callbacks": lambda state, history: None}
        dbo.run(step, jax.random.key(0), jnp.zeros(2), None, 3, **looks)
    assert len(traces) == 1


def test_a_jitted_function_is_read_once_and_its_arrays_stay_arguments():
    def make(table):
        inner = jax.jit(lambda x: x * table)
        return jax.jit(lambda x: inner(x) + jnp.min(table))

    x, one, other = jnp.ones(3), make(np.arange(3.0)), make(np.full(3, 5.0))
    found = [programs.trace(f, x) for f in (one, one, other)]
    results = [program(arrays, x).tolist() for program, arrays in found]
    assert results == [[0, 1, 2], [0, 1, 2], [10, 10, 10]]
    assert found[0][0] == found[1][0] == found[2][0]
    first, again = (program.jaxpr.eqns[0].params["jaxpr"] for program, _ in found[:2])
    assert first is again


def test_the_phases_of_a_step_share_one_trace_of_present_values():
    task, factor, traces = dbo.tasks.quadratic(n=2, dx=2, dy=2), [1.0], []

    def directions(key, x, y, z, memory, batch):
        traces.append(None)
        return [factor[0] * jnp.ones_like(v) for v in (x, y, z)], memory

    oracle = dbo.oracles.soba(task.problem)._replace(directions=directions)
    move = dbo.strategies.diffusion_cta(dbo.channels.local(), optax.sgd(1.0))
    phase = dbo.algorithms.Phase
    phases = phase(x=move), phase(y=move, times=3), phase(z=move)
    method = dbo.algorithms.compose(task.problem, oracle, *phases)
    state = method.init(*dbo.replicate((task.x0, task.y0), 2))
    args = jax.random.key(0), state, task.batch
    for value in (1.0, 2.0):
        factor[0] = value
        traces.clear()
        program, arrays = programs.trace(method.step, *args)
        assert len(traces) == 1
        end, _ = program(arrays, *args)
        np.testing.assert_array_equal(end.y, state.y - 3 * value)


def test_a_file_is_read_in_each_call(tmp_path):
    file = tmp_path / "rate"

    def step(key, state, batch):
        return state + float(file.read_text()), {}

    for rate in (1.0, 2.0):
        file.write_text(str(rate))
        assert dbo.run(step, jax.random.key(0), 0.0, None, 3)[0] == 3 * rate


def test_numbers_drawn_outside_of_jax_are_refused():
    generator = np.random.default_rng(0)
    for draw in (np.random.normal, generator.normal, lambda: generator.normal(size=2)):
        with pytest.raises(ValueError, match=r"draws from `np.random`"):
            dbo.run(lambda k, s, b, f=draw: (s + f(), {}), jax.random.key(0), 0.0, 0, 2)


def _entries(noise):
    """Return calls by name, whose parts are built once, as by a cell above."""
    key, ones = jax.random.key(0), jnp.ones((2, 3))

    def lower(x, y, batch):
        return jnp.sum((y - x - noise()) ** 2)

    def build(rate):
        def step(key, w, _):
            return w - rate * (w - noise()), {}

        return dbo.Algorithm(lambda x, y: x, step)

    def idle(key, w, batch):
        return w + batch, {}

    problem = dbo.Problem(lambda x, y, batch: jnp.sum((y - batch) ** 2), lower)
    start, sweep = (
        (ones[0], ones[0]),
        dbo.sweep(build, jnp.array([0.1, 0.2]), batch_axis=None),
    )
    method = dbo.algorithms.personal(
        problem, channel=dbo.channels.server(), upper_step=0.1
    )
    scores = dbo.true_scores(problem, method, ones)
    jitted = programs.jit(lambda w: w + noise())
    mesh = jax.make_mesh((2,), ("nodes",), devices=jax.devices()[:2])
    on_mesh = jax.device_put(ones[0], jax.NamedSharding(mesh, jax.P()))
    inner = optax.GradientTransformation(lambda w: w + noise(), lambda g, s, w: (g, s))
    tx = dbo.optim.cd_adam_plus(inner, nodes=2, mesh=mesh)
    return {
        "run": lambda: dbo.run(build(0.1), key, ones[0], None, 2),
        "seeds": lambda: dbo.run(build(0.3), key, ones[0], None, 2, seeds=2),
        "sweep": lambda: dbo.run(sweep, key, ones, None, 2),
        "sampler": lambda: dbo.run(idle, key, ones[0], lambda k, t: t * noise(), 2),
        "minimize": lambda: dbo.minimize(problem, *start, ones),
        "true_scores": lambda: scores(method.init(ones, ones)),
        "init": lambda: tx.init(on_mesh),
        "jit": lambda: jitted(ones[0]),
    }


@pytest.mark.parametrize(
    "name",
    ["run", "seeds", "sweep", "sampler", "minimize", "true_scores", "init", "jit"],
)
def test_a_refusal_holds_until_the_program_is_corrected(name):
    generator = np.random.default_rng(0)
    draw, fixed = functools.partial(generator.normal, size=3), generator.normal(size=3)
    for call in [_entries(draw)[name]] * 3 + [_entries(draw)[name]]:
        with pytest.raises(ValueError, match=r"draws from `np.random`"):
            call()
    _entries(lambda: fixed)[name]()


K = dbo.compressors
COMPRESSORS = {
    "top_k": K.top_k(0.2),
    "top_k, few": K.top_k(0.001),
    "block_top_k": K.block_top_k(0.01),
    "chunked_top_k": K.chunked_top_k(0.1),
    "random_k": K.random_k(0.1),
    "random_block": K.random_block(0.1),
    "sign": K.sign(),
    "qsgd": K.qsgd(7),
    "int8": K.int8(),
    "natural": K.natural(),
    "ternary": K.ternary(),
    "cast": K.cast(jnp.bfloat16),
    "composed": K.composed(K.top_k(0.1), K.int8()),
    "multi_step": K.multi_step(K.top_k(0.1), 2),
}


@pytest.mark.parametrize("compressor", COMPRESSORS.values(), ids=COMPRESSORS)
def test_a_second_trace_of_a_compressor_is_the_same_program(compressor):
    def send(key, v):
        return compressor.decompress(compressor.compress(key, v), v)

    given = jax.random.key(0), jax.ShapeDtypeStruct((100_000,), jnp.float32)
    assert trace(send, *given) == trace(send, *given)


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_a_second_run_of_a_rebuilt_method_compiles_nothing(compilations):
    problem = dbo.Problem(lambda x, y, b: y @ b, lambda x, y, b: (y - x) @ (y - x))
    v, top = jnp.ones((2, 5000), jnp.float32), K.top_k(0.2)
    sampler = dbo.data.samplers.minibatches(jnp.ones((2, 300), jnp.float32), 1)
    for _ in range(2):
        compilations.clear()
        steps = {"upper_step": 0.1, "lower_step": 0.1}
        method = dbo.algorithms.c_soba(problem, lower_compressor=top, **steps)
        batches = lambda key, step: v * sampler(key, step)  # noqa: E731
        dbo.run(method, jax.random.key(0), method.init(v, v), batches, 2)
    assert not compilations


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_a_second_trace_of_each_method_is_the_same_program():
    task, key = toys.task(), jax.random.key(0)
    start = dbo.replicate((task.x0, task.y0), toys.N)
    for name, method in methods.methods().items():
        given = key, jax.eval_shape(method.init, *start), methods.batch(name)
        assert trace(method.step, *given) == trace(method.step, *given), name
