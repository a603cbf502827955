"""Checks of a sampler before a run."""

import jax
import jax.numpy as jnp
import pytest

import dbojax as dbo


@pytest.mark.parametrize("random", [False, True])
def test_a_sampler_may_hold_a_batched_while_loop(random):
    def sampler(key, step):
        below_three = jax.vmap(
            lambda v: jax.lax.while_loop(lambda v: v > 2, lambda v: v - 3, v)
        )
        batch = below_three(step + jnp.arange(2))
        return batch + (0 * jax.random.bernoulli(key) if random else 0), jnp.ones(2)

    def add(key, total, batch):
        return total + batch[0], {}

    total, _ = dbo.run(add, jax.random.key(0), jnp.zeros(2), sampler, 6)
    assert total.tolist() == [6, 6]


@pytest.mark.parametrize("count", [0, 4, 6])  # at once, within a chunk, between two
def test_a_loader_that_runs_out_is_an_error(key, count):
    loader = iter(range(count))
    batches = dbo.from_host(lambda step: next(loader))
    with pytest.raises(ValueError, match="run out of batches at step"):
        dbo.run(lambda key, s, b: (s + b, {}), key, jnp.zeros(()), batches, 10, every=5)
