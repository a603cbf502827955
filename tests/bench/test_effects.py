"""A table names only what its runs used, and says which options had no effect."""

import math

import optax
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench import _effects, comparing, running
from dbojax.bench.report import choices, tables
from tests.bench import toys
from tests.bench.test_messages import serving

pytestmark = pytest.mark.usefixtures("bench_on_one_device")

SIZES = ":upper_step=0.05:lower_step=0.1"
NOTE = "`unused` had no effect"


def run(out=None, **options):
    options = {"task": toys.pull(3), "steps": 12, "seeds": 1} | options
    return bench.run(toys.experiment(**options), out=out)


def rows_of(results):
    header, *rows = tables.cells(*results.comparisons)
    return [dict(zip(header, row, strict=True)) for row in rows]


def own(setting, unused=2.0, scale=1.0):
    """SOBA, whose steps `scale` shortens up to 1."""
    sizes = {k: min(scale, 1) * size for k, size in setting.step_sizes.items()}
    return dbo.algorithms.soba(setting.problem, channel=setting.server, **sizes)


GIVEN = {"methods": [own], "step_sizes": {"own": (0.05, 0.1)}}


@pytest.mark.parametrize(
    "options",
    [
        {"sweep": {"unused": [1.0, 2.0], "scale": [0.5, 1.0]}},
        {"grid": {"unused": [1.0, 2.0], "scale": [0.5, 1.0]}},
        {"search": ["unused"], "grid": {"scale": [0.5, 1.0]}},
    ],
    ids=["sweep", "grid", "search"],
)
def test_a_varied_keyword_without_an_effect_gets_its_note(options):
    for row in rows_of(run(**GIVEN, **options)):
        assert [n for n in row["notes"].split("; ") if "unused" in n] == [NOTE]
        assert "`scale`" not in row["notes"]
        assert row.get("unused") == "any" or "unused any" in row["step sizes"]


def test_two_rows_with_the_same_runs_name_the_keyword_between_them():
    methods = [f"d_soba{SIZES}{more}" for more in ("", ":clip=1000", ":average=0.5")]
    first, second, third = run(methods=methods).comparisons[0].outcomes
    assert second.notes == (f"the same runs as {first.title}, so `clip` had no effect",)
    assert first.notes == third.notes == ()


def test_values_with_equal_runs_share_a_row_without_a_claim_about_the_others():
    rows = rows_of(run(**GIVEN, sweep={"scale": [0.5, 1.0, 2.0]}))
    assert [row["scale"] for row in rows] == ["0.5", "1.0, 2.0"]
    assert "no effect" not in str(rows)


def test_trials_that_diverge_or_tie_in_their_score_prove_nothing():
    def tried(value, *losses, seed=0):
        curve = {"validation_loss": [*losses], "seconds": [value] * len(losses)}
        return _effects.Tried({"k": value}, seed, curve)

    assert _effects.idle([tried(1, 3.0, 1.0), tried(2, 3.0, 1.0)]) == ["k"]
    assert _effects.idle([tried(1, 3.0, 1.0), tried(2, 2.0, 1.0)]) == []
    assert _effects.idle([tried(1, math.nan), tried(2, math.nan)]) == []
    assert _effects.idle([tried(1, 1.0), tried(2, 1.0), tried(3, math.inf)]) == []
    assert _effects.idle([tried(1, 1.0), tried(2, 1.0, seed=1)]) == []


def test_step_sizes_that_a_solver_deletes_are_not_shown_as_tuned():
    def fixed(seed):
        solver = dbo.hypergradients.descent(toys.PULL, optax.sgd(0.2), 3)
        return toys.pull(3)(seed)._replace(inner=lambda rate, steps: solver)

    grid = {"lower_step": [0.0123, 0.456]}
    [row] = rows_of(run(task=fixed, methods=["unrolled:upper_step=0.1"], grid=grid))
    assert row["step sizes"] == "0.1, any"
    assert "`lower_step` had no effect" in row["notes"]
    assert "edge" not in row["notes"]


@pytest.mark.slow
def test_a_plus_form_accepts_a_lower_step_and_a_schedule_and_says_it_ignores_them(
    tmp_path,
):
    methods = ["ef_soba_plus+none", "soba:upper_step=0.05"]
    [plain] = run(methods=methods[:1]).comparisons[0].outcomes
    grid = {"lower_step": [0.01, 0.2]}
    results = run(tmp_path, methods=methods, grid=grid, schedule="linear")
    plus, soba = results.comparisons[0].outcomes
    assert _effects.are_equal(plus.curves, plain.curves)
    assert (plus.trials, plus.step_sizes) == ([], (0, 0))
    assert plus.notes[1:] == ("`lower_step` had no effect", "does not use `schedule`")
    assert soba.trials
    assert "EF-SOBA+" not in (tmp_path / "tuning.csv").read_text()


# As version 0.13.0 wrote it, which also ran both values of the grid.
RELEASED = """
record.dbojax = "0.13.0"
task = "coefficients"
data = "digits"
samples = 200
features = 8
methods = ["ef_soba_plus+none"]
capacities = [1.0, 0.5, 0.25]
nodes = 4
partition = "label:0.8"
steps = 10
evaluations = 2
seeds = 1
controls = "none"
grid.lower_step = [0.01, 0.2]
"""


@pytest.mark.slow
def test_a_released_file_that_tunes_the_lower_step_of_a_plus_form_runs(tmp_path):
    (file := tmp_path / "released.toml").write_text(RELEASED)
    [outcome] = bench.run(*bench.read(file), out=tmp_path).comparisons[0].outcomes
    assert outcome.notes == ("needs no step sizes", "`lower_step` had no effect")
    assert outcome.mean("validation_loss") < outcome.untrained[0]["validation_loss"]
    [given], [saved] = map(bench.read, (file, tmp_path / "experiment.toml"))
    assert given.as_dict().items() <= saved.as_dict().items()  # with the defaults


def test_only_our_plus_forms_lose_their_lower_step():
    def free(setting, lower_step=0.1):
        return own(setting)

    methods = "ef_soba_plus:lower_step=0.3", bench.Method("free", free, tuned=())
    experiment = toys.experiment(methods=methods, grid={"lower_step": [0.1, 0.2]})
    [job] = running.jobs_of(experiment)
    assert [plan.example for plan in job.plans.values()] == [{}, {"lower_step": 0.1}]


@pytest.mark.slow
def test_a_sweep_over_graphs_reuses_runs_and_gives_a_server_no_graph(tmp_path):
    names = "d_soba+top_k:0.5", "ef_soba", "serving"
    options = {"methods": [*names[:2], serving], "out": tmp_path}
    options["step_sizes"] = dict.fromkeys(names, (0.05, 0.1))
    assert run(**options).computed == 3
    assert "consensus step 0.3, not tuned" in (tmp_path / "summary.md").read_text()
    results = run(**options, sweep={"graph": ["ring", "complete"]})
    assert results.computed == 2  # a user's function might read the graph
    rows = rows_of(results)
    assert [row["graph"] for row in rows] == ["ring", "complete", "any", "any"]
    server = "uses a server, not the graph"
    assert [server in row["notes"] for row in rows] == [False, False, True, True]
    assert "no effect" not in str(rows)
    for name in "summary.md", "summary.tex", "report.html":  # it stands once
        assert (tmp_path / name).read_text().lower().count(server) == 1

    def legend(figure):
        return figure.axes[0].get_legend_handles_labels()[1]

    for name in "curves", "sweep":
        marked = [label.endswith("(server)") for label in legend(results.figure(name))]
        assert marked == [False, True, True]
    assert legend(bench.plot(tmp_path, "validation_loss")) == [
        "D-SOBA, top 50 %, ring",
        "D-SOBA, top 50 %, complete",
        "EF-SOBA, random 10 %, any graph",
        "serving, any graph",
    ]


def test_the_tuning_of_a_server_names_no_graph():
    options = {
        "grid": {"upper_step": [0.02, 0.05]},
        "sweep": {"graph": ["ring", "star"]},
    }
    results = run(methods=["d_soba:lower_step=0.1", "soba:lower_step=0.1"], **options)
    [(_, table)] = choices.captioned(results.comparisons)
    names = ["D-SOBA, lower step 0.1, ring", "SOBA, lower step 0.1"]
    assert [row[0] for row in table[1:]] == [*names, "D-SOBA, lower step 0.1, star"]
    titles = [ax.get_title() for ax in results.figure("tuning").axes]
    assert ["ring" in each or "star" in each for each in titles] == [True, False, True]


def test_the_captions_say_what_was_tuned_and_rows_stand_once():
    results = run(
        methods=["d_soba", "d_soba:linear_step=0.05"],
        messages="sign",
        grid={"linear_step": [0.01, 0.1]},
        tune=12,
        controls="first",
    )
    said = "only step sizes and gamma (by bracketing) and linear_step (on a grid),"
    assert said in tables.caption(*results.comparisons)
    given = ["`linear_step` is given" in r["notes"] for r in rows_of(results)]
    assert given == [False, True, False]
    [(caption, table)] = choices.captioned(results.comparisons)
    assert "seeds of the results, not of the tuning. Gamma is the consensus" in caption
    assert [row[1].startswith("lower ") for row in table[1:]] == [False, False, True]
    drawn = results.figure("tuning")
    drawn.draw_without_rendering()
    assert any("best over" in ax.get_ylabel() for ax in drawn.axes)
    assert not any(ax.yaxis.get_offset_text().get_text() for ax in drawn.axes)


def test_the_table_of_the_tuning_names_only_swept_values_with_an_effect():
    results = run(
        methods=[own], tune=1, sweep={"unused": [1.0, 2.0], "scale": [0.5, 1.0, 2.0]}
    )
    [(caption, table)] = choices.captioned(results.comparisons)
    names = ["own, scale 0.5", "own, scale 1.0 or scale 2.0"]
    assert [row[0] for row in table[1:]] == names
    assert "Gamma" not in caption


def test_a_searched_keyword_that_the_only_row_sets_has_a_note():
    results = run(methods=[f"mdbo{SIZES}:terms=2"], search=["terms"])
    assert results.comparisons[0].outcomes[0].notes == ("`terms` is given, not tuned",)


def test_the_store_separates_only_the_options_that_a_row_reads():
    def groups(**options):
        methods = "d_soba+sign", "ef_soba", "c2dfb_plus"
        experiment = toys.experiment(methods=methods, **options)
        return [*comparing.groups_of(experiment).values()]

    def changed(**options):
        return [a != b for a, b in zip(groups(), groups(**options), strict=True)]

    assert changed(graph="ring") == changed(capacities=[1.0]) == [False] * 3
    assert changed(graph="torus") == [True, False, True]
    assert changed(gamma=0.5) == [True, False, False]
    assert changed(schedule="linear") == [True, True, False]


def test_a_caption_gives_limits_on_the_data_as_limits():
    experiment = bench.Experiment(
        task="classification", model="linear", methods=["amsgrad:lower_step=0.1"],
        nodes=2, partition="iid", samples=5000, features=500, steps=1, seeds=1,
    )  # fmt: skip
    caption = tables.caption(*running.compare([experiment]).comparisons)
    assert "(at most 5000 examples, at most 500 features)" in caption


def test_a_task_without_a_test_score_is_ranked_by_the_score_of_its_tuning():
    norm, grid = "true_hypergradient_norm", {"upper_step": [0.05, 0.1]}
    results = run(methods=["soba:lower_step=0.2"], grid=grid, tune_by=norm)
    assert results.comparisons[0].score == norm
    assert "hypergradient" in results.figure("curves").axes[0].get_ylabel()
    assert [*rows_of(results)[0]][1] == "true hypergradient norm"

    def scores(**options):
        experiment = toys.experiment(**{"task": toys.pull(3)} | options)
        return {job.main_score for job in running.jobs_of(experiment)}

    assert scores(tune_by=norm, sweep={"steps": [5, 9]}) == {norm}
    assert scores(tune_by=norm, goal=9.0) == {"validation_loss"}
    assert scores(sweep={"tune_by": [norm, "true_loss"]}) == {"validation_loss"}
    assert scores(tune_by=norm, task=toys.ridge) == {"test_loss"}
