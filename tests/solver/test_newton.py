"""The server of Newton's method, on a quadratic problem with a closed form."""

import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.solver import _lower, _newton
from dbojax.solver._node import Node
from dbojax.solver._questions import Nodes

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
