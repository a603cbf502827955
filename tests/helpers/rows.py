"""Non-IID least squares with rows of data, and trees as x and y; also in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

import dbojax as dbo
from tests.helpers.setting import setting

N, DX, DY, RIDGE, STEP_X, STEP_Y, GAMMA = 8, 3, 5, 0.5, 0.07, 0.05, 0.3
W = dbo.topology.metropolis(dbo.topology.ring(N))
_normal = np.random.default_rng(0).normal
X0, Y0 = _normal(size=DX), _normal(size=DY)
TREES = {"a": X0[:2], "b": X0[2]}, {"b": Y0[:1], "w": Y0[1:].reshape(2, 2)}
START = jax.tree.map(lambda a: np.stack([a] * N), TREES)
# A row holds the inputs of y, those of x, and a target.
BATCH = dbo.Batch(*(_normal(size=(N, 4, DY + DX + 1)) * 0.7 for _ in range(2)))


def _loss(x, y, rows):
    point = jnp.concatenate([ravel_pytree(y)[0], ravel_pytree(x)[0], jnp.ones(1)])
    return jnp.mean((rows @ point) ** 2) / 2 + RIDGE * point[:DY] @ point[:DY] / 2


PROBLEM = dbo.Problem(_loss, _loss)


def hessians(rows):
    """Each node's Hessian of the loss in (y, x, 1)."""
    ridge = np.diag([RIDGE] * DY + [0] * (DX + 1))
    return rows.swapaxes(1, 2) @ rows / rows.shape[1] + ridge


def gradients(rows, x, y, last=1.0):
    """Each node's gradients in x and in y; with zeros as x and `last`, products."""
    point = np.c_[np.ones((N, 1)) * y, np.ones((N, 1)) * x, np.full(N, last)]
    both = np.einsum("nij,nj->ni", hessians(rows), point)
    return both[:, DY:-1], both[:, :DY]


def flat(tree):
    return np.concatenate([np.reshape(a, (N, -1)) for a in jax.tree.leaves(tree)], 1)


def build(recipe, keywords=None, **fields):
    s = setting(PROBLEM, N, STEP_X, STEP_Y, gamma=GAMMA, **fields)
    return recipe.build(s, **keywords or {})


def run(method, steps, place=lambda tree: tree):
    state = method.init(*place(START))
    return dbo.run(method, jax.random.key(0), state, place(BATCH), steps)[0]
