"""Duties of every estimator: clear refusals, finite results, a state of its own."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

h = dbo.hypergradients
PROBLEM = dbo.Problem(
    lambda x, y, batch: jnp.sum((y - 1) ** 2) + jnp.sum(x),
    lambda x, y, batch: jnp.sum((y - jnp.sum(x)) ** 2),
)
X, Y = jnp.ones(4), jnp.zeros(2)
ALL = {
    "reverse": h.reverse,
    "checkpointed": h.checkpointed,
    "nested": h.nested,
    "binomial": lambda p, i: h.binomial(p, i, 2),
    "subspace": lambda p, i: h.subspace(p, i, 2, 1),
    "truncated": lambda p, i: h.truncated(p, i, 2),
    "forward": h.forward,
    "forward_gradient": lambda p, i: h.forward_gradient(
        p, i, 4, 2, guide=h.truncated(p, i, 1)
    ),
    "zeroth_order": lambda p, i: h.zeroth_order(p, i, 4, chunk=2),
    "cg": lambda p, i: h.cg(p, 3, inner=i, warm_start=True),
    "darts": lambda p, i: h.darts(p, 0.1),
    "penalty": lambda p, i: h.penalty(p, 10.0, optax.adam(0.1), 3),
    "two_phase": lambda p, i: h.two_phase(
        h.truncated(p, i, 1), 2, h.cg(p, 3, inner=i, warm_start=True)
    ),
}


STARTS = [(0.1, 1.0), (1e200, 1.0), (0.1, 0.0)]  # step, factor of the upper loss


def descent(problem=PROBLEM, step=0.1):
    return h.descent(problem, optax.sgd(step), 3)


def trace(hyper, x=X, y=Y, state=None):
    state = hyper.init(x, y) if state is None else state
    return jax.eval_shape(hyper.estimate, jax.random.key(0), x, y, state, None)


@pytest.mark.parametrize("name", ALL)
def test_what_does_not_fit_is_refused(name):
    make = ALL[name]
    hyper = make(PROBLEM, descent())
    for loss in (lambda x, y, b: y, lambda x, y, b: jnp.sum(y > 0)):
        wrong = make(PROBLEM._replace(upper=loss), descent())
        with pytest.raises(
            ValueError, match=r"`problem.upper.* must return a float scalar"
        ):
            trace(wrong)
    state = hyper.init(X, Y)
    with pytest.raises(ValueError, match="`x` must hold floating-point arrays"):
        trace(hyper, x=jnp.arange(4), state=state)
    for other in ((), hyper.init(X, jnp.zeros(3))):
        if jax.tree.leaves(state):
            with pytest.raises(ValueError, match=r"`state` must match `hyper.init"):
                trace(hyper, state=other)


@pytest.mark.parametrize("name", ALL)
def test_states_may_be_donated_and_short_floats_are_kept(name):
    hyper = ALL[name](PROBLEM, descent())
    arrays = jax.tree.leaves((X, Y, hyper.init(X, Y)))
    assert len({array.unsafe_buffer_pointer() for array in arrays}) == len(arrays)
    x, y = X.astype(jnp.bfloat16), Y.astype(jnp.bfloat16)
    grad, end, state, info = trace(hyper, x, y)
    assert (grad.dtype, end.dtype, info.value.dtype) == (jnp.bfloat16,) * 3
    assert info.variance is None or info.variance.dtype == jnp.float32
    shapes = [jax.tree.map(jnp.shape, tree) for tree in (state, hyper.init(x, y))]
    assert shapes[0] == shapes[1]


def test_diverging_solvers_are_flagged_and_a_zero_gradient_is_fine():
    def upper(x, y, factor):
        return factor * jnp.sum((y - 1) ** 2)

    problem = PROBLEM._replace(upper=upper)

    @jax.jit
    @jax.vmap
    def run(step, factor):
        found = {}
        names = "reverse", "forward_gradient", "zeroth_order", "cg"
        for name in (*names, "binomial", "subspace"):
            hyper = ALL[name](problem, descent(problem, step))
            args = X, Y, hyper.init(X, Y), factor
            found[name] = hyper.estimate(jax.random.key(0), *args)
        return found

    for grad, y, state, info in run(*jnp.array(STARTS).T).values():
        assert info.ok.tolist() == [True, False, True]
        assert jnp.isfinite(grad).all()
        assert not grad[1:].any()
        np.testing.assert_array_equal(y[1], Y)
        if info.variance is not None:
            assert not jnp.isnan(info.variance).any()
            assert info.variance[2] == 0
        if hasattr(state, "age"):
            assert state.age.tolist() == [1, 0, 1]


@pytest.mark.parametrize("make", [h.forward, h.forward_gradient, h.zeroth_order])
def test_inner_solvers_must_keep_shapes(make):
    with pytest.raises(ValueError, match="solver's result` must match `y`"):
        trace(make(PROBLEM, lambda key, x, y, batch: jnp.zeros(1)))
