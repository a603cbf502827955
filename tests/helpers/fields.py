"""A linear field with a skew part, and its solution in NumPy."""

import jax.numpy as jnp
import numpy as np

import dbojax as dbo

N, X, Y = 8, np.array([1.0, -1.0, 0.5]), np.zeros(5)
_rng = np.random.default_rng(0)
_TURN = np.triu(_rng.normal(size=(5, 5)), 1)
# Its eigenvalues are 1 + it, with |t| up to 1.
JACOBIAN = np.eye(5) + (_TURN - _TURN.T) / np.linalg.norm(_TURN - _TURN.T, 2)
COUPLING = np.linalg.qr(_rng.normal(size=(5, 3)))[0]
# Shifts and targets. With equal Jacobians, a personal y leads to the same x.
DATA = _rng.normal(size=(N, 2, 5)) / 4 + _rng.normal(size=(2, 5))


def upper(x, y, own):
    return jnp.sum((y - own[1]) ** 2) / 2 + x @ x / 8


def field(x, y, own):
    return JACOBIAN @ y - COUPLING @ x - own[0]


PROBLEM = dbo.Problem(upper, dbo.equilibrium(field))


def root(x, own=DATA.mean(0)):  # noqa: B008
    return np.linalg.solve(JACOBIAN, COUPLING @ x + own[0])


def hypergradient(x, own=DATA.mean(0)):  # noqa: B008
    return COUPLING.T @ np.linalg.solve(JACOBIAN.T, root(x, own) - own[1]) + x / 4


_HESSIAN = np.array([hypergradient(e) - hypergradient(0 * e) for e in np.eye(3)])
SOLUTION = -np.linalg.solve(_HESSIAN, hypergradient(0 * X))
