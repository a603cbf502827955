"""The default goal, paired differences, and the minibatches of inner rounds."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.algorithms import Phase, compose
from dbojax.bench import running, statistics
from dbojax.bench._outcomes import Comparison
from dbojax.bench.report import tables
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device")


def columns(*outcomes):
    cells = tables.cells(Comparison(bench.Experiment(), "", "", [*outcomes]))
    return {name: rest for name, *rest in zip(*cells, strict=True)}


def test_a_table_resolves_differences_below_those_of_the_seeds():
    def row(name, late, end):
        runs = [np.array([0.6, 0.55, late, end]) + by for by in (-0.0625, 0, 0.125)]
        made = toys.outcome(name, *runs, score="test_loss", start=4.0)
        for curve in made.curves:
            curve["validation_loss"] = curve["test_loss"]
        return made

    rows = row("a", 0.48, 0.46875), row("b", 0.4375, 0.4375), row("frozen a", 0.5, 0.5)
    found = columns(*rows)
    assert found["vs. best"] == ["-0.0312 ± 0.0000", "best", "-0.0625 ± 0.0000"]
    assert found["MB to 0.472"] == ["4", "3", "never"]  # 90 % of what "a" gains
    assert found["notes"] == ["still improves at the end", "", ""]
    assert not {"rounds", "oracle calls"} & found.keys()
    assert "notes" not in columns(*rows[:2])
    useless = [rows[0], row("frozen a", 0.4, 0.4)], "test_loss"
    assert statistics.default_goal(*useless) == statistics.near_best(*useless)


def test_a_frozen_x_misses_the_default_goal():
    def lower(x, y, rows):
        return toys.squared_error(x, y, rows) + 0.2 * jax.nn.sigmoid(x) @ y**2

    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(2, 4, 50, 5))
    targets = inputs.sum(-1) + 0.1 * rng.normal(size=(2, 4, 50))
    batch, zeros = dbo.Batch(*zip(inputs, targets, strict=True)), jnp.zeros(5)
    problem = dbo.Problem(toys.squared_error, lower)
    given = toys.experiment(
        task=dbo.tasks.from_problem(problem, zeros, zeros, batch),
        step_sizes={"soba": (3.0, 0.2), "frozen soba": (0, 0.2)},
        **{"steps": 200, "seeds": 1, "controls": "first", "true_scores": True},
    )
    [table] = bench.run(given).comparisons
    learned, frozen = (row.mean("validation_loss") for row in table.outcomes)
    assert learned < 0.67 * frozen
    without_control = dataclasses.replace(table, outcomes=table.outcomes[:1])
    for each in table, without_control:
        assert each.target == pytest.approx(0.9 * learned + 0.1 * frozen, rel=1e-3)


def double_loop(s, upper_rounds=1):
    x, y = (
        dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(size))
        for size in s.step_sizes.values()
    )
    phases = Phase(y=y, times=10), Phase(z=y, times=10), Phase(x=x, times=upper_rounds)
    return compose(s.problem, dbo.oracles.soba(s.problem), *phases)


def test_inner_rounds_on_minibatches_find_the_best_ridge():
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(2, 4, 50, 21))
    inputs = rows[..., :-1]
    targets = rows[..., -1] + inputs @ (0.15 * rng.normal(size=20))

    def lower(x, y, rows):
        return toys.squared_error(x, y, rows) + jnp.exp(x[0]) * y @ y

    def true_loss(ridge):
        (v, a), (t, b) = inputs.reshape(2, 200, 20), targets.reshape(2, 200)
        y = np.linalg.solve(a.T @ a + 200 * ridge * np.eye(20), a.T @ b)
        return np.mean((v @ y - t) ** 2)

    batch = dbo.Batch(*zip(inputs, targets, strict=True))
    problem = dbo.Problem(toys.squared_error, lower)
    given = toys.experiment(
        task=dbo.tasks.from_problem(problem, -jnp.ones(1), jnp.zeros(20), batch),
        methods=[double_loop],
        step_sizes={"double_loop": (0.1, 0.025)},
        **{"batch_size": 4, "steps": 1000, "seeds": 1},
    )
    [(x, _)] = bench.run(given).comparisons[0].outcomes[0].solutions
    best = min(np.geomspace(0.01, 10, 100), key=true_loss)
    assert np.exp(x.mean()) == pytest.approx(best, rel=0.5)  # one batch doubles it


def test_minibatches_last_for_the_longest_phase_also_in_named_methods():
    options = {"batch_size": 2, "keywords": {"upper_rounds": 12}}
    [job] = running.jobs_of(toys.experiment(methods=[double_loop, "c2dfb"], **options))
    own, named = (
        row.trainer.parts(job.trainers.run(*row.example)).draw.results
        for row in job.rows
    )
    assert own.inner.lower[1].shape == (12, *named.outer.lower[1].shape)
    assert named.inner.lower[1].shape == (10, *named.outer.lower[1].shape)


def test_a_consensus_error_of_zero_is_left_off_a_logarithmic_axis():
    import matplotlib.pyplot as plt

    errors = [1.0, 0.1, 0.01]
    row = toys.outcome("a", errors, score="consensus_x", start=0.0)
    results = bench.Results([Comparison(bench.Experiment(), "", "", [row])], {})
    history = {"step": np.arange(4), "consensus_x": np.array([0, *errors])}
    of_history = dbo.plots.curves(history, "step", "consensus_x")
    plt.close(of_history.figure)
    for ax in bench.plot(results, "consensus_x").axes[0], of_history:
        heights = ax.transData.transform(ax.lines[0].get_xydata())[:, 1]
        assert np.isfinite(heights).tolist() == [False, True, True, True]
