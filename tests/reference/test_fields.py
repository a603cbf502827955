"""SOBA and EF-SOBA+ equal NumPy loops on a field with a skew part."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._systems.step_sizes import measurements
from tests.reference import pages, plus
from tests.reference.test_plus import Worker, lossy

N, D, STEPS = 4, 12, 120
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b[2]) ** 2) / 2,
    dbo.equilibrium(lambda x, y, b: b[0] @ y - b[1] @ x),
)
_rng = np.random.default_rng(0)
_TURNS = _rng.normal(size=(N, D, D))
DATA = (
    np.diag(np.geomspace(3, 9, D)) + _TURNS - _TURNS.mT,
    _rng.normal(size=(N, D, 3)),
    _rng.normal(size=(N, D)),
)
X, Y = _rng.normal(size=3), _rng.normal(size=D)


class Player(Worker):
    def __init__(self, jacobian, b, target):
        super().__init__(jacobian, b, target)
        self.jacobian, self.products = jacobian, lambda x, y, z: (-z @ b, z @ jacobian)


PLAYERS = list(map(Player, *DATA, strict=True))


def iterates(method, key):
    def step(state, key):
        state, _ = method.step(key, state, DATA)
        return state, jnp.hstack([state.x[-1], state.y[-1], state.z[-1]])

    start = method.init(*dbo.replicate((X, Y), N))
    found = jax.lax.scan(step, start, jax.random.split(key, STEPS))[1]
    assert np.abs(found[-1, :3] - X).max() > 0.05
    return found


def test_soba(key):
    sizes = {"upper_step": 0.1, "lower_step": 0.05}
    method = dbo.algorithms.soba(PROBLEM, channel=dbo.channels.server(), **sizes)
    loop = itertools.islice(pages.c_soba(PLAYERS, X, Y, **sizes), STEPS)
    theirs = list(map(np.hstack, loop))
    np.testing.assert_allclose(iterates(method, key)[:, : 3 + D], theirs, atol=1e-12)


@pytest.mark.parametrize("delta", [0.58, None])
def test_ef_soba_plus(delta, key):
    compressor, twin = lossy(delta) if delta else (None, {})
    method = dbo.algorithms.ef_soba_plus(PROBLEM, STEPS, compressor=compressor)

    def signs(step):
        keys = jax.random.split(jax.random.fold_in(jax.random.key(0), step))
        return jax.vmap(measurements._signs, (0, None))(keys, jnp.asarray(Y))

    common = np.asarray(jax.jit(jax.vmap(signs))(np.arange(STEPS)))
    loop = plus.optimistic(PLAYERS, X, Y, [slice(3)], common, **twin)
    theirs = [np.hstack(row[:3]) for row in loop]
    np.testing.assert_allclose(iterates(method, key), theirs, atol=1e-4)
