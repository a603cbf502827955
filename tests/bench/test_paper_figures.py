"""True scores, tuning by them, and figures from stored results."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import cli
from dbojax.bench import Experiment, plot
from dbojax.bench.report import tables

NORM, OPTIONS = "true_hypergradient_norm", {"controls": "none", "jobs": 1}


@pytest.fixture(scope="module")
def swept(tmp_path_factory):
    out = tmp_path_factory.mktemp("swept")
    experiment = Experiment(
        task="quadratic",
        methods=["d_soba"],
        sweep={"nodes": [1, 4]},
        steps=20,
        seeds=2,
        true_scores=True,
        step_sizes={"d_soba": (0.01, 0.01)},
        **OPTIONS,
    )
    return dbo.bench.run(experiment, out=out), out


def lines(figure):
    return [{a.get_label(): a.get_xydata() for a in ax.lines} for ax in figure.axes]


def test_the_columns(swept):
    results, out = swept
    frame, [outcome] = results.to_frame(), results.comparisons[1].outcomes
    np.testing.assert_allclose(frame[NORM], frame.mean_model_hypergradient_norm, 1e-5)
    x, _ = outcome.solutions[0]
    spread = outcome.final("consensus_x")[0]
    assert spread == pytest.approx(np.linalg.norm(x - x.mean(0)), 1e-4)
    header = (out / "results.csv").read_text("utf-8").splitlines()[0]
    assert header.endswith(",nodes,true_lower_error")
    assert frame.true_lower_error.between(0, 2, "neither").all()
    assert "true loss" in str(results)
    assert dbo.bench.read(out / "experiment.toml")[0].true_scores
    assert results.figure().axes[0].get_xlabel() == "steps"  # one node sends nothing


def test_stored_results_give_the_same_figures(swept, tmp_path):
    results, out = swept
    given = [NORM, "consensus_x"], ["steps", "bytes", "oracle_calls", "nodes"]
    panels = lines(plot(out, *given))
    np.testing.assert_equal(panels, lines(plot(results, *given)))
    assert list(panels[0]) == ["D-SOBA, nodes 1", "D-SOBA, nodes 4"]
    medians = results.to_frame().groupby(["nodes", "step"])[NORM].median()
    np.testing.assert_allclose(panels[0]["D-SOBA, nodes 4"][1:, 1], medians[4])
    np.testing.assert_allclose(panels[3]["D-SOBA"].T, [[1, 4], medians[:, 20]])
    file = tmp_path / "new" / "figure.pdf"
    assert cli.main(["plot", str(out), "--y", NORM, "--out", str(file)]) == 0
    assert file.read_bytes().startswith(b"%PDF")
    with pytest.raises(ValueError, match=r"`y` must be one of .*consensus_x"):
        plot(out, "consensus")
    with pytest.raises(ValueError, match="holds no results"):
        plot(tmp_path, NORM)


def test_a_seed_that_diverged_counts_as_in_the_tables(tmp_path):
    rows = "experiment,method,seed,step,validation_loss e,m,0,1,4 e,m,0,2,2 e,m,1,1,inf"
    name = "m (1 of 2 runs diverged)"
    (tmp_path / "results.csv").write_text(rows.replace(" ", "\n"))
    [panel] = lines(plot(tmp_path, "validation_loss"))
    assert np.isnan(panel[f"{name} (values are missing)"][:, 1]).all()  # no start
    rows += " e,m,0,0,8 e,m,1,0,6"
    (tmp_path / "results.csv").write_text(rows.replace(" ", "\n"))
    figure = plot(tmp_path, "validation_loss")
    assert lines(figure)[0][name].tolist() == [[0, 7], [1, 5], [2, 4]]
    assert figure.axes[0].get_ylabel().endswith("median and range of 2 seeds")


def test_the_last_value_before_a_divergence_does_not_flatten_the_lines(tmp_path):
    rows = "experiment,method,seed,step,loss e,m,0,1,4 e,m,1,1,3 e,m,2,1,1e30"
    (tmp_path / "results.csv").write_text(rows.replace(" ", "\n"))
    assert plot(tmp_path, "loss").axes[0].get_ylim() == (2, 8)


def test_a_goal_that_is_only_passed_is_marked(swept):
    comparison = dataclasses.replace(swept[0].comparisons[1], goal=1e-6)
    [outcome] = comparison.outcomes
    for end, is_marked in (1e-3, True), (0.0, False):
        dip = {"hypergradient_norm": [1.0] * 9 + [0.0] + [end] * 10}
        own = dataclasses.replace(outcome, curves=[c | dip for c in outcome.curves])
        row = tables.cells(dataclasses.replace(comparison, outcomes=[own]))[1]
        assert ("in passing" in " ".join(row)) == is_marked


def ridge(**options):
    rng = np.random.default_rng(0)
    valid, (a, b) = rows = [
        (a := rng.normal(size=(360, 10)), a[:, :4].sum(1) + rng.normal(size=360))
        for _ in "fg"
    ]

    def mse(y, rows):
        return jnp.mean((rows[0] @ y - rows[1]) ** 2) / 2

    def value(x):
        y = jnp.linalg.solve(a.T @ a + 360 * jnp.diag(jax.nn.softplus(x)), a.T @ b)
        return problem.upper(x, y, valid)

    def score(x, y, _):
        norm = jnp.linalg.norm(jax.grad(value)(x))
        return {"norm": norm, "validation_r2": 1 - norm}

    problem = dbo.Problem(
        lambda x, y, rows: mse(y, rows) + 0.025 * x @ x,
        lambda x, y, rows: mse(y, rows) + jax.nn.softplus(x) @ y**2 / 2,
    )
    data = jax.tree.map(lambda a: a.reshape(4, 90, *a.shape[1:]), dbo.Batch(*rows))
    return dbo.tasks.from_problem(
        problem, *jnp.zeros((2, 10)), data, score=score, **options
    )


def tuned(task, **options):
    options |= OPTIONS | {"methods": ["sparkle"], "steps": 300, "seeds": 1}
    return dbo.bench.run(Experiment(task=task, **options)).comparisons[0].outcomes[0]


@pytest.mark.slow
def test_tuning_does_not_reward_a_y_that_lags():
    task = ridge()
    lagging, by_f = tuned(task), tuned(task, true_scores=True)
    assert lagging.mean("norm") > 1e-4 > by_f.mean("norm")
    assert lagging.mean("validation_loss") < by_f.mean("true_loss")
    assert tuned(task, tune_by=NORM).mean("norm") < 2e-5
    assert tuned(task, tune_by="validation_r2").mean("norm") < 2e-5
    assert tuned(ridge(tuning_score="norm")).mean("norm") < 2e-5


def test_what_cannot_be_measured():
    with pytest.raises(ValueError, match="`tune_by` must name a score on validation"):
        Experiment(tune_by="test_accuracy")
    problem = dbo.Problem(lambda x, y, b: y.sum(), lambda x, y, b: (y[0] - x) ** 2)
    task = dbo.tasks.from_problem(problem, 1.0, jnp.zeros(2), jnp.zeros((2, 1)))
    with pytest.raises(ValueError, match="cannot be solved at the start"):
        tuned(task, true_scores=True)
    outcome = tuned(task, true_scores=True, step_sizes={"sparkle": (1e-3, 1e-3)})
    assert np.isnan(dbo.bench.statistics.over_time(outcome, "true_loss")).all()
    assert "not solved for 20 of 20" in outcome.notes[-1]
