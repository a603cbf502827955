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
_SHIFTS = _rng.normal(size=(N, 2, 5)) / 4 + _rng.normal(size=(2, 5))
_OWN = _rng.uniform(-0.4, 0.4, (N, 1, 5))
# Shifts, targets, and entries by which a node's Jacobian differs from the mean.
DATA = np.hstack([_SHIFTS, _OWN - _OWN.mean(0)])
_PATTERN = np.eye(5) + np.eye(5, k=1) / 2


def upper(x, y, own):
    return jnp.sum((y - own[1]) ** 2) / 2 + x @ x / 8


def jacobian(own):
    return JACOBIAN + own[2][:, None] * _PATTERN


def field(x, y, own):
    return jacobian(own) @ y - COUPLING @ x - own[0]


PROBLEM = dbo.Problem(upper, dbo.equilibrium(field))


def root(x, own=DATA.mean(0)):  # noqa: B008
    return np.linalg.solve(jacobian(own), COUPLING @ x + own[0])


def hypergradient(x, own=DATA.mean(0), y=None):  # noqa: B008
    y = root(x, own) if y is None else y
    return COUPLING.T @ np.linalg.solve(jacobian(own).T, y - own[1]) + x / 4


def value(x):
    return np.mean([upper(x, root(x), own) for own in DATA])


def _zero_of(affine):
    matrix = np.array([affine(e) - affine(0 * e) for e in np.eye(3)]).T
    return -np.linalg.solve(matrix, affine(0 * X))


SOLUTION = _zero_of(hypergradient)
# If each node has its own y, and if it inverts its own Jacobian at the shared y.
PERSONAL = _zero_of(lambda x: sum(hypergradient(x, own) for own in DATA))
BIASED = _zero_of(lambda x: sum(hypergradient(x, own, root(x)) for own in DATA))
