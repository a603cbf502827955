"""The benchmark keeps the mark of an equilibrium through its wrappers."""

import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.bench.statistics import final


@pytest.mark.slow
@pytest.mark.usefixtures("bench_on_one_device")
def test_a_game_is_solved_beside_its_controls():
    def field(x, y, rows):
        return y + jnp.array([y[1], -y[0]]) - x - rows.mean(0)

    problem = dbo.Problem(
        lambda x, y, rows: jnp.mean((y[None] - rows) ** 2), dbo.equilibrium(field)
    )
    upper, lower = np.random.default_rng(0).normal(size=(2, 4, 9, 2))
    batch = dbo.Batch(upper + 3, lower)
    task = dbo.tasks.from_problem(problem, jnp.ones(2), jnp.zeros(2), batch)
    experiment = dbo.bench.Experiment(
        task=task, methods=["ef_soba_plus"], steps=200, seeds=1, jobs=1
    )
    [comparison] = dbo.bench.run(experiment, progress=False).comparisons
    solved, frozen = (final(o, "validation_loss")[0] for o in comparison.outcomes)
    assert solved == pytest.approx(upper.var((0, 1)).mean(), rel=0.02)
    assert frozen > 2 * solved
