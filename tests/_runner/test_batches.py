"""Checks of a sampler before a run, and batches from the host."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.algorithms import Phase, compose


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


@pytest.mark.parametrize("fails", [False, True])
def test_large_batches_of_a_chunk_are_not_in_memory_together(key, tmp_path, fails):
    batch, held, seen = np.ones(2**23, np.uint8), [], []

    def loader(step):
        held.append(sum(a.nbytes for a in jax.live_arrays()))
        return batch, np.nan if fails and step == 40 else float(step)

    def run():
        return dbo.run(
            lambda key, total, b: (total + b[0][0] * b[1], {"total": total}),
            key,
            jnp.zeros(()),
            dbo.from_host(loader),
            70,
            every=30,
            callbacks=[lambda state, history: seen.append((len(history), int(state)))],
            checkpoint=tmp_path,
        )

    sums = np.arange(70).cumsum()
    if fails:
        with pytest.raises(dbo.DivergedError, match="from step 42 on"):
            run()
    else:
        assert [*run()[1]["total"]] == [0, *sums[:-1]]
    ends = [30] if fails else [30, 60, 70]
    assert seen == [(end, sums[end - 1]) for end in ends]
    assert len((tmp_path / "history.csv").read_text().splitlines()) == 1 + ends[-1]
    assert max(held) - held[0] <= 2**27 + 2**20  # a chunk has 240 MiB


def test_a_cycle_as_long_as_the_inner_rounds_gives_x_all_its_batches(key):
    problem = dbo.Problem(lambda x, y, b: -b * x, lambda x, y, b: (y - x) ** 2 / 2)
    move = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(1.0))
    phases = Phase(y=move, z=move, times=3), Phase(x=move)
    method = compose(problem, dbo.oracles.soba(problem), *phases)
    data = np.array([[1.0], [10.0], [100.0]])
    batches = dbo.from_host(lambda step: data[step % len(data)])
    state, _ = dbo.run(method, key, method.init(*np.zeros((2, 1))), batches, 3)
    assert state.x[0] == 111


def test_a_nan_in_the_outer_batch_of_a_loader_is_named(key):
    problem = dbo.Problem(lambda x, y, b: (y - b) ** 2, lambda x, y, b: (y - x) ** 2)
    method = dbo.algorithms.fg2u(problem, upper_step=0.1, lower_step=0.1, directions=1)
    batches = dbo.from_host(lambda t: np.array([0, np.nan if t == 7 else 0]))
    with pytest.raises(dbo.DivergedError, match="not finite at node 1"):
        dbo.run(method, key, method.init(*np.zeros((2, 2))), batches, 9)
