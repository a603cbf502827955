"""The incentives example and the page on games: mathematics, sampling and commands."""

import itertools
import re
import runpy
import sys
from importlib import import_module
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.optimize

import dbojax as dbo

ROOT = Path(__file__).parents[2]
DIRECTORY = ROOT / "examples" / "incentives"
KEY = jax.random.key(0)


@pytest.fixture(autouse=True)
def _as_a_user(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(DIRECTORY)


@pytest.fixture
def rooms():
    return import_module("rooms")


@pytest.fixture
def example():
    return import_module("examples.incentives.run")


@pytest.fixture
def command(monkeypatch, float32):
    def run(*flags):
        monkeypatch.setattr(sys, "argv", ["run.py", *flags])
        runpy.run_path(str(DIRECTORY / "run.py"), run_name="__main__")

    return run


def solved(rooms, x):
    """Return the soft Q-values by value iteration."""
    q, reward = np.zeros((rooms.CELLS, 4)), rooms.REWARDS.mean(0) + x
    for _ in range(600):
        value = rooms.TEMPERATURE * np.logaddexp.reduce(q / rooms.TEMPERATURE, 1)
        q = reward[:, None] + rooms.DISCOUNT * rooms.MOVES @ value
    return q


def test_the_exact_response_and_its_gradient(rooms):
    x, move = 0.02 * np.random.default_rng(0).normal(size=(2, rooms.CELLS))
    found = rooms.response(x, rooms.TARGET)
    policy = jax.nn.softmax(solved(rooms, x) / rooms.TEMPERATURE)
    np.testing.assert_allclose(found.policy, policy, atol=1e-9)
    assert found.visits.sum() == pytest.approx(1 / (1 - rooms.DISCOUNT))
    up, down = (rooms.response(x + s * move, rooms.TARGET) for s in (1e-4, -1e-4))
    change = (up.loss - down.loss) / 2e-4
    assert found.gradient @ move == pytest.approx(change, rel=1e-5)


@pytest.mark.release
def test_the_sampled_problem_has_the_exact_solution_loss_and_hypergradient(
    rooms, example
):
    x = rooms.planned(rooms.TARGET) / 2
    q, exact = solved(rooms, x), rooms.response(x, rooms.TARGET)
    sites = (
        np.tile(rooms.REWARDS, (250, 1)),
        np.full(250 * rooms.SITES, rooms.TARGET),
    )

    @jax.jit
    def derivatives(x, q):
        keys, cells = jax.random.split(KEY, len(sites[1])), jnp.arange(rooms.CELLS)
        _, batch = jax.vmap(example.collect, (0, None, None, 0))(keys, q, cells, sites)

        def mean(f, data):
            return lambda x, q: jax.vmap(f, (None, None, 0))(x, q, data).mean(0)

        upper, field = (
            mean(example.upper, batch.upper),
            mean(example.td_field, batch.lower),
        )
        cell, action, _, after = (a.ravel() for a in batch.lower)
        counts = jnp.zeros(rooms.MOVES.shape).at[cell, action, after].add(1)
        return jax.value_and_grad(upper, (0, 1))(x, q), field(x, q), counts

    (loss, (by_x, by_q)), field, counts = derivatives(x, q)
    np.testing.assert_allclose(
        counts / counts.sum(2)[..., None], rooms.MOVES, atol=0.12
    )
    # The field is twice the mean TD error, weighted by the visits.
    np.testing.assert_allclose(field * counts.sum() / counts.sum(2) / 2, 0, atol=0.03)
    assert loss == pytest.approx(exact.loss, abs=0.04)
    # The derivative of q in x is that of the Bellman equation.
    ahead = rooms.DISCOUNT * np.einsum("sat,tb->satb", rooms.MOVES, exact.policy)
    adjoint = np.linalg.solve(
        np.eye(q.size) - ahead.reshape(q.size, -1).T, by_q.ravel()
    )
    hypergradient = by_x + adjoint.reshape(q.shape).sum(1)
    error = np.linalg.norm(hypergradient - exact.gradient)
    assert error < 0.15 * np.linalg.norm(exact.gradient)


def test_the_td_field_keeps_the_derivative_of_its_target(rooms, example):
    moves = jnp.array([0]), jnp.array([1]), jnp.array([0.0]), jnp.array([5])
    x, q = jnp.zeros(rooms.CELLS), jnp.zeros((rooms.CELLS, 4))
    row = jax.jit(jax.grad(lambda q: example.td_field(x, q, moves)[0, 1]))(q)
    wanted = np.zeros(q.shape)
    wanted[0, 1], wanted[5] = 2, -2 * rooms.DISCOUNT / 4
    np.testing.assert_allclose(row, wanted, atol=1e-12)


def test_the_step_of_the_page_is_that_of_the_example(rooms, example):
    page = (ROOT / "docs" / "games.md").read_text("utf-8")
    (source,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    exec(source, names := {"jax": jax})
    method = dbo.algorithms.soba(
        example.PROBLEM, channel=dbo.channels.server(), upper_step=0.01, lower_step=10
    )
    first = jnp.zeros(rooms.CELLS), jnp.zeros((rooms.CELLS, 4)), jnp.arange(rooms.CELLS)
    x, q, explorers = dbo.replicate(first, rooms.SITES)
    carry, sites = (method.init(x, q), explorers), (rooms.REWARDS, np.zeros(4, int))
    steps = names["on_policy"](method, example.collect), example.on_policy(method)
    shown, used = (jax.jit(step)(KEY, carry, sites)[0] for step in steps)
    chex.assert_trees_all_equal(shown, used)
    assert used[0].y.any()
    assert (used[1] != explorers).any()


def test_probability_ratios_have_the_hessian_of_the_return():
    """All episodes of three steps; the state is the previous action."""
    logits, rewards = np.random.default_rng(0).normal(size=(2, 2, 2))
    actions = np.array(list(itertools.product((0, 1), repeat=3))).T
    states = np.vstack([0 * actions[:1], actions[:-1]])
    reward = rewards[states, actions]

    def logp(logits):
        return jax.nn.log_softmax(logits)[states, actions]

    stored = logp(logits)
    chance = jnp.exp(stored.sum(0))

    def exact(logits):
        return jnp.exp(logp(logits).sum(0)) @ reward.sum(0)

    def by_ratios(logits):
        return chance @ (jnp.exp((logp(logits) - stored).cumsum(0)) * reward).sum(0)

    def usual(logits):
        return chance @ (logp(logits).sum(0) * reward.sum(0))

    forms = exact, by_ratios, usual
    hessians = jax.jit(lambda at: [jax.hessian(f)(at) for f in forms])(logits)
    np.testing.assert_allclose(hessians[1], hessians[0], atol=1e-12)
    assert np.abs(hessians[2] - hessians[0]).max() > 0.01


@pytest.mark.release
def test_the_objectives_for_a_model_lead_to_the_same_bonuses():
    rng, discount = np.random.default_rng(0), 0.8
    moves = rng.dirichlet(np.full(5, 0.3), (5, 2))
    reward, wanted = rng.normal(size=(2, 5, 2))
    x0, y0, data = np.zeros(5), np.zeros((5, 2)), reward[None]

    def upper(x, q, reward):
        return 0.05 * x @ x - jnp.sum(jax.nn.softmax(q) * wanted)

    def backup(x, q, reward):
        return reward + x[:, None] + discount * moves @ jax.nn.logsumexp(q, 1)

    def negative_return(x, logits, reward):
        policy, logp = jax.nn.softmax(logits), jax.nn.log_softmax(logits)
        chain = jnp.einsum("sa,sat->st", policy, moves)
        gain = (policy * (reward - logp)).sum(1) + x
        return -jnp.linalg.solve(jnp.eye(5) - discount * chain, gain).mean()

    def residual(x, q, reward):
        return jnp.sum((q - backup(x, q, reward)) ** 2)

    def loss(x):
        q = jax.lax.fori_loop(0, 100, lambda _, q: backup(x, q, reward), y0)
        return upper(x, q, reward)

    exact = jax.jit(jax.value_and_grad(loss))
    best = scipy.optimize.minimize(exact, x0, jac=True, tol=1e-8).x
    result = dbo.minimize(dbo.Problem(upper, negative_return), x0, y0, data)
    own = dbo.algorithms.personal(dbo.Problem(upper, residual), upper_step=optax.sgd(1))
    state, _ = dbo.run(own, KEY, own.init(x0[None], y0[None]), data, 200)
    for x in result.x, state.x[0]:
        assert np.linalg.norm(x - best) < 0.02 * np.linalg.norm(best)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--target 0 0", "must be a free cell"),
        ("--target 3 20", "must be a free cell"),
        ("--steps 0", "must be positive"),
        ("--picture absent/a.png", "existing directory"),
    ],
)
def test_bad_flags_are_explained(command, capsys, flags, message):
    with pytest.raises(SystemExit):
        command(*flags.split())
    assert message in capsys.readouterr().err


@pytest.mark.release
def test_the_sites_reach_the_planner_for_a_third_of_the_dense_bytes(command, capsys):
    command()
    printed = capsys.readouterr().out
    found = dict(re.findall(r"^  (.+?) +(\S+) %$", printed, re.MULTILINE))
    assert float(found["EF-SOBA+"]) >= 97 > float(found["a bonus at the target, tuned"])
    assert float(re.search(r"sent (\S+) MB", printed)[1]) < 20
    assert Path("incentives.png").is_file()
