"""The server of Newton's method, on a quadratic problem with a closed form."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._solver import _lbfgs, _lower, _newton, _node
from dbojax._solver._node import Node
from dbojax._solver._questions import Nodes, Question

H = np.array([[2.0, 1.0], [1.0, 30.0]])
TARGETS = np.array([[0.0, 1.0], [2.0, 3.0]])  # H y = x, so x* = H (1, 2) = (4, 61)
PROBLEM = dbo.Problem(
    lambda x, y, target: jnp.sum((y - target) ** 2),
    lambda x, y, target: y @ H @ y / 2 - x @ y,
)


def begin(hessian, high=np.inf, data=TARGETS):
    x, lower = np.zeros(2), _lower.Settings(hessian, 2.0**-52)
    settings = _newton.Settings(lower, x - np.inf, x + high, x, x + 1, 1e-10)
    return settings, Nodes(Node(PROBLEM, x, x), data), _newton.init(settings, x, x)


def run(settings, nodes, state, rounds=500):
    asked = _newton.question(settings, state)
    while asked and rounds:
        assert (asked.x <= settings.high).all()
        state, asked = _newton.update(settings, state, nodes.ask(asked)[0])
        rounds -= 1
    return state


@pytest.mark.parametrize("hessian", [True, False])
def test_the_solution_is_found_also_on_a_bound(hessian):
    state = run(*begin(hessian))
    assert state.phase == _newton.CONVERGED
    np.testing.assert_allclose(_newton.solution(state), [[4, 61], [1, 2]], rtol=1e-3)
    bounded = run(*begin(hessian, high=1.0))
    np.testing.assert_array_equal(bounded.point.x, [1, 1])


@pytest.mark.parametrize("hessian", [True, False])
def test_a_restored_state_continues_as_if_undisturbed(hessian, tmp_path):
    settings, nodes, first = begin(hessian)
    dbo.save(tmp_path, 12, run(settings, nodes, first, 12))
    restored = dbo.restore(tmp_path, first)[1]
    assert restored.phase != _newton.CONVERGED
    resumed, whole = (run(settings, nodes, state) for state in (restored, first))
    np.testing.assert_array_equal(resumed.point.x, whole.point.x)


def test_a_mesh_gives_the_same_solution_and_bytes_are_counted_both_ways():
    settings, nodes, state = begin(True, data=dbo.place(TARGETS, dbo.mesh(2)))
    np.testing.assert_allclose(run(settings, nodes, state).point.x, [4, 61], rtol=1e-3)
    up, down = 8 * (2 + 4 + 3), 8 * 4  # f, g, two gradients and half of H; x and y
    traffic = nodes.ask(_newton.question(settings, state))[1]
    assert traffic == dbo.Traffic(up, 2 * (up + down), 1, down)


def test_nodes_get_only_what_has_changed():
    nodes, a, b = begin(False)[1], np.zeros(2), np.ones(2)
    last = Question("products", a, a, (b,))
    asked = last, last._replace(y=b), last._replace(x=b, y=b)
    assert [nodes.ask(each, last)[1].down for each in asked] == [16, 32, 48]


def test_a_hessian_in_blocks_is_exact():
    h = np.random.default_rng(0).normal(size=(7, 7))
    found = _node.matrix(lambda v: v @ h, jnp.zeros(7), np.empty(_node._ENTRIES // 3))
    np.testing.assert_allclose(found, h)


def test_a_hessian_needs_no_copy_of_the_rows_for_each_column():
    def loss(x, y, rows):
        return jax.nn.logsumexp(rows @ y, 1).mean()

    data, x, y = np.zeros((10, 20_000, 16)), np.zeros(1), np.zeros((16, 16))
    program = Nodes(Node(dbo.Problem(loss, loss), x, y), data).programs["values"]
    memory = program.lower(data, x, y.ravel()).compile().memory_analysis()
    assert memory.temp_size_in_bytes < 4 * data.nbytes


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`minimize` ended")
def test_long_vectors_seldom_make_the_server_wait_for_the_device(monkeypatch):
    def g(x, y, b):
        return jnp.mean((y - b) ** 2) + jnp.exp(x) * jnp.mean(jnp.diff(y) ** 2)

    y0, waits = jnp.zeros(70_000), []
    plain = type(y0).__float__
    monkeypatch.setattr(type(y0), "__float__", lambda a: waits.append(1) or plain(a))
    problem = dbo.Problem(lambda x, y, b: jnp.mean((y - b / 2) ** 2), g)
    data = np.random.default_rng(0).normal(size=(2, y0.size))
    dbo.minimize(problem, 3.0, y0, data, max_rounds=40, check_rounds=0)
    assert 40 < len(waits) <= 20 * 40


def test_the_two_loop_recursion_is_the_dense_update_of_bfgs():
    *steps, v = np.random.default_rng(0).normal(size=(4, 2))
    dense = np.diag(diagonal := np.array([0.5, 0.1]))
    for s in steps:
        left = np.eye(2) - np.outer(s, H @ s) / (s @ H @ s)
        dense = left @ dense @ left.T + np.outer(s, s) / (s @ H @ s)
    pairs = [_lbfgs.normalized(s, H @ s) for s in steps]
    np.testing.assert_allclose(_lbfgs.inverse(pairs, diagonal, v), dense @ v)
