"""What the tuning chooses, what is measured, and how results show both."""

import csv
import dataclasses
import itertools

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.bench import Experiment, Results, directory, plot, report, running
from dbojax.bench._outcomes import Comparison
from dbojax.bench.report import colors
from tests.bench import toys

LOSS, NORM = "true_loss", "true_hypergradient_norm"
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2) / 2, lambda x, y, b: jnp.sum((y - x) ** 2) / 2
)
DATA = np.float32([[1, 3], [3, 1]])  # F(x) = |x - 2|² / 2 + 1


def task(**options):
    return dbo.tasks.from_problem(PROBLEM, jnp.zeros(2), jnp.zeros(2), DATA, **options)


def run(out=None, **fields):
    defaults = {"task": task(), "steps": 100, "evaluations": 4, "seeds": 1, "jobs": 1}
    defaults |= {"methods": ["soba"], "controls": "none"}
    return dbo.bench.run(Experiment(**defaults | fields), out=out)


def first(results):
    return results.comparisons[0].outcomes[0]


def reports(results):
    forms = str(results), results.to_latex(), results._repr_html_()
    return [" ".join(text.split()) for text in forms]


@pytest.mark.parametrize(
    ("name", "verb"),
    [
        ("val_accuracy", "maximizes"),
        ("validation_balanced_accuracy", "maximizes"),
        ("val_acc", "maximizes"),
        ("negative_accuracy", "minimizes"),
        ("val_psnr", "minimizes"),
    ],
)
def test_the_direction_of_a_tuning_score_is_stated(name, verb):
    def score(x, y, _):
        return dict.fromkeys(
            ["test_accuracy", name], jnp.exp(-jnp.sum((y - 2) ** 2) / 8)
        )

    grid = {"upper_step": [1e-4, 0.1], "lower_step": [0.5]}
    results = run(task=task(score=score, tuning_score=name), grid=grid)
    assert first(results).step_sizes == (0.1 if verb == "maximizes" else 1e-4, 0.5)
    for text in reports(results):
        assert f"Tuning {verb} the {name.replace('_', ' ')}." in text
        assert ("no better than its start" in text) == (verb == "minimizes")


@pytest.fixture(scope="module")
def by_norm(tmp_path_factory):
    out = tmp_path_factory.mktemp("by_norm")
    return run(out, tune_by=NORM, controls="first", steps=40), out


def test_the_choice_and_its_start_are_shown(by_norm):
    results, out = by_norm
    tuned, control = results.comparisons[0].outcomes
    assert tuned.mean(LOSS) == pytest.approx(1, abs=1e-4)
    for text in reports(results):
        assert "The true loss starts at 5." in text
        assert "{:.3g}, {:.3g}".format(*tuned.step_sizes) in text
        assert "2.83" in text  # the norm at the start
    with (out / "tuning.csv").open(encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert list(rows[0])[2:6] == ["upper_step", "lower_step", "validation_loss", "seed"]
    # F cannot tell the step sizes of a control apart.
    holds = [NORM] * len(tuned.trials) + ["validation_loss"] * len(control.trials)
    assert [row["tuned_by"] for row in rows] == holds
    norm, loss = (float(rows[0][n]) for n in ("validation_loss", "trial_true_loss"))
    assert loss == pytest.approx(1 + norm**2 / 2, 1e-4)


def test_the_figure_of_the_tuning_marks_the_chosen_step_sizes(by_norm):
    ax, tuned = by_norm[0].figure("tuning").axes[0], first(by_norm[0])
    assert (ax.get_xlabel(), ax.get_ylabel()) == ("upper step", "lower step")
    marks = {line.get_label(): line.get_xydata().tolist() for line in ax.lines}
    assert marks.pop("chosen") == [list(tuned.step_sizes)]
    drawn = itertools.chain(ax.collections[0].get_offsets().tolist(), *marks.values())
    assert {*map(tuple, drawn)} == {trial.step_sizes for trial in tuned.trials}


def test_curves_start_at_the_untrained_model_and_old_directories_plot(
    by_norm, tmp_path
):
    results, out = by_norm
    assert results.to_frame().step.min() == 10
    for ax in results.figure().axes:
        assert ax.lines[0].get_xydata()[0].tolist() == [0, pytest.approx(8**0.5)]
        assert ax.get_xlim()[0] <= 0
    for source in results, out:
        assert plot(source, LOSS, "bytes").axes[0].lines[0].get_xydata()[
            0
        ].tolist() == [0, 5]
    (tmp_path / "results.csv").write_bytes((out / "results.csv").read_bytes())
    (tmp_path / "untrained.csv").write_text("a user's file")
    assert plot(tmp_path, f"{LOSS}_gap").axes[0].lines[0].get_xdata()[0] == 10


def test_a_row_that_raises_f_or_whose_search_is_cut_short_says_so():
    results = run(tune=1, true_scores=True, keywords={"upper_step": 3.0}, steps=20)
    assert first(results).mean(LOSS) > 5
    for text in map(str.lower, reports(results)):
        assert "ends no better than its start in true loss" in text
        assert "tuning was cut short" in text


def made_up(*tables, **fields):
    comparisons = [
        Comparison(Experiment(title=f"table {k}"), "", "", list(outcomes), **fields)
        for k, outcomes in enumerate(tables)
    ]
    return Results(comparisons, {})


@pytest.mark.parametrize("sign", [1, -1])
def test_a_gap_is_the_distance_from_the_best_of_each_seed(sign):
    def outcome(name, *runs):
        fields = {"score": "psnr", "start": 0, "maximize": {"psnr": sign > 0}}
        return toys.outcome(name, *(sign * np.array(runs)).tolist(), **fields)

    results = made_up([outcome("a", [2, 1], [30, 29]), outcome("b", [4, 5], [32, 33])])
    a, b = plot(results, "psnr_gap").axes[0].lines
    assert (a.get_ydata().tolist(), b.get_ydata().tolist()) == ([19, 3, 4], [19, 1, 0])


def test_the_peak_of_one_seed_does_not_flatten_the_curves():
    runs = [3, 1, 1], [3, 1, 1], [3, 250, 2]
    results = made_up([toys.outcome("a", *runs, score="loss", start=4)])
    assert 4 < plot(results, "loss").axes[0].get_ylim()[1] < 10


def test_a_method_has_one_color_and_a_row_of_panels_has_one_score():
    names = ["a", "b", "A+"], ["b", "B+", "c", "frozen b"], ["c", "a"]
    results = made_up(*([toys.outcome(n, [0.5, 0.6]) for n in own] for own in names))
    for figure in results.figure(), plot(results, "test_accuracy"):
        panels = [{n.get_label(): n.get_color() for n in a.lines} for a in figure.axes]
        colored = {pair for panel in panels for pair in panel.items()}
        assert len(colored) == len(dict(colored)) == 6
        assert dict(colored)["A+"] == dict(colored)["B+"]
        assert all(len({*panel.values()}) == len(panel) for panel in panels)
    assert colors.numbered([["A+", "B+"]]) == {"A+": 0, "B+": 1}
    scores = ["test_accuracy", "validation_loss", "mean_model_test_accuracy"]
    figure = plot(Results(results.comparisons[:1], {}), scores, ["steps", "rounds"])
    assert figure.axes[0].get_subplotspec().get_geometry()[:2] == (3, 2)


def test_a_users_file_with_the_name_of_the_starts_moves_aside(tmp_path):
    (tmp_path / "untrained.csv").write_text("mine")
    with directory.claimed(tmp_path, report.names(False, False)) as claimed:
        report.write(made_up([toys.outcome("a", [0.5, 0.6])]), claimed)
    assert (tmp_path / "earlier/untrained.1.csv").read_text() == "mine"


def test_a_sweep_of_compressors_is_one_panel():
    [comparison] = made_up([toys.outcome("a", [0.5, 0.6])]).comparisons
    points = [
        dataclasses.replace(comparison, swept={"compressor": each})
        for each in ("top_k:0.5", "blockwise:4")
    ]
    [ax] = plot(Results(points, {}), "test_accuracy").axes
    assert (ax.get_title(), len(ax.lines)) == ("table 0", 2)


@pytest.mark.slow
def test_bounds_and_uncounted_calls_of_a_personal_row(tmp_path):
    results = run(
        tmp_path,
        methods=["personal"],
        keywords={"highest": 1.0},
        step_sizes={"personal": (0.1, 0.1)},
        true_scores=True,
    )
    assert first(results).mean(LOSS) == pytest.approx(2, abs=1e-4)
    assert first(results).mean(NORM) < 1e-3
    assert results.to_frame()[["gradients", "products"]].isna().all(axis=None)
    assert "oracle calls of its solver are not counted" in str(results)
    for source in results, tmp_path:
        [line] = plot(source, LOSS, "oracle_calls").axes[0].lines
        assert line.get_label().endswith("(calls not counted)")


@pytest.mark.slow
def test_bounds_in_the_body_of_a_builder_count():
    def plus(s):
        return dbo.algorithms.ef_soba_plus(s.problem, s.steps, bounds=(None, 1.0))

    method = dbo.bench.Method("plus", plus, "server", tuned=())
    outcome = first(run(methods=[method], true_scores=True))
    assert outcome.mean(LOSS) == pytest.approx(2, abs=1e-3)
    assert outcome.mean(NORM) < 1e-3


def test_a_tasks_own_solver_defines_f_for_each_step_size():
    def inner(size, steps):
        return dbo.hypergradients.descent(
            PROBLEM, optax.sgd(size), 1, lambda key, x, y: 0 * x
        )

    results = run(
        task=task()._replace(x0=jnp.full(2, 8.0), inner=inner),
        methods=["unrolled"],
        step_sizes={"unrolled": (1e-9, 0.5)},
        true_scores=True,
        steps=4,
    )
    outcome = first(results)  # y is x / 2 = 4
    assert [outcome.mean(LOSS), outcome.mean(NORM)] == pytest.approx([5, 2**0.5])
    assert outcome.final("gradients") > 0


def test_a_validation_loss_without_y_is_not_replaced_by_f():
    rng = np.random.default_rng(0)
    dataset = dbo.data.Dataset(rng.normal(size=(200, 3)), np.arange(200) % 50, 50, "a")
    classes = dbo.data.episodes.distribute(dataset, n=2)
    few_shot = dbo.tasks.few_shot(classes, dbo.tasks.representation.dense(3, (8,)))
    for own, score in (few_shot, "validation_loss"), (task(), LOSS):
        experiment = Experiment(task=own, methods=["soba"], true_scores=True, jobs=1)
        [job] = running.jobs_of(experiment)
        assert job.trainers.problems.instance(0).task.tuning_score == score


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rafbo_plus", "rabo"])
def test_federated_rows_compress(name):
    rows = [name, f"{name}+qsgd:127"]
    sizes = dict.fromkeys(rows, (0.1, 0.1))
    own = dbo.tasks.from_problem(PROBLEM, *jnp.zeros((2, 64)), np.tile(DATA, 32))
    results = run(task=own, methods=rows, step_sizes=sizes, capacities=[1.0])
    dense, compressed = results.comparisons[0].outcomes
    assert compressed.mean("total_megabytes") < 0.7 * dense.mean("total_megabytes")
    loss = dense.mean("validation_loss")  # from 160
    assert 80 > loss == pytest.approx(compressed.mean("validation_loss"), 0.05)
