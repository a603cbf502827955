"""Random directions: their second moments, their numbering, the error they leave."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.hypergradients import directions, forward_gradient

N, B = 40, 5
# name: (law, relative mean squared error of b directions in N dimensions)
LAWS = {
    "rademacher": (directions.rademacher, lambda n, b: (n - 1) / b),
    "gaussian": (directions.gaussian, lambda n, b: (n + 1) / b),
    "sphere": (directions.sphere, lambda n, b: (n - 1) / b),
    "coordinates": (directions.coordinates, lambda n, b: (n - 1) / b),
    "without_replacement": (
        directions.coordinates_without_replacement,
        lambda n, b: (n - b) / b,
    ),
    "orthogonal": (directions.orthogonal, lambda n, b: (n - b) / b),
}


def within(samples, wanted, sigmas=5.0):
    """Whether the means of samples (k, ...) lie within so many standard errors."""
    samples = np.asarray(samples)
    error = samples.std(axis=0, ddof=1) / len(samples) ** 0.5
    off = np.abs(samples.mean(axis=0) - wanted)
    return bool((off <= sigmas * error + 1e-12).all())


def test_the_interval_is_not_too_wide():
    samples = np.random.default_rng(0).normal(size=4000)
    assert within(samples, 0.0)
    assert not within(samples, 0.2)


@pytest.mark.slow
@pytest.mark.parametrize("name", LAWS)
def test_moments_numbers_and_short_floats(name, key):
    law = LAWS[name][0]
    some = jnp.array([4, 1, 1, 5])
    long = 70_000 if name == "sphere" else 64  # its squares leave the range of float16

    @jax.jit
    def run(key):
        keys = jax.random.split(key, 4000)
        draws = jax.vmap(lambda k: law.draw(k, 6, 3, jnp.float64)(jnp.arange(3)))(keys)
        draw = law.draw(key, N, 6, jnp.float64)
        other = law.draw(keys[0], N, 6, jnp.float64)
        short = [
            law.draw(key, long, 4, dtype)(jnp.arange(4))
            for dtype in (jnp.float32, jnp.float16)
        ]
        return draws, draw(jnp.arange(6)), draw(some), other(jnp.arange(6)), short

    v, whole, chosen, other, short = jax.tree.map(np.asarray, run(key))
    # As `ravel` orders the leaves of x, so that entries of two leaves are as
    # uncorrelated as those of one.
    assert within(np.einsum("kbi,kbj->kij", v, v) / 3, np.eye(6))
    assert within(v[:, 0, :, None] * v[:, 0, None, :], np.eye(6))
    # A direction does not depend on those it is drawn with.
    np.testing.assert_allclose(chosen, whole[some], rtol=1e-14)
    assert np.abs(other - whole).max() > 0
    if name not in ("gaussian", "rademacher"):
        np.testing.assert_allclose(np.sum(whole**2, axis=1), N)
    if law.orthogonal:
        np.testing.assert_allclose(whole @ whole.T, N * np.eye(6), atol=1e-11)
        with pytest.raises(ValueError, match="only 4 orthogonal directions"):
            directions.drawn(law, key, jnp.zeros(4), 5)
    for drawn, dtype in zip(short, ("float32", "float16"), strict=True):
        assert drawn.dtype == dtype
        squares = np.mean(drawn.astype(float) ** 2, axis=1)
        np.testing.assert_allclose(squares, 1, rtol=0.9 if name == "gaussian" else 0.05)


def test_squared_error_is_the_closed_form_and_is_reported(key):
    matrix = jax.random.normal(key, (N, N))
    problem = dbo.Problem(lambda x, y, b: jnp.sum(y * y) / 2 + x["b"].sum(), None)

    def solve(key, x, y, batch):
        return matrix @ jnp.concatenate([x["a"].reshape(-1), x["b"]])

    x = {"a": jnp.linspace(-1.0, 1.0, 30).reshape(5, 6), "b": jnp.ones(10)}

    @jax.jit
    @jax.vmap
    def run(key):
        found = {}
        for name, (law, _) in LAWS.items():
            hyper = forward_gradient(problem, solve, B, B, law)
            grad, _, _, info = hyper.estimate(key, x, jnp.zeros(N), (), None)
            found[name] = jnp.append(grad["a"].reshape(-1), grad["b"]), info.variance
        return found

    flat = np.append(x["a"], x["b"])
    exact = np.asarray(matrix.T @ (matrix @ flat)) + (np.arange(N) >= 30)
    square = np.sum(exact**2)
    for name, (found, variance) in run(jax.random.split(key, 3000)).items():
        wanted = LAWS[name][1](N, B)
        assert within(found, exact)
        errors = np.sum((np.asarray(found) - exact) ** 2, axis=1)
        assert within(errors / square, wanted)
        assert within(np.asarray(variance) / square, wanted)


def test_squared_error_of_many_directions():
    n, b = 360, 2000
    g = jnp.cos(jnp.arange(float(n)))

    def error(key):
        v = directions.rademacher.draw(key, n, b, jnp.float64)(jnp.arange(b))
        return jnp.sum((v.T @ (v @ g) / b - g) ** 2) / jnp.sum(g**2)

    keys = jax.random.split(jax.random.key(1), 25)
    errors = jax.jit(lambda keys: jax.lax.map(error, keys))(keys)
    assert within(errors, (n - 1) / b)
    assert not within(errors, (n - 1) / b * 1.3)


@pytest.mark.parametrize("size", [1, 31, 33])
def test_signs_fill_any_length(size, key):
    draw = directions.rademacher.draw(key, size, 320, jnp.float64)
    v = np.asarray(jax.jit(draw)(jnp.arange(320)))
    assert v.shape == (320, size)
    assert (np.abs(v) == 1).all()
    # No entry repeats another one's signs.
    assert (np.abs(v.T @ v) / 320 - np.eye(size)).max() < 0.5


def test_keys_of_solver_directions_and_guides_differ(key):
    own = [directions.direction_key(key, guides) for guides in range(3)]
    keys = [key, *own, *jax.random.split(key)]
    assert len({int(jax.random.bits(k)) for k in keys}) == len(keys)


def test_chunks_divide_the_directions():
    cases = {(32, 8): 8, (4, 8): 4, (6, 4): 3, (7, 4): 1}
    for (count, most), size in cases.items():
        assert directions.chunk_size(count, most) == size
