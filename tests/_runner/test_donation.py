"""`run(..., donate=True)` frees the initial state, and changes no result."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo


def halve(key, state, batch):
    return state | {name: (state[name] + batch) / 2 for name in "abc"}, {}


@pytest.mark.parametrize("case", ["plain", "seeds", "mesh", "checkpoint"])
def test_aliased_leaves_are_freed_and_arrays_that_the_step_reads_stay(
    case, key, tmp_path
):
    options = {"seeds": {"seeds": 2}, "checkpoint": {"checkpoint": tmp_path}}.get(
        case, {}
    )
    for steps in 2, 4:  # the second run resumes from the checkpoint
        a, batch, read = (jnp.arange(8.0) + k for k in range(3))
        if case == "mesh":
            a, batch = dbo.place((a, batch), dbo.mesh(8))
        state = {"a": a, "b": jax.device_put(a), "c": batch, "d": read, "e": a}
        state |= {"weak": 1.0, "key": jax.random.key(1), "empty": [jnp.zeros(0)] * 2}
        given = (
            lambda k, s, b, read=read: halve(k, s, b + read),
            key,
            state,
            batch,
            steps,
        )
        expected, _ = dbo.run(*given, seeds=options.get("seeds"))
        found, _ = dbo.run(*given, donate=True, every=1, **options)
        chex.assert_trees_all_equal(found, expected)
        assert a.is_deleted()
        assert (batch[0], read[0]) == (1, 2)


def test_a_flattened_state_is_freed_during_the_run(key):
    def loss(x, y, batch):
        return jnp.sum((x[0] * y[0] + x[1] * y[1] - batch) ** 2)

    method = dbo.algorithms.soba(
        dbo.Problem(loss, loss),
        channel=dbo.channels.server(),
        upper_step=0.1,
        lower_step=0.1,
    )
    state = method.init(*[[np.ones((2, 3))] * 2] * 2)

    def alive(_):
        return sum(not leaf.is_deleted() for leaf in jax.tree.leaves(state))

    given = method, key, state, np.ones(2), 2
    expected, kept = dbo.run(*given, evaluate=alive)
    found, freed = dbo.run(*given, evaluate=alive, donate=True)
    chex.assert_trees_all_equal(found, expected)
    assert kept["score"][-1] > freed["score"][-1] == 0


def test_a_refused_run_leaves_the_state_intact(key, tmp_path):
    state = dict.fromkeys("abc", jnp.arange(3.0))
    dbo.run(halve, key, state, 1.0, 2, checkpoint=tmp_path)

    def noisy(key, state, _):
        return halve(key, state, np.random.default_rng().normal())

    for step, options, message in [
        (halve, {"seeds": 0}, "seeds"),
        (halve, {"checkpoint": tmp_path}, "beyond num_steps"),
        (noisy, {}, "np.random"),
    ]:
        with pytest.raises(ValueError, match=message):
            dbo.run(step, key, state, 1.0, 1, donate=True, **options)
        assert state["a"].tolist() == [0, 1, 2]
