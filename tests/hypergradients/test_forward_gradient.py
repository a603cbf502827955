"""Forward gradients against reverse mode, closed forms and their own laws."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.hypergradients import (
    descent,
    directions,
    forward_gradient,
    forward_scalars,
    reverse,
    two_phase,
)
from tests.hypergradients.test_directions import within


def lower(x, y, batch):
    """A quadratic in y alone, in several leaves."""
    bent = jnp.vdot(x["w"] * y["a"], y["a"]) / 2 - x["s"] * jnp.vdot(batch, y["a"])
    return bent + y["c"] ** 2 * (1 + x["s"]) / 2 - y["c"] * y["a"][0]


def upper(x, y, batch):
    return jnp.vdot(y["a"], y["a"]) / 2 - y["c"] * batch[0] + x["s"] ** 2 / 10


PROBLEM = dbo.Problem(upper, lower)
X = {"s": jnp.array(0.3), "w": jnp.array([0.5, 1.0, 2.0])}
Y = {"a": jnp.array([0.2, -0.7, 1.1]), "c": jnp.array(0.4)}
BATCH = dbo.Batch(upper=jnp.array([1.0, -2.0, 0.5]), lower=jnp.array([0.3, 2.0, -1]))
SIZE, T = 4, 2
ORTHOGONAL = directions.orthogonal  # as many directions as entries: no error


def flat(x):
    return jnp.append(x["s"], x["w"])


def estimate(hyper, key, x=X, y=Y, state=None, batch=BATCH):
    state = hyper.init(x, y) if state is None else state
    return hyper.estimate(key, x, y, state, batch)


def close(a, b, rtol=1e-9, atol=1e-11):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol, atol), a, b)


def fixed_guide(u):
    """An estimator that always says the same, and counts."""
    cost = dbo.base.Cost(*(jnp.array(n, jnp.int32) for n in (3, 0, 0, 0)))
    info = dbo.base.Info(jnp.zeros(()), jnp.array(True), cost)
    return dbo.Hypergradient(
        lambda x, y: jnp.zeros((), jnp.int32),
        lambda key, x, y, state, batch: (u, y, state + 1, info),
    )


def random_start(key, x, y):
    return jax.tree.map(lambda a: a + jax.random.normal(key, a.shape), y)


def test_slopes_are_those_of_the_gradient_however_they_are_found(key):
    """Through the optimiser's moments, with a random start and samples of each step."""
    inner = descent(PROBLEM, optax.sgd(0.1, momentum=0.9), T, start=random_start)
    scale = 1 + jnp.arange(float(T)) / T
    own = jax.tree.map(lambda a: a[None] * scale[:, None], BATCH)
    batch = dbo.InnerBatches(outer=BATCH, inner=own)
    halves = forward_scalars(PROBLEM, inner, 4, chunk=2)

    @jax.jit
    def run(key):
        w, y, value = halves.coefficients(key, X, Y, batch)
        hypers = {
            "exact": reverse(PROBLEM, inner),
            "one by one": forward_gradient(PROBLEM, inner, 4, 1),
            "no error": forward_gradient(PROBLEM, inner, SIZE, SIZE, ORTHOGONAL),
        }
        found = {k: estimate(hyper, key, batch=batch) for k, hyper in hypers.items()}
        return w, y, value, halves.combine(key, X, w), found

    w, y, value, combined, found = run(key)
    exact = flat(found["exact"][0])

    own = directions.direction_key(key)
    v = directions.rademacher.draw(own, SIZE, 4, jnp.float64)(jnp.arange(4))
    close(w, v @ exact)
    close(flat(combined), w @ v / 4)
    close(found["no error"][0], found["exact"][0])
    close(found["one by one"][0], combined)
    for _, end, _, info in found.values():  # all see the same inner randomness
        close((end, info.value), (y, value))
    calls = [int(n) for n in found["one by one"][3].cost]
    assert calls == [4 * T, 0, 4 * T, 4]


def test_lemma_of_the_paper_and_that_a_mean_of_scalars_is_enough(key):
    inner = descent(PROBLEM, optax.sgd(0.2), 3)
    hyper = forward_gradient(PROBLEM, inner, 2, chunk=2)
    halves = forward_scalars(PROBLEM, inner, 4, chunk=4)
    batches = jax.tree.map(lambda a: jnp.stack([a, 2 * a, -a]), BATCH)

    @jax.jit
    def run(key):
        w = jax.vmap(halves.coefficients, (None, None, None, 0))(key, X, Y, batches)[0]
        each = jax.vmap(halves.combine, (None, None, 0))(key, X, w)
        means = halves.combine(key, X, w.mean(axis=0)), dbo.node_mean(each)
        exact = flat(estimate(reverse(PROBLEM, inner), key)[0])
        found = jax.vmap(lambda k: estimate(hyper, k))(jax.random.split(key, 2000))
        return exact, jax.vmap(flat)(found[0]), found[3].variance, means

    exact, found, told, means = jax.tree.map(np.asarray, run(key))
    close(*means)
    wanted = (SIZE - 1) / 2 * float(exact @ exact)
    assert within(np.sum((found - exact) ** 2, axis=1), wanted)
    assert within(told, wanted)


def test_memory_does_not_grow_with_depth_and_moments_matter(key):
    """Without its tangent, a momentum would change the length of the gradient."""

    def compiled(make, steps):
        inner = descent(PROBLEM, optax.sgd(0.05, momentum=0.9), steps)
        hyper = make(PROBLEM, inner)
        return jax.jit(lambda key: estimate(hyper, key)[0]).lower(key).compile()

    def forgetful(problem, inner):
        def step(key, state, x, t, batch):
            y, optimizer = state
            still = jax.lax.stop_gradient(optimizer)
            return inner.step(key, (y, still), x, t, batch)

        return forward(problem, inner._replace(step=step))

    def forward(problem, inner):
        return forward_gradient(problem, inner, SIZE, 2, ORTHOGONAL)

    programs = [compiled(forward, 16), compiled(forward, 256), compiled(reverse, 256)]
    short, long, back = (p.memory_analysis().temp_size_in_bytes for p in programs)
    assert short == long
    assert back > 4 * long
    wrong, right = (np.linalg.norm(flat(p(key))) for p in (
        compiled(forgetful, 16), programs[0]
    ))  # fmt: skip
    assert abs(wrong / right - 1) > 0.2


def mesh(devices):
    auto = (jax.sharding.AxisType.Auto,)
    return jax.make_mesh((devices,), ("d",), auto, devices=jax.devices()[:devices])


def test_devices_do_not_matter_and_exchange_little(key):
    inner = descent(PROBLEM, optax.sgd(0.1, momentum=0.9), T)
    one, scalars, vectors = (
        jax.jit(forward_gradient(PROBLEM, inner, 16, 2, **over).estimate)
        .lower(key, X, Y, (), BATCH)
        .compile()
        for over in (
            {},
            {"over": directions.sharded(mesh(8), "d")},
            {"over": directions.sharded(mesh(8), "d", scalars=False)},
        )
    )
    wanted = one(key, X, Y, (), BATCH)
    for program, reductions in ((scalars, 0), (vectors, 1)):
        found = program(key, X, Y, (), BATCH)
        close(found[:2], wanted[:2], rtol=1e-12)
        close(found[3][:2], wanted[3][:2])
        close(found[3].variance, wanted[3].variance)
        lines = program.as_text().splitlines()
        assert sum(" all-reduce(" in line for line in lines) == reductions
        assert any("f64[16]" in line for line in lines if " all-gather(" in line)


def test_a_guide_takes_its_part_out_of_the_error(key):
    n, b = 40, 5
    g = jnp.zeros(n).at[0].set(3.0)
    problem = dbo.Problem(lambda x, y, batch: y, None)
    cosines = 0.48, 1.0

    @jax.jit
    @jax.vmap
    def run(key):
        found = []
        for cosine in cosines:
            u = jnp.zeros(n).at[0].set(cosine).at[1].set((1 - cosine**2) ** 0.5)
            hyper = forward_gradient(
                problem,
                lambda key, x, y, _: g @ jnp.sin(x),
                b,
                b,
                guide=fixed_guide(7 * u),
            )
            found.append(estimate(hyper, key, jnp.zeros(n), jnp.zeros(())))
        return found

    for cosine, found in zip(cosines, run(jax.random.split(key, 3000)), strict=True):
        grads, _, state, info = found
        wanted = (n - 1) / b * (1 - cosine**2) * 9
        assert within(grads, g)
        assert within(jnp.sum((grads - g[None]) ** 2, axis=1), wanted)
        assert within(info.variance, wanted)
        assert int(state[0]) == 1
        assert (int(info.cost.gradients[0]), int(info.cost.tangents[0])) == (3, b + 1)


def test_guides_see_the_same_solver_but_draw_directions_of_their_own(key):
    n = 6
    g = jnp.arange(1.0, n + 1)
    problem = dbo.Problem(lambda x, y, batch: y @ jnp.sin(x), None)

    def noisy(key, x, y, batch):
        return jax.random.normal(key, (n,))

    guided = forward_gradient(
        problem, noisy, 1, guide=dbo.hypergradients.forward(problem, noisy)
    )
    chain, steady = None, problem._replace(upper=lambda x, y, batch: g @ x)
    for _ in range(3):
        chain = forward_gradient(steady, lambda key, x, y, _: y, 1, guide=chain)

    @jax.jit
    @jax.vmap
    def run(key):
        x = jnp.ones(n)
        return [estimate(hyper, key, x, 0 * x)[0] for hyper in (guided, chain)]

    keys = jax.random.split(key, 4000)
    exact, found = run(keys)
    noise = jax.vmap(lambda key: noisy(key, None, None, None))(keys)
    close(exact, noise * np.cos(1.0))
    assert within(found, g)


def test_a_loop_of_unknown_length_is_passed(key):
    def until_still(key, x, y, batch):
        return jax.lax.while_loop(
            lambda pair: jnp.max(jnp.abs(pair[0] - pair[1])) > 1e-13,
            lambda pair: (pair[0] - 0.5 * (pair[0] - jnp.tanh(x)), pair[0]),
            (y, y + 1),
        )[0]

    problem = dbo.Problem(lambda x, y, b: jnp.sum(jnp.cos(y)), None)
    x, y = jnp.linspace(-1.0, 1.0, 4), jnp.ones(4)
    hyper = forward_gradient(problem, until_still, 4, 2, ORTHOGONAL)
    found, end, _, info = jax.jit(hyper.estimate)(key, x, y, (), None)
    close(found, -np.sin(np.tanh(x)) / np.cosh(x) ** 2)
    close(end, np.tanh(x))
    assert (int(info.cost.solves), int(info.cost.tangents)) == (2, 4)


def test_two_phases_take_turns(key):
    inner = descent(PROBLEM, optax.sgd(0.2), T)
    first = fixed_guide(jax.tree.map(jnp.ones_like, X))
    second = forward_gradient(PROBLEM, inner, 4, chunk=4)
    hyper = two_phase(first, 2, second)
    keys = jax.random.split(key, 4)

    @jax.jit
    @jax.vmap  # then both run and one is chosen
    def run(keys):
        def step(state, key):
            found, _, state, info = estimate(hyper, key, state=state)
            return state, (found, info)

        late = estimate(second, keys[2])
        return jax.lax.scan(step, hyper.init(X, Y), keys), late

    (state, (found, info)), late = jax.tree.map(lambda a: a[0], run(keys[None]))
    assert int(state.done) == int(state.first) == 2
    np.testing.assert_array_equal(np.isinf(info.variance), [True, True, False, False])
    assert info.residual is None
    close(jax.tree.map(lambda a: a[1], found), jax.tree.map(jnp.ones_like, X))
    close(jax.tree.map(lambda a: a[2], found), late[0])
    close(info.value[1:3], jnp.stack([0 * late[3].value, late[3].value]))
    np.testing.assert_array_equal(info.cost.tangents, [0, 0, 4 * T, 4 * T])
    assert hyper.calls.tangents == second.calls.tangents


@pytest.mark.slow
def test_phases_may_report_different_fields():
    inner = descent(PROBLEM, optax.sgd(0.2), T)
    exact, solved = (
        make(PROBLEM, inner=inner)
        for make in (dbo.hypergradients.reverse, dbo.hypergradients.cg)
    )
    for phases, unknown in (((exact, solved), 0), ((solved, exact), 1)):
        hyper, state = two_phase(phases[0], 1, phases[1]), None
        for number in range(2):
            found = estimate(hyper, jax.random.key(0), state=state)
            close(found[0], estimate(phases[number], jax.random.key(0))[0])
            assert np.isinf(found[3].residual) == (number == unknown)
            state = found[2]
    # The distance of an estimator that does not know it is no reason for a warning.
    oracle = dbo.oracles.from_hypergradient(two_phase(solved, 1, exact))
    memory = oracle.init(X, Y)[1]
    for known in (True, False):
        _, memory = oracle.directions(jax.random.key(0), X, Y, 0.0, memory, BATCH)
        assert (memory.distance > 0) == known


def test_directions_are_shared_evenly():
    inner = descent(PROBLEM, optax.sgd(0.2), T)
    hyper = forward_gradient(PROBLEM, inner, 12, over=directions.sharded(mesh(8), "d"))
    assert hyper.calls.tangents == 16 * T
