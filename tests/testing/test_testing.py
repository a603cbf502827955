"""The checks for parts of users find the faults that they are made for."""

from functools import partial

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.flatten_util import ravel_pytree

import dbojax as dbo
from dbojax import testing
from tests.integration import pairs

C = dbo.compressors


def test_faulty_compressors_are_found():
    half = C.top_k(0.5)
    biased = half._replace(delta=None, omega=lambda d: 1.0)
    hides = half._replace(decompress=lambda m, v: jnp.nan_to_num(half.decompress(m, v)))
    for faulty, message in (
        (half._replace(delta=lambda d: 0.95), r"`delta\(24\)` is 0.95, which allows"),
        (biased, "declares an unbiased compressor, but"),
        (half._replace(delta=None), "neither `delta` nor `omega`"),
        (hides, "A NaN was lost"),
    ):
        with pytest.raises(AssertionError, match=message):
            testing.check_compressor(faulty)
    testing.check_compressor(C.qsgd(3))


def test_channels_that_do_not_agree_are_found():
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    for good in (dbo.channels.exact(mix), dbo.channels.ef14(C.top_k(0.25))):
        testing.check_channel(good, 4)
    with pytest.raises(AssertionError, match="The mean of the nodes moved by"):
        testing.check_channel(dbo.channels.server(C.top_k(0.25)), 4)
    slow = dbo.channels.exact(mix, gamma=1e-3)
    with pytest.raises(AssertionError, match="consensus error remains after 1000"):
        testing.check_channel(slow, 4)


def test_estimators_that_are_far_off_are_found():
    def make(steps):
        def estimator(problem):
            inner = dbo.hypergradients.descent(problem, optax.sgd(0.3), 60)
            return dbo.hypergradients.truncated(problem, inner, steps)

        return estimator

    testing.check_hypergradient(make(60))
    with pytest.raises(AssertionError, match=r"The estimates are .* off"):
        testing.check_hypergradient(make(2))


def test_only_what_has_a_docstring_is_cited():
    with pytest.raises(ValueError, match="`cite` needs functions of dbojax"):
        dbo.cite(C.top_k(0.5))
    with pytest.raises(ValueError, match="`cite` needs functions of dbojax"):
        dbo.cite(optax.sgd)


def test_a_compressor_that_would_fail_on_a_network_gets_a_warning():
    plain = lambda key, v: v.ravel(), lambda v, like: v, lambda d: 1.0
    even = lambda key, v: v.reshape(-1, 2), lambda v, like: v.ravel(), lambda d: 1.0
    for limited in dbo.Compressor(*plain), C.from_vectors(*even):
        with pytest.warns(UserWarning, match="fails on a tree.*from_vectors"):
            testing.check_compressor(limited)
    testing.check_compressor(C.from_vectors(*plain))


RAVELED = dbo.Compressor(
    lambda key, v: ravel_pytree(v)[0],
    lambda v, like: ravel_pytree(like)[1](v),
    lambda d: 1.0,
    lambda d: 0.0,
)
A = dbo.algorithms


def _trainer(optimizer):
    return lambda problem, compressor: A.single_level(problem, optimizer(compressor))


METHODS = pairs.FORMS | {
    "ef_soba_plus": partial(A.ef_soba_plus, steps=9),
    "tree": partial(A.ef_soba_plus, steps=9, graph=pairs.RING),
    "c2dfb_plus": partial(A.c2dfb_plus, steps=9, graph=pairs.RING),
    "c2dfb": partial(A.c2dfb, graph=pairs.RING, **pairs.SIZES),
    "c_soba": partial(A.c_soba, **pairs.SIZES),
    "ef_soba": partial(A.ef_soba, **pairs.SIZES),
    "cd_adam": _trainer(lambda c: dbo.optim.cd_adam(0.1, c, nodes=4)),
    "cd_adam_plus": _trainer(
        lambda c: dbo.optim.cd_adam_plus(optax.adam(0.1), c, c, nodes=4)
    ),
    "personal": lambda problem, compressor: pairs.FORMS["personal"](
        problem, channel=dbo.channels.ef14(compressor)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_checked_compressor_works_on_the_trees_of_each_method(name, key):
    testing.check_compressor(RAVELED)
    method = METHODS[name](pairs.PROBLEM, compressor=RAVELED)

    def step(start, data):
        return method.step(key, method.init(start, start), data)[1]

    given = dbo.place((dbo.replicate(pairs.START, 4), pairs.ragged()), pairs.mesh())
    metrics = jax.eval_shape(step, *given)
    traffic = metrics["traffic"] if isinstance(metrics, dict) else metrics.traffic
    assert traffic.message >= 6 * 8


def test_wrappers_give_a_compressor_arrays_as_like(key):
    v = jnp.ones(8)
    wrappers = (
        C.scaled,
        C.per_leaf,
        partial(C.multi_step, rounds=2),
        partial(C.composed, C.top_k(2)),
    )
    for wrapped in (wrap(RAVELED) for wrap in wrappers):
        payload, like = jax.eval_shape(wrapped.compress, key, v), jax.eval_shape(abs, v)
        assert jax.eval_shape(
            partial(wrapped.decompress, like=like), payload
        ).shape == (8,)
