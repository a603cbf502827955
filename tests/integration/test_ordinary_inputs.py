"""Sparse matrices, complex variables and batch statistics work, or get sound advice."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental.sparse import BCOO, BCSR

import dbojax as dbo

A, KEY, RNG = dbo.algorithms, jax.random.key(0), np.random.default_rng(0)
DENSE = RNG.normal(size=(4, 20, 6)) * (RNG.random((4, 20, 6)) < 0.3)
TARGETS, ZEROS = RNG.normal(size=(4, 20)), np.zeros((4, 6))
SOLUTION = np.linalg.lstsq(DENSE.reshape(-1, 6), TARGETS.ravel())[0]
SERVER, STEPS = dbo.channels.server(), {"upper_step": 0.3, "lower_step": 0.2}


def upper(x, y, batch):
    return jnp.mean((batch[0] @ y - batch[1]) ** 2)


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum((y - x) ** 2))
SOBA = A.soba(PROBLEM, channel=SERVER, **STEPS)


def sparse(kind=BCOO):
    return kind.fromdense(DENSE, n_batch=1), TARGETS


@pytest.mark.parametrize(
    ("kind", "devices"),
    [
        (BCOO, 1),
        (BCOO, 4),
        (BCSR, 2),
    ],
)
def test_each_site_may_have_a_sparse_matrix(kind, devices):
    start, data = ZEROS, sparse(kind)
    if devices > 1:
        mesh = dbo.mesh(4, devices=jax.devices()[:devices])
        start, data = dbo.place((start, data), mesh)
    state, _ = dbo.run(SOBA, KEY, SOBA.init(start, start), data, 500)
    np.testing.assert_allclose(state.x[0], SOLUTION, atol=1e-6)
    np.testing.assert_array_equal(dbo.unload(data)[2][0].todense(), DENSE[2])


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        functools.partial(
            A.personal, channel=SERVER, participants=2, upper_step=STEPS["upper_step"]
        ),
        functools.partial(
            dbo.federated.rabo,
            capacities=[1, 1, 0.5, 0.5],
            rule=dbo.federated.staggered(),
            **STEPS,
        ),
        lambda problem: A.single_level(problem, optax.sgd(0.1)),
    ],
)
def test_a_sparse_matrix_gives_the_step_of_a_dense_one(build):
    method = build(PROBLEM)
    step = functools.partial(jax.jit(method.step), KEY, method.init(ZEROS, ZEROS))
    found, wanted = (step(data)[0].y for data in (sparse(), (DENSE, TARGETS)))
    np.testing.assert_allclose(found, wanted, atol=1e-9)


def test_minimize_takes_sparse_matrices():
    result = dbo.minimize(PROBLEM, ZEROS[0], ZEROS[0], sparse())
    np.testing.assert_allclose(result.x, SOLUTION, atol=1e-2)


def test_a_broken_site_with_a_sparse_matrix_is_named():
    data = sparse()[0], TARGETS * np.c_[[1, 1, np.nan, 1]]
    with pytest.raises(dbo.DivergedError, match="node 2"):
        dbo.run(SOBA, KEY, SOBA.init(ZEROS, ZEROS), data, 500)


def test_what_a_sparse_matrix_cannot_do_is_said():
    with pytest.raises(ValueError, match="SparseRows"):
        dbo.data.samplers.minibatches(sparse()[0], 4)
    with pytest.raises(ValueError, match="n_batch=1"):
        SOBA.step(KEY, SOBA.init(ZEROS, ZEROS), (BCOO.fromdense(DENSE), TARGETS))


def test_a_complex_variable_is_told_to_keep_its_imaginary_part():
    for refuses in (
        A.personal(PROBLEM, channel=SERVER, upper_step=0.1).init,
        lambda x, y: dbo.minimize(PROBLEM, x[0], y[0], (DENSE, TARGETS)),
    ):
        with pytest.raises(ValueError, match=r"\(v.real, v.imag\)") as caught:
            refuses(ZEROS, ZEROS + 1j)
        assert "astype" not in str(caught.value)
    with pytest.raises(ValueError, match="astype"):
        SOBA.init(ZEROS, {"complex": ZEROS.astype(int)})


def test_batch_normalization_on_unequal_sites_is_told_to_take_the_mask():
    sites = [3 + DENSE[0], 3 + DENSE[1, :5]]
    model = dbo.models.from_flax(nn.BatchNorm(use_running_average=False), sites[0])

    def loss(x, y, batch):
        return batch.mean((model.apply(x, batch.data) @ y - 1) ** 2) + y @ y

    data = dbo.shards(sites, sites)
    with pytest.raises(ValueError, match=r"normalization, need `batch.mask != 0`"):
        dbo.minimize(dbo.Problem(loss, loss), model.params, ZEROS[0], data)
