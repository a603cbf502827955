"""A table that goes into a paper: true cells, short captions, and a cost up front."""

import csv
import dataclasses
import math
import re
import shutil
import subprocess

import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench, cli
from dbojax.bench import _costs, command, directory, report, running, statistics
from dbojax.bench.report import files, formats, stored, tables
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device")
SCORE = "test_accuracy"


def table(*rows, **fields):
    return bench.Comparison(
        bench.Experiment(), "digits", "no tuning", [*rows], **fields
    )


def column(comparison, start):
    columns = zip(*tables.cells(comparison), strict=True)
    return next(cells for name, *cells in columns if name.startswith(start))


def test_a_method_that_is_worse_everywhere_never_costs_less():
    rng = np.random.default_rng(0)
    for _ in range(150):
        good = rng.uniform(0.2, 1, (rng.integers(1, 6), 4))
        good = np.sort(good) if rng.random() < 0.5 else good
        bad = good - rng.uniform(0, rng.choice([0.01, 0.2]), good.shape)
        rows = toys.outcome("good", *good), toys.outcome("bad", *bad)
        goal = rng.choice([None, bad[:, -1].mean(), rng.uniform(0.2, 1)])
        cells = column(table(*rows, goal=goal), "MB to")
        fast, slow = (float(c.split()[0].replace("never", "inf")) for c in cells)
        assert fast <= slow


def test_a_gain_within_the_noise_has_a_note_and_sets_no_goal():
    def row(name, *ends):
        return toys.outcome(name, *([0.5, end] for end in ends))

    ours = row("ours", 0.677, 0.678, 0.679)
    rows = ours, row("rival", *[0.67] * 3), row("frozen ours", 0.6775, 0.678, 0.6782)
    assert table(*rows).target == pytest.approx(0.98 * 0.678)
    assert column(table(*rows), "notes")[0] == "not clearly better than with x frozen"
    assert "notes" not in tables.cells(table(ours, row("frozen ours", *[0.6] * 3)))[0]


def test_two_methods_reach_the_default_goal():
    rows = [toys.outcome(f"{end}", [0.3, end]) for end in (0.9, 0.8, 0.5)]
    assert table(*rows).target == pytest.approx(0.98 * 0.8)
    assert column(table(*rows), "MB to") == ["2", "2", "never"]
    broken = toys.outcome("broken", [math.nan])
    assert statistics.default_goal([rows[0], broken], SCORE) == pytest.approx(0.882)


def test_rounding_does_not_decide_who_reaches_a_goal():
    low, high = np.float32(50 / 60), np.nextafter(np.float32(50 / 60), 1)
    rows = toys.outcome("low", [low, 0.9]), toys.outcome("high", [high, 0.9])
    comparison = table(*rows, goal=float(high))
    assert column(comparison, "MB to 83.3 %") == ["1", "1"]


def test_the_legend_says_that_half_of_the_seeds_are_too_few():
    comparison = table(toys.outcome("half", [0.5, 0.9], [0.5, 0.6]), goal=0.8)
    assert column(comparison, "MB to") == ["never"]
    assert "Never: at most half of the seeds" in tables.legend(comparison)


def test_each_of_many_notes_has_its_own_mark():
    cells = [["method", "notes"], *([f"m{k}", f"note {k}"] for k in range(120))]
    _, marks, notes = formats.footnoted(cells)
    assert [notes[mark] for mark in marks[1:]] == [row[1] for row in cells[1:]]


@pytest.mark.parametrize(
    "lines",
    [
        ["500,0.5", '"1,000",1.125', '"1,500",inf'],
        ['500,"0,5"', '1.000,"1,125"', "1.500,inf"],
        ["500;0,5", "1.000;1,125", "1.500;inf"],
        ["500,5e-01", "1000,1.125", "1500,inf"],
    ],
)
def test_results_keep_their_numbers_in_a_spreadsheet(lines, tmp_path):
    rows = ["experiment,method,seed,step,loss", *(f"a,m,0,{line}" for line in lines)]
    if ";" in lines[0]:
        rows = [row.replace(",", ";", 3 if k else 4) for k, row in enumerate(rows)]
    (tmp_path / "results.csv").write_text("\n".join(rows))
    found = [(row["step"], row["loss"]) for row in stored.rows_of(tmp_path)[0]]
    assert found == [(500, 0.5), (1000, 1.125), (1500, math.inf)]
    (tmp_path / "results.csv").write_text("\n".join(rows).replace("inf", "low"))
    with pytest.raises(ValueError, match="line 4: column 'loss' holds 'low'"):
        stored.rows_of(tmp_path)


def test_an_upgrade_keeps_the_earlier_tables_once(tmp_path, monkeypatch):
    def write(content):
        for name in "a.md", "b.md":  # as if it were killed between them
            with directory.claimed(tmp_path, [name]) as claimed:
                claimed.write(name, content)

    write("old")
    monkeypatch.setattr(dbo, "__version__", "99.0")
    write("new")
    write("newer")
    assert [p.read_text() for p in (tmp_path / "earlier").iterdir()] == ["old"] * 2


def swept(budget=None):
    graphs = "ring", "erdos_renyi:0.4"
    sweep = bench.Experiment(
        task="word_coefficients", sweep={"graph": graphs}, budget=budget
    )
    rows = [
        toys.outcome("Ours (λ=0.1)", [0.5, 0.9], [0.5, 0.8], notes=("no `gamma`",)),
        toys.outcome("β₁ ≤ 0.9, 中", [0.1, 0.1], [0.1, 0.1]),
    ]
    one = table(*rows, sweep=sweep, remarks=("Some more words. " * 30 + "End.",))
    one = dataclasses.replace(one, experiment=sweep)
    return bench.Results(
        [dataclasses.replace(one, swept={"graph": g}) for g in graphs], {}
    )


def captions(text):
    return [line.split() for line in re.findall(r"\\caption\{(.*)\}\n", text)]


def test_latex_has_a_short_caption_and_a_paragraph_with_the_rest():
    text = swept().to_latex()
    [caption], paragraph = captions(text), text.partition(r"\end{table}")[2]
    assert len(caption) <= 60
    assert "higher is better." in " ".join(caption)
    assert all(each in paragraph for each in ("End.", "no tuning", "Mean model:"))
    assert all(each in text for each in ("mean model", r"\lambda", r"\texttt{gamma}"))
    assert text.isascii()
    assert not re.search(r"erdos|label:|word\\_|--steps", text)
    for long in "Five words in a sentence. " * 20, "word " * 100:
        text = report.latex_file([(long, [["method"], ["a"]])], {})
        assert len(captions(text)[0]) == 60
        assert text.count(long[:4]) == long.count(long[:4])


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs LaTeX with booktabs")
def test_pdflatex_takes_any_label(tmp_path):
    start = r"\documentclass{article}\usepackage{booktabs,graphicx}\begin{document}"
    text = start + swept().to_latex() + r"\end{document}"
    (tmp_path / "a.tex").write_text(text, "utf-8")
    words = ["pdflatex", "-halt-on-error", "-no-shell-escape", "a.tex"]
    subprocess.check_output(words, cwd=tmp_path, timeout=120)


def test_figures_join_no_categories_plot_no_budget_and_mark_a_linear_part():
    assert len(swept().figure("sweep").axes) == 2
    [ax] = swept("megabytes:2").figure("sweep").axes
    for own in ax, *bench.plot(swept(), SCORE, "graph").axes:
        assert {line.get_linestyle() for line in own.lines} == {"None"}
    assert ax.get_xticklabels()[1].get_text() == "Erdős–Rényi (0.4)"
    assert "linear where shaded" in swept().figure().axes[0].get_xlabel()


@pytest.mark.parametrize("tune", [1, 3, 8])
def test_a_caption_calls_tuned_what_varies_in_the_trials(tune):
    fields = {"task": toys.pull(4), "methods": ["d_soba"], "messages": "sign"}
    fields |= {"tune": tune, "controls": "first", "seeds": 1, "jobs": 1}
    results = running.compare([toys.experiment(**fields)])
    text = files._csv(files._trials(results), []).decode()
    trials, varied = [*csv.DictReader(text.splitlines())], []
    for method in dict.fromkeys(row["method"] for row in trials):
        own = [row for row in trials if row["method"] == method]
        names = "upper_step", "lower_step", "gamma"
        varied.append({name for name in names if len({r[name] for r in own}) > 1})
    said = results.comparisons[0].tuning.replace("step sizes", "upper_step lower_step")
    assert {*re.findall(r"\w+_step|gamma", said)} == varied[0] | varied[1]
    assert varied[0] - {"upper_step"} == varied[1]


def test_a_dry_run_prints_the_cost_and_touches_nothing(tmp_path, monkeypatch, capsys):
    experiment = toys.experiment(tune=7, jobs=1)
    monkeypatch.setattr(command, "cache_compilations", lambda: None)
    monkeypatch.setattr(command, "experiments_of", lambda flags: [experiment])
    assert (
        cli.main(["bench", "--dry-run", "--fresh", "--out", str(tmp_path / "out")]) == 0
    )
    wanted = r"about 9 runs.*roughly [\d.]+ minutes and 1.0 GiB"
    assert re.search(wanted, capsys.readouterr().out, re.DOTALL)
    assert not [*tmp_path.iterdir()]


def test_a_resumed_run_is_not_timed_again(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_costs, "_LONG", 0)
    for resume, is_timed in (True, True), (True, False), (False, True):
        bench.run(toys.experiment(), out=tmp_path, resume=resume)
        assert ("Estimated cost" in capsys.readouterr().out) == is_timed


@pytest.mark.parametrize("progress", [None, False])
def test_a_long_run_tells_its_cost_and_progress_to_a_log(progress, monkeypatch, capsys):
    assert not _costs.is_long([*running.jobs_of(toys.experiment())])
    assert _costs.is_long([*running.jobs_of(toys.experiment(steps=10**9))])
    monkeypatch.setattr(_costs, "_LONG", 0)
    bench.run(toys.experiment(), progress=progress)
    out, log = capsys.readouterr()
    assert ("Estimated cost" in out) == ("40/40 steps" in log) == (progress is None)
