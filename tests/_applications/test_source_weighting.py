"""Source weighting against a NumPy loop, and the weights under local optimizers."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo

A, S = dbo.algorithms, dbo.strategies


def losses(mean, rows):
    return jnp.sum((rows - mean[None]) ** 2, axis=1) / 2


def task_of(sources, validation):
    start = jnp.zeros(validation.shape[1])
    return dbo.tasks.source_weights(losses, start, list(sources), validation)


def in_rounds(batch, local_steps):
    inner = jax.tree.map(lambda a: jnp.stack([a] * local_steps), batch)
    return dbo.InnerBatches(batch, inner)


def random_case(n):
    rng = np.random.default_rng(0)
    sources = [rng.normal(size=(2 + i % 2, 6)) for i in range(n)]
    validation = rng.normal(size=(3, 6))
    task = task_of(sources, validation)
    method = A.source_weighting(
        task.problem,
        graph=dbo.topology.ring(n),
        compressor=dbo.compressors.top_k(2),
        upper_step=0.7,
        lower_step=0.1,
        outer_step=1.2,
    )
    return sources, validation, task, method


def test_it_is_the_numpy_loop(key):
    sources, validation, task, method = random_case(4)
    start = jax.jit(method.init)(*dbo.replicate((task.x0, task.y0), 4))
    state, history = dbo.run(method, key, start, in_rounds(task.batch, 3), 5)
    means = np.stack([rows.mean(0) for rows in sources])
    weights, y, unsent = np.full(4, 0.25), np.zeros(6), np.zeros((4, 6))
    for _ in range(5):
        progress = (1 - 0.9**3) * (means - y - 0.5 * unsent)
        change, local = unsent + progress, y + 0.5 * unsent + progress
        sent = np.where(abs(change) >= np.sort(abs(change))[:, -2:-1], change, 0)
        unsent, y = change - sent, y + 1.2 * weights @ sent
        gradient = 1.2 * sent @ (y - validation.mean(0))  # in the weights
        gradient += 0.1 * ((local - validation.mean(0)) ** 2).sum(1) / 2
        in_logits = (np.diag(weights) - np.outer(weights, weights)) @ gradient
        weights *= np.exp(-0.7 * gradient)
        weights /= weights.sum()
    np.testing.assert_allclose(jax.nn.softmax(state.x), [weights] * 4, atol=1e-12)
    last = history["hypergrad_norm"][-1]
    np.testing.assert_allclose(last, np.linalg.norm(in_logits), rtol=1e-10)
    np.testing.assert_allclose(state.y, np.tile(y, (4, 1)), atol=1e-12)
    np.testing.assert_allclose(state.unsent, unsent, atol=1e-12)
    # Two values with their indices, then four scores; a ring of 4 has diameter 2.
    assert history["total_bytes"][0] == 12 * (2 * 8 + 4 + 4 * 8)
    assert history["rounds"][0] == 4


@pytest.mark.parametrize("standalone", [0.0, 0.1])
def test_damage_that_cancels_in_the_average_needs_the_standalone_loss(standalone, key):
    # The target is optimal from the start, so its gradient is zero in every round.
    shifts = np.array([0.0, 0.0, 2.0, -2.0])
    task = task_of(shifts.reshape(4, 1, 1), np.zeros((1, 1)))
    method = A.source_weighting(
        task.problem,
        graph=dbo.topology.ring(4),
        upper_step=2.0,
        lower_step=0.5,
        standalone=standalone,
    )
    start = method.init(*dbo.replicate((task.x0, task.y0), 4))
    state, _ = dbo.run(method, key, start, in_rounds(task.batch, 1), 20)
    logits = -20 * 2.0 * standalone * (0.5 * shifts) ** 2 / 2
    chex.assert_trees_all_close(*map(jax.nn.softmax, (state.x[0], logits)), atol=1e-9)


def test_bad_arguments(key):
    sources, validation, task, method = random_case(4)
    good = {"graph": np.ones((4, 4)), "upper_step": 1, "lower_step": 1}
    with pytest.raises(ValueError, match="`keep_unsent` must be in"):
        A.source_weighting(task.problem, keep_unsent=2, **good)
    with pytest.raises(ValueError, match="`standalone` must be in"):
        A.source_weighting(task.problem, standalone=-1, **good)
    with pytest.raises(ValueError, match="must hold 4 logits"):
        method.init(*dbo.replicate((task.y0, task.y0), 4))
    state = jax.eval_shape(method.init, *dbo.replicate((task.x0, task.y0), 4))
    with pytest.raises(TypeError, match="fresh_rounds"):
        method.step(key, state, task.batch)
    with pytest.raises(ValueError, match="at least two nodes"):
        task_of(sources[:1], validation)
    with pytest.raises(ValueError, match=r"`sources\[1\]` needs arrays"):
        task_of([validation, validation[:0]], validation)
    with pytest.raises(ValueError, match="one loss per example"):
        dbo.tasks.source_weights(lambda p, rows: p, 0.0, sources, validation)
