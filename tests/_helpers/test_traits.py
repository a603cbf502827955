"""What a wrapper keeps of a component's traits, and what it may pass on."""

import functools

import chex
import jax
import jax.numpy as jnp
import optax
import pytest

import dbojax as dbo


def test_a_wrapper_that_passes_traits_on_gets_flat_vectors_and_is_not_skipped(key):
    inner, seen = dbo.channels.server(), []

    @functools.wraps(inner.exchange)
    def doubled(key, v, state, **mask):
        seen.append(len(jax.tree.leaves(v)))
        return inner.exchange(key, optax.tree.scale(2, v), state, **mask)

    plain = inner._replace(exchange=doubled)
    passed = dbo.Traits.of(inner).on(plain)
    params = [jnp.ones(3)] * 5
    for channel, leaves in (plain, 5), (passed, 1):
        tx = dbo.communicate(channel, nodes=2, axis_name=None)
        mean, _ = jax.jit(tx.update)(dbo.replicate(params, 2), tx.init(params))
        chex.assert_trees_all_close(mean, optax.tree.scale(2, params))
        assert (seen[-1], dbo.Traits.of(channel).flattened) == (leaves, leaves == 1)
        with pytest.raises(ValueError, match="wrapped or replaced"):
            dbo.optim.protocol([tx, optax.sgd(0.1)], lambda p, b: 0.0, params)


def test_a_wrapped_method_gets_its_solution_and_replicas():
    problem = dbo.Problem(*[lambda x, y, b: 0.0] * 2)
    inner = dbo.algorithms.soba(
        problem, channel=dbo.channels.server(), upper_step=0.1, lower_step=0.1
    ).with_solution(lambda state: "named")
    wrapper = dbo.Algorithm(lambda *a: inner.init(*a), lambda *a: inner.step(*a))
    passed = dbo.Traits.of(inner).on(wrapper)
    assert dbo.Traits.of(wrapper).replicas == ()
    assert dbo.Traits.of(passed).replicas == ("x", "y", "z")
    assert passed.solution(None) == "named"
    with pytest.raises(ValueError, match="two functions"):
        dbo.Traits.of(inner.step)
