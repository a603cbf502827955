"""Oracles against dense linear algebra, closed forms and recursions in NumPy."""

import functools
import itertools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import toys

O = dbo.oracles  # noqa: E741


def quadratic():
    """One node of the quadratic task, and a point."""
    toy = dbo.tasks.quadratic(n=1, dx=3, dy=5)
    batch = jax.tree.map(lambda leaf: leaf[0], toy.batch)
    rng = np.random.default_rng(3)
    return toy, batch, *(jnp.array(rng.normal(size=d)) for d in (3, 5, 5))


def curved():
    """A problem with all derivatives, on trees, and a point in the midst of it."""
    rng = np.random.default_rng(2)
    mixed = rng.normal(size=(4, 3))

    def upper(x, y, batch):
        return jnp.sum(jnp.sin(x["a"])) * jnp.sum(y["v"] ** 2) + y["s"] * batch

    def lower(x, y, batch):
        inner = jnp.tanh(y["v"] @ mixed) + x["a"] * y["s"]
        return jnp.sum(jnp.cosh(inner - batch)) + jnp.sum(y["v"] ** 4) + y["s"] ** 2

    x = {"a": jnp.array(rng.normal(size=3))}
    y = {"v": jnp.array(rng.normal(size=4) / 2), "s": jnp.array(0.3)}
    z = {"v": jnp.array(rng.normal(size=4)), "s": jnp.array(-0.7)}
    return dbo.Problem(upper, lower), x, y, z, jnp.array(0.4)


def directions(oracle, x, y, z, batch, key=None):
    return oracle.directions(key, x, y, z, (), batch)[0]


def norm(tree):
    return jnp.sqrt(sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(tree)))


@pytest.mark.core
def test_directions_are_the_dense_ones():
    toy, batch, x, y, z = quadratic()
    a, b, c = map(np.asarray, batch.lower)
    smooth, terms = 1.1 * np.linalg.norm(a, 2), 4
    keys = jax.random.split(jax.random.key(0), 4000)

    @jax.jit
    def run(x, y, z):
        found = {
            "soba": directions(O.soba(toy.problem), x, y, z, batch),
            "difference": directions(
                O.finite_difference(toy.problem, 0.5), x, y, z, batch
            ),
            "neumann": directions(
                O.neumann(toy.problem, terms, smooth), x, y, z, batch
            ),
        }
        diverging = O.neumann(toy.problem, 20, smooth / 9)
        found["diverging"] = directions(diverging, x, y, z, batch)
        drawn = O.neumann(toy.problem, terms, smooth, random=True)
        return found, jax.vmap(lambda k: directions(drawn, x, y, z, batch, k)[0])(keys)

    found, drawn = run(x, y, z)
    assert np.isnan(found.pop("diverging")[0]).all()
    f_y = y - batch.upper
    for name, (d_x, d_y, d_z) in found.items():
        np.testing.assert_allclose(d_y, a @ y - b @ x - c, atol=1e-12)
        if name != "neumann":
            np.testing.assert_allclose(d_z, a @ z - f_y, atol=1e-12)
            np.testing.assert_allclose(d_x, 0.1 * x + b.T @ z, atol=1e-12)
    powers = [np.linalg.matrix_power(np.eye(5) - a / smooth, k) for k in range(5)]
    series = [b.T @ (power @ f_y) / smooth for power in powers]
    np.testing.assert_allclose(
        found["neumann"][0], 0.1 * x + sum(series[:terms]), atol=1e-12
    )
    # One power, drawn from 0 to J, with the weight J.
    mean = 0.1 * np.asarray(x) + terms / (terms + 1) * sum(series)
    error = drawn.std(0) / len(keys) ** 0.5
    assert (np.abs(drawn.mean(0) - mean) < 5 * error).all()
    assert O.neumann(toy.problem, terms, smooth).calls[0].products == terms


@pytest.mark.core
def test_at_their_solutions_they_give_the_hypergradient():
    """Exactly for soba; with an error of O(1 / lambda) for the penalty."""
    toy, batch, x, _, _ = quadratic()
    a, b, c = map(np.asarray, batch.lower)
    y, exact = np.asarray(toy.exact.solution(x)), toy.exact.hypergradient(x)
    weights = np.array([100.0, 200.0, 400.0])
    tilted = [
        np.linalg.solve(a + np.eye(5) / w, b @ x + c + batch.upper / w) for w in weights
    ]

    @jax.jit
    def run(y, z, tilted, weights):
        def penalised(weight, at):
            return directions(O.penalty(toy.problem, weight), x, at, y, batch)

        soba = directions(O.soba(toy.problem), x, y, z, batch)
        return soba, jax.vmap(penalised)(weights, tilted)

    z = np.linalg.solve(a, y - batch.upper)
    soba, penalised = run(y, z, np.stack(tilted), weights)
    np.testing.assert_allclose(soba[0], exact, atol=1e-10)
    for d in (*soba[1:], *penalised[1:]):
        np.testing.assert_allclose(d, 0, atol=1e-12)
    errors = np.linalg.norm(penalised[0] - exact[None], axis=1)
    np.testing.assert_allclose(errors[:-1] / errors[1:], 2, rtol=0.05)


FORMS = [{}, {"reuse": True, "at_once": False}]  # each flag both ways


def test_differences_are_of_second_order_on_trees():
    problem, x, y, z, batch = curved()
    radii = np.array([0.04, 0.02, 0.01])

    @jax.jit
    def run(x, y, z):
        exact = directions(O.soba(problem), x, y, z, batch)

        def errors(radius, z):
            made = [O.finite_difference(problem, radius, **form) for form in FORMS]
            found = [directions(oracle, x, y, z, batch) for oracle in made]
            off = [jax.tree.map(jnp.subtract, each, exact) for each in found]
            return found, [list(map(norm, each)) for each in off]

        nothing = errors(0.01, jax.tree.map(jnp.zeros_like, z))[0]
        f_x, f_y = jax.grad(problem.upper, (0, 1))(x, y, batch)
        _, off = jax.vmap(errors, (0, None))(radii, z)
        return off, nothing, f_x, f_y

    off, nothing, f_x, f_y = run(x, y, z)
    for form, by_name in zip(FORMS, off, strict=True):
        for name, errors in zip("xyz", by_name, strict=True):
            if name == "y" and not form:
                assert max(errors) < 1e-13
            else:
                assert errors[-1] > 1e-8  # above rounding, or the fit means nothing
                order = np.polyfit(np.log(radii), np.log(errors), 1)[0]
                assert order == pytest.approx(2, abs=0.05)
    # No auxiliary variable, no difference, and no NaN.
    for d_x, _, d_z in nothing:
        np.testing.assert_array_equal(d_x["a"], f_x["a"])
        np.testing.assert_array_equal(d_z["v"], -f_y["v"])


def test_both_sides_of_a_difference_see_one_batch_and_can_be_differentiated():
    """Noise of 1000 in the lower gradient cancels; of two draws it would stay."""
    problem, x, y, z, batch = curved()
    noisy = dbo.Problem(
        problem.upper,
        lambda x, y, b: problem.lower(x, y, batch) + b @ y["v"] + b[:3] @ x["a"],
    )
    noise = 1000 * jax.random.normal(jax.random.key(0), (4,))
    oracle = O.finite_difference(noisy, reuse=True)

    @jax.jit
    def run(noise):
        def along(at):
            d_z = directions(oracle, x, y, at, dbo.Batch(batch, 0 * noise))[2]
            return sum(
                map(jnp.vdot, jax.tree.leaves(d_z), jax.tree.leaves(z), strict=True)
            )

        plain, loud = (
            directions(oracle, x, y, z, dbo.Batch(batch, b)) for b in (0 * noise, noise)
        )
        slope = jax.grad(lambda y: problem.lower(x, y, batch))
        product = jax.jvp(slope, (y,), (z,))[1]
        return plain, loud, jax.grad(along)(jax.tree.map(jnp.zeros_like, z)), product

    plain, (d_x, d_y, d_z), in_z, product = run(noise)
    np.testing.assert_allclose(d_y["v"] - plain[1]["v"], noise, rtol=1e-10)
    np.testing.assert_allclose(d_x["a"], plain[0]["a"], atol=1e-8)
    np.testing.assert_allclose(d_z["v"], plain[2]["v"], atol=1e-8)
    # At z = 0 the slope of the product is the Hessian.
    np.testing.assert_allclose(in_z["v"], product["v"], atol=1e-9)


def once_only():
    """g(x, y) = |y - x|^4 / 4; its backward pass runs outside JAX and is counted."""
    passes = []

    @jax.custom_vjp
    def once(v):
        return (v @ v) ** 2 / 4

    def host(v, slope):
        passes.append(1)
        return np.asarray(slope * (v @ v) * v)

    def backward(v, slope):
        like = jax.ShapeDtypeStruct(v.shape, v.dtype)
        return (jax.pure_callback(host, like, v, slope, vmap_method="sequential"),)

    once.defvjp(lambda v: (once(v), v), backward)
    problem = dbo.Problem(lambda x, y, b: y @ y / 2, lambda x, y, b: once(y - x))
    return problem, passes


@pytest.mark.parametrize(
    ("make", "passes"),
    {
        "penalty": (lambda p: O.penalty(p, 10.0), 2),
        "difference": (O.finite_difference, 3),
        "reused": (lambda p: O.finite_difference(p, reuse=True), 2),
        "storm": (lambda p: O.storm(O.penalty(p, 10.0), 0.5), 4),
    }.values(),
)
def test_first_order_oracles_differentiate_once(make, passes):
    problem, counted = once_only()
    oracle, x, y = make(problem), jnp.zeros(3), jnp.array([1.0, 2.0, 2.0])
    _, memory = oracle.init(x, y)
    z = jnp.array([2.0, 0.0, -1.0])
    found = jax.jit(oracle.directions)(None, x, y, z, memory, None)[0]
    jax.block_until_ready(found)
    assert len(counted) == passes
    np.testing.assert_allclose(found[1], 9 * y, rtol=0.02)
    assert all(calls.products == 0 for calls in oracle.calls)
    with pytest.raises(ValueError, match=r"[Pp]ure callbacks do not support"):
        directions(O.soba(problem), x, y, z, None)


def test_soba_takes_objectives_that_have_reverse_derivatives_alone():
    @jax.custom_vjp
    def twice(v):
        return 2 * v

    twice.defvjp(lambda v: (twice(v), None), lambda _, g: (2 * g,))

    @jax.custom_vjp
    def square(v):
        return v**2

    square.defvjp(lambda v: (v**2, v), lambda v, g: (twice(v) * g,))

    def problem(square):
        return dbo.Problem(
            lambda x, y, b: jnp.sum(square(y)),
            lambda x, y, b: jnp.sum(square(y) * (1 + x**2) + y * x),
        )

    x, y, z = jax.random.normal(jax.random.key(0), (3, 4))
    found, exact = jax.jit(  # which raises some errors later than eager calls do
        lambda: [
            directions(O.soba(problem(one)), x, y, z, None)
            for one in (square, jnp.square)
        ]
    )()
    for a, b in zip(found, exact, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-13)


def test_memory_is_that_of_gradients_with_all_their_digits():
    """Activations of a wide batch; weights of the network are 1% of them."""
    widths, batch = (32, 64, 64, 64), jnp.ones((4096, 32), jnp.float32)

    def features(y):
        held = batch
        for kernel in y:
            held = jnp.tanh(held @ kernel)
        return held

    problem = dbo.Problem(
        lambda x, y, b: jnp.mean(features(y) ** 2),
        lambda x, y, b: jnp.mean(features(y) * x),
    )
    y = [jnp.ones(shape, jnp.float32) for shape in itertools.pairwise(widths)]
    x = jnp.ones((), jnp.float32)

    def temporary(function, *args):
        compiled = jax.jit(function).lower(*args).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    plain = temporary(jax.grad(problem.lower, (0, 1)), x, y, None)
    for form, most in (({}, 2.2), ({"at_once": False, "reuse": True}, 1.2)):
        oracle = O.finite_difference(problem, **form)
        used = temporary(oracle.directions, None, x, y, y, (), None)
        assert used <= most * plain
    text = str(jax.make_jaxpr(problem.lower)(x, y, None))
    assert "Precision.HIGHEST" not in text
    flat = problem._replace(upper=lambda x, y, b: x)
    oracle = O.finite_difference(flat, reuse=True)
    text = str(jax.make_jaxpr(oracle.directions)(None, x, y, y, (), None))
    assert text.count("Precision.HIGHEST") >= text.count("dot_general[") > 0
    short = [leaf.astype(jnp.bfloat16) for leaf in y]
    with pytest.raises(ValueError, match="need y in float32 or float64"):
        directions(oracle, x, short, short, None)


def test_a_batch_of_two_parts_is_split_by_level():
    problem = dbo.Problem(
        lambda x, y, b: b * jnp.sum(x) + jnp.sum(y), lambda x, y, b: b * jnp.sum(y**2)
    )
    x = y = jnp.ones(2)
    d_x, d_y, _ = directions(O.soba(problem), x, y, 0 * y, dbo.Batch(3.0, 5.0))
    np.testing.assert_array_equal(d_x, [3.0, 3.0])
    np.testing.assert_array_equal(d_y, [10.0, 10.0])


# --- storm ---

STEPS, RUNS = 40, 300


def test_storm_is_its_recursion_and_lowers_the_variance():
    """e_t = (1 - rate) e_{t-1} + rate xi_t along any path, from e_0 = xi_0."""
    rate = 0.2
    toy, batch, *_ = quadratic()
    problem = dbo.Problem(  # noise in all gradients
        lambda x, y, b: toy.problem.upper(x, y, batch.upper) + b[0] @ x + b[1] @ y,
        lambda x, y, b: toy.problem.lower(x, y, batch.lower) + b[2] @ y,
    )
    soba = O.soba(problem)
    keys = jax.random.split(jax.random.key(1), 6)
    draw, sizes = jax.random.normal, (3, 5, 5)
    path = [draw(keys[i], (STEPS, d)) for i, d in enumerate(sizes)]
    noise = [draw(keys[i + 3], (RUNS, STEPS, d)) for i, d in enumerate(sizes)]

    def along(oracle, noise):
        def step(memory, at):
            point, noise = at
            found, memory = oracle.directions(None, *point, memory, noise)
            return memory, found

        _, memory = oracle.init(path[0][0], path[1][0])
        return jax.lax.scan(step, memory, (tuple(path), noise))[1]

    @jax.jit
    def run(noise):
        still = [0 * leaf[0] for leaf in noise]
        oracles = [soba, O.storm(soba, rate), O.storm(soba, 1.0)]
        noisy = [jax.vmap(lambda n, o=o: along(o, n))(noise) for o in oracles]
        together = along(O.storm(soba, rate, together=True), still)
        return noisy, [along(o, still) for o in oracles], together

    (plain, averaged, at_one), (exact, *quiet), together = run(noise)
    for same in (*quiet, together):  # without noise it adds nothing
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, atol=1e-10), same, exact
        )
    left = (1 - rate) ** (2 * STEPS - 2)
    share = left + rate / (2 - rate) * (1 - left)
    for got, one, noisy, true in zip(averaged, at_one, plain, exact, strict=True):
        np.testing.assert_allclose(one, noisy, atol=1e-10)
        xi = np.asarray(noisy - true[None])
        expected = xi.copy()
        for t in range(1, STEPS):
            expected[:, t] = (1 - rate) * expected[:, t - 1] + rate * xi[:, t]
        np.testing.assert_allclose(got - true[None], expected, atol=1e-10)
        # A sum of m squares of standard normal numbers has mean m and variance 2 m.
        last, within = expected[:, -1], 5 * (2 / expected[:, -1].size) ** 0.5
        size = np.mean(xi[:, -1] ** 2)
        assert np.mean(last**2) / share / size == pytest.approx(1, abs=2 * within)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:y is shared, but")
def test_storm_reports_estimates_that_failed(key):
    problem = dbo.Problem(lambda x, y, b: jnp.sum(y), lambda x, y, b: b * y**2 - x * y)
    oracle = O.storm(O.from_hypergradient(dbo.hypergradients.dense(problem)), 0.5)
    rule = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.1))
    phase = dbo.algorithms.Phase(x=rule, y=rule, z=rule)
    method = dbo.algorithms.compose(problem, oracle, phase)
    state = method.init(jnp.ones(2), jnp.ones(2))
    for curvature, ok in ((1.0, 1), (0.0, 0)):
        metrics = method.step(key, state, jnp.array([1.0, curvature]))[1]
        assert metrics.ok == (1 + ok) / 2


@pytest.mark.parametrize("together", [False, True])
def test_storm_shares_the_key_and_moves_the_memory_once_a_step(together):
    """At a point that moves by one, huge noise of the same draw cancels."""

    def noisy(key, x, y, z, memory, batch):
        noise = 100 * jax.random.normal(key, ())
        return (x + noise, y + noise, z + noise), memory + 1

    plain = dbo.Oracle(lambda x, y: (y, jnp.array(0)), noisy, (dbo.Calls(1),) * 3)
    oracle, x = O.storm(plain, 1e-9, together), jnp.zeros(())
    _, memory = oracle.init(x, x)
    first, memory = oracle.directions(jax.random.key(0), x, x, x, memory, None)
    second, memory = oracle.directions(jax.random.key(1), x + 1, x, x, memory, None)
    np.testing.assert_allclose(second[0] - first[0], 1, atol=1e-5)
    assert memory.memory == 2
    assert oracle.calls == (dbo.Calls(2),) * 3


# --- complexity ---


def test_gradients_grow_slower_with_the_accuracy_than_the_published_bound():
    """The penalty oracle with lambda = 2 / eps; the bound is O~(eps^-4).

    With a penalty that is too small the bias is larger than eps, for ever.
    """
    task = toys.task()
    a, b, c = (np.asarray(leaf).mean(0) for leaf in task.batch.lower)
    mean = dbo.Batch(
        np.asarray(task.batch.upper).mean(0), type(task.batch.lower)(a, b, c)
    )
    accuracies = np.array([0.1, 0.03, 0.01])

    @jax.jit
    @jax.vmap
    def run(weight):
        oracle = O.penalty(task.problem, weight)

        def lower(_, point):
            x, y, z = point
            _, d_y, d_z = directions(oracle, x, y, z, mean)
            return x, y - 0.1 * d_y, z - 0.1 * d_z

        def step(point, _):
            x, y, z = jax.lax.fori_loop(0, 10, lower, point)
            x = x - 0.02 * directions(oracle, x, y, z, mean)[0]
            return (x, y, z), jnp.linalg.norm(task.exact.hypergradient(x))

        start = task.x0, task.y0, task.y0
        return jax.lax.scan(step, start, length=3000)[1]

    norms = np.asarray(run(np.append(2 / accuracies, 4.0)))
    above, *lower = O.penalty(task.problem, 1.0).calls
    each = above.gradients + 10 * sum(calls.gradients for calls in lower)
    reached = norms[:3] <= accuracies[:, None]
    assert reached.any(axis=1).all()
    calls = (reached.argmax(axis=1) + 1) * each
    assert (np.diff(calls) > 0).all()
    assert 0 < np.polyfit(-np.log(accuracies), np.log(calls), 1)[0] < 4
    assert norms[3].min() > accuracies[-1]


@pytest.mark.parametrize("random", [False, True])
def test_the_neumann_series_survives_a_batch_with_another_curvature(random):
    """The power iteration has settled on axis 0 when a batch is steep along axis 1."""
    problem = dbo.Problem(
        lambda x, y, b: y.sum(), lambda x, y, b: y @ (b * y) / 2 - x @ y
    )
    oracle, x = O.neumann(problem, 200, random=random), jnp.zeros(2)
    directions = jax.jit(jax.vmap(oracle.directions, (0, None, None, None, 0, None)))
    keys = jax.random.split(jax.random.key(0), 2000)
    z, memory = oracle.init(x, x)
    _, memory = directions(
        keys, x, x, z, dbo.replicate(memory, 2000), jnp.array([1.0, 0.1])
    )
    (d_x, _, _), _ = directions(keys, x, x, z, memory, jnp.array([1.0, 20.0]))
    np.testing.assert_allclose(d_x.mean(0), [1, 1 / 20], atol=0.15 if random else 1e-3)


def test_moreau_directions_are_derivatives_of_the_penalized_envelope():
    problem, x, y, z, batch = curved()
    weight, gamma, growth = 3.0, 0.2, 0.25

    def proximal(x, y, z):
        distance = norm(optax.tree.sub(z, y)) ** 2
        return problem.lower(x, z, batch) + distance / (2 * gamma)

    def penalized(x, y, weight):
        gap = problem.lower(x, y, batch) - proximal(x, y, z)
        return problem.upper(x, y, batch) / weight + gap

    @jax.jit
    def both(calls):
        oracle = O.moreau(problem, weight, gamma, growth)
        got = oracle.directions(None, x, y, z, oracle.init(x, y)[1] + calls, batch)
        d_x, d_y = jax.grad(penalized, (0, 1))(x, y, weight * (calls + 1.0) ** growth)
        d_z = jax.grad(proximal, 2)(x, y, z)
        return got, ((optax.tree.scale(weight, d_x), d_y, d_z), calls + 1)

    for calls in (0, 15):
        chex.assert_trees_all_close(*both(calls), atol=1e-12)
    with pytest.raises(ValueError, match="`growth` must be in"):
        O.moreau(problem, weight, gamma, growth=-1)
    with pytest.raises(ValueError, match="`smoothing` must be"):
        O.moreau(problem, weight, 0.0)


@pytest.mark.parametrize("name", ["c2dfb", "sparkle", "c_soba", "rabo"])
def test_moreau_picks_the_best_of_a_circle_of_lower_solutions(name, key):
    # All y with |y|^2 = x minimize the mean g, so its Hessian is singular there and no
    # hypergradient exists. The best pair is x = 1 and y = (0.6, 0.8).
    problem = dbo.Problem(
        lambda x, y, b: (x @ x + jnp.sum((y - jnp.array([1.8, 2.4]) - b) ** 2)) / 2,
        lambda x, y, b: (y @ y - x[0] - b) ** 2 / 4,
    )
    batch, ring = jnp.array([-0.3, -0.1, 0.1, 0.3]), dbo.topology.ring(4)
    make = functools.partial(O.moreau, weight=100.0, smoothing=1.0)
    gossip = dbo.channels.exact(dbo.mixing.mixer(dbo.topology.metropolis(ring)))
    method, arguments = {
        "c2dfb": (dbo.algorithms.c2dfb, {"graph": ring, "inner_steps": 1}),
        "sparkle": (dbo.algorithms.sparkle, {"channel": gossip}),
        "c_soba": (dbo.algorithms.c_soba, {"channel": dbo.channels.relay(ring)}),
        "rabo": (
            dbo.federated.rabo,
            {"capacities": [1.0] * 4, "oracle": make, "inner_steps": 0},
        ),
    }[name]
    arguments = {"oracle": make(problem), "upper_step": 1e-3} | arguments
    method = method(problem, lower_step=0.05, **arguments)
    start = dbo.replicate((jnp.array([2.0]), jnp.array([1.4, -0.3])), 4)
    state, _ = dbo.run(method, key, method.init(*start), batch, 8000)
    np.testing.assert_allclose(dbo.node_mean(state.x), [1.0], atol=0.03)
    np.testing.assert_allclose(dbo.node_mean(state.z), [0.6, 0.8], atol=0.03)


@pytest.mark.parametrize("reuse", [False, True])
@pytest.mark.parametrize("platform", ["cpu", "cuda"])
def test_differences_pass_a_network_in_x_once_and_give_the_same_directions(
    platform, reuse, code_of
):
    code_of(platform)

    def loss(x, y, inputs):
        return jnp.sum(jnp.cos(jnp.tanh(inputs @ x) @ y))

    shapes = (7, 3), (3,), (3,), (5, 7)
    x, y, z, inputs = map(np.random.default_rng(0).standard_normal, shapes)
    shared, apart = (
        O.finite_difference(dbo.Problem(loss, loss), 1e-3, reuse, at_once).directions
        for at_once in (True, False)
    )
    arguments = None, x, y, z, (), inputs
    passes = [str(jax.make_jaxpr(f)(*arguments)).count("tanh") for f in (shared, apart)]
    assert passes[0] == passes[1] - 1
    for got, wanted in zip(shared(*arguments)[0], apart(*arguments)[0], strict=True):
        np.testing.assert_allclose(got, wanted, rtol=1e-9)


def test_storm_counts_all_directions_in_each_phase():
    problem = dbo.Problem(*[lambda x, y, a: jnp.sum((a * x - y) ** 2)] * 2)
    move = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.01))
    soba, ones, Phase = (
        dbo.oracles.soba(problem),
        jnp.ones((2, 3)),
        dbo.algorithms.Phase,
    )

    def calls(oracle, *phases):
        method = dbo.algorithms.compose(problem, oracle, *phases)
        return method.step(jax.random.key(0), method.init(ones, ones), ones)[1].calls

    once = calls(soba, Phase(move, move, move))
    phases = Phase(y=move, z=move), Phase(x=move)
    assert calls(soba, *phases) == once
    assert calls(dbo.oracles.storm(soba, 0.5), *phases) == once * 4
