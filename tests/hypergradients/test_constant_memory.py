"""Binomial checkpoints and guessed directions, against reverse mode and NumPy."""

import functools
import importlib

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.flatten_util import ravel_pytree

import dbojax as dbo
from tests.helpers import toys
from tests.hypergradients.test_unrolled import FEW, KEY, estimate, network

h = dbo.hypergradients
binomial = importlib.import_module("dbojax.hypergradients.binomial")
SCALAR = dbo.Problem(
    lambda x, y, batch: jnp.sum(y**2),
    lambda x, y, batch: jnp.sum(jnp.cosh(y - jnp.sin(x * y))),
)


@functools.cache
def fewest(states, slots):
    """Steps that restore all states backward, by trying each next checkpoint."""
    if slots == 1 or states == 1:
        return states * (states - 1) // 2
    strides = range(1, states)
    return min(k + fewest(states - k, slots - 1) + fewest(k, slots) for k in strides)


def test_the_count_of_steps_is_the_minimum():
    for states in range(2, 60):
        for slots in range(1, 7):
            assert binomial._advances(states, slots) == fewest(states, slots)


@pytest.mark.parametrize(("steps", "checkpoints"), [(37, 3), (1, 8), (6, 1), (9, 50)])
def test_binomial_is_exact_in_the_fewest_steps(steps, checkpoints):
    taken = []

    def step(key, state, x, t, batch):
        jax.debug.callback(lambda: taken.append(1))
        return jnp.sin(state[0] + x / (1 + t)) + state[1], state[1] + 1

    inner = h.Inner(lambda key, x, y: (x * y, 0), step, lambda state: state[0], steps)

    def by_hand(x):
        y, slope = 0.5 * x, 0.5
        for t in range(steps):
            angle = y + x / (1 + t)
            y, slope = np.sin(angle) + t, np.cos(angle) * (slope + 1 / (1 + t))
        return 2 * y * slope, y

    hyper = h.binomial(SCALAR, inner, checkpoints)
    grad, end, _, info = jax.jit(functools.partial(estimate, hyper))(0.7, 0.5)
    np.testing.assert_allclose([grad, end], by_hand(0.7), rtol=1e-9)
    jax.effects_barrier()
    assert len(taken) == fewest(steps + 1, checkpoints) + steps
    assert info.cost.gradients == len(taken) + 2


@pytest.mark.core
def test_subspace_is_the_projection_of_its_docstring():
    rng, steps, rate = np.random.default_rng(0), 7, 0.2
    root, cross, lift = (rng.normal(size=(9, k)) / 3 for k in (9, 20, 20))
    hessian, x = root @ root.T, rng.normal(size=20)
    problem = dbo.Problem(
        lambda x, y, batch: jnp.sum((y - 1) ** 2) / 2 + x @ x / 2,
        lambda x, y, batch: y @ hessian @ y / 2 + jnp.tanh(y) @ cross @ x,
    )
    inner = h.descent(problem, optax.sgd(rate), steps, lambda key, x, y: lift @ x)
    hyper = h.subspace(problem, inner, windows=3, depth=2, chunk=3)
    grad, end, _, info = jax.jit(functools.partial(estimate, hyper))(x, jnp.zeros(9))

    y, jacobian, derivatives = lift @ x, lift, []
    for _ in range(steps):
        slope = 1 - np.tanh(y) ** 2
        curvature = hessian - np.diag(2 * np.tanh(y) * slope * (cross @ x))
        a, b = np.eye(9) - rate * curvature, -rate * slope[:, None] * cross
        y, jacobian = y - rate * (hessian @ y + slope * (cross @ x)), a @ jacobian + b
        derivatives.append((a, b))
    exact, guesses = (y - 1) @ jacobian + x, [x, (y - 1) @ lift]
    for window in derivatives[:3], derivatives[3:5], derivatives[5:]:
        guesses.append(sum((y - 1) @ b for _, b in window))
        guesses.append(sum((y - 1) @ a @ b for a, b in window))
    span = np.transpose(guesses)
    np.testing.assert_allclose(grad, span @ np.linalg.lstsq(span, exact)[0], rtol=1e-7)
    np.testing.assert_allclose(end, y)
    assert not np.allclose(grad, exact, rtol=1e-3)
    assert (info.cost.tangents, info.cost.solves) == (8 * steps, 2 + 3)


@pytest.mark.slow
def test_trees_adam_noise_and_samples_for_each_step():
    problem, x, y, batch = network()
    adam = optax.chain(optax.add_noise(0.1, 0.0, 0), optax.adam(0.05, eps_root=1e-8))

    def start(key, x, y):
        return y | {"out": x["decay"] * jax.random.normal(key, (4,))}

    plain = h.descent(problem, adam, FEW, start)

    def step(key, state, x, t, batch):
        batch = batch[0], batch[1] + jax.random.normal(key, (6,))
        return plain.step(key, state, x, t, batch)

    inner = plain._replace(step=step, reverse_step=None)
    makers = (
        h.reverse,
        functools.partial(h.binomial, checkpoints=2),
        functools.partial(h.subspace, depth=3),  # 8 directions for 7 entries
        functools.partial(h.subspace, windows=1, depth=1),
    )
    exact, *same, few = jax.jit(
        lambda x: [estimate(make(problem, inner), x, y, batch)[:2] for make in makers]
    )(x)
    chex.assert_trees_all_close(exact, *same, rtol=1e-8, atol=1e-12)
    ours, gradient = ravel_pytree(few[0])[0], ravel_pytree(exact[0])[0]
    np.testing.assert_allclose(ours @ gradient, ours @ ours)
    assert 0 < ours @ ours < gradient @ gradient


@pytest.mark.parametrize("make", [h.binomial, h.subspace])
def test_memory_does_not_grow_with_the_steps(make):
    def temporary(steps):
        hyper = make(SCALAR, h.descent(SCALAR, optax.sgd(0.1), steps))
        call = jax.jit(hyper.estimate).lower(KEY, jnp.ones(50), jnp.ones(50), (), None)
        return call.compile().memory_analysis().temp_size_in_bytes

    assert temporary(3000) <= 1.01 * temporary(30)


def test_refusals():
    problem, x, y, batch = network()
    inner = h.descent(problem, optax.sgd(0.1), FEW + 1)
    for make in h.binomial, h.subspace:
        with pytest.raises(ValueError, match="needs samples for 3 steps, got 2"):
            jax.eval_shape(
                functools.partial(estimate, make(problem, inner)), x, y, batch
            )
        with pytest.raises(TypeError, match="`inner` must be"):
            make(problem, lambda key, x, y, batch: y)
    with pytest.raises(ValueError, match="`checkpoints` must be a positive"):
        h.binomial(problem, inner, 0)
    for name in "windows", "depth", "chunk":
        with pytest.raises(ValueError, match=f"`{name}` must be a positive"):
            h.subspace(problem, inner, **{name: 0})


@pytest.mark.slow
def test_nodes_on_a_mesh_move_as_on_one_device():
    task = toys.task()
    inner = h.descent(task.problem, optax.sgd(0.1), 5)
    exact = dbo.algorithms.personal(
        task.problem,
        channel=dbo.channels.server(),
        upper_step=0.1,
        hyper=h.binomial(task.problem, inner, 2),
        upper_rule=dbo.strategies.allreduce,
    )
    ours = dbo.algorithms.fg2u_plus(task.problem, upper_step=0.1, inner=inner)
    given = dbo.replicate((task.x0, task.y0), toys.N), task.batch
    rows = jax.tree.map(np.asarray, given)
    spread = dbo.load(
        lambda i: jax.tree.map(lambda a: a[i], rows), toys.N, dbo.mesh(toys.N)
    )

    def end(method, start, batch):
        return np.asarray(dbo.run(method, KEY, method.init(*start), batch, 3)[0].x)

    # x has fewer entries than (FG)²U+ has directions.
    wanted = end(exact, *given)
    assert not np.allclose(wanted, given[0][0])
    for method in exact, ours:
        np.testing.assert_allclose(end(method, *spread), wanted, rtol=1e-9)
