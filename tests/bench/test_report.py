"""Tables, figures and the page, from curves that are written here."""

import csv
import dataclasses
import html
import itertools
import math
import os
import re
import shutil
import subprocess

import pytest

from dbojax import bench
from dbojax.bench import directory, report
from dbojax.bench._link import parsed
from dbojax.bench._outcomes import on_link
from dbojax.bench.report import figures, formats, tables
from tests.bench.toys import outcome

NAME, NAN = "=1+$x_1$ </script><b>& 5%", math.nan
COMPARISON = bench.Comparison(
    bench.Experiment(title=NAME),
    "digits",
    "no tuning",
    [
        outcome(NAME, [0.5, 0.9, 0.8], [0.5, 0.9, 1.0]),
        outcome("shaky", [0.4, NAN], [0.4, 0.5, 0.7], notes=("at an edge",)),
        outcome("lost", [NAN], [NAN]),
        outcome(f"frozen {NAME}", [0.3, 0.4, 0.6], [0.3, 0.4, 0.7]),
    ],
)
RESULTS = bench.Results([COMPARISON], {"jax": "1"})
TWELVE = [
    ["method", *["true hypergradient norm"] * 11],
    ["my_compressed_gradient_tracking", *["-1.113 ± 0.01"] * 11],
]


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    with directory.claimed(tmp_path_factory.mktemp("report")) as claimed:
        report.write(RESULTS, claimed)
    return claimed.path


def test_the_table_keeps_broken_seeds_and_gains_need_a_rows_own_control():
    header, *rows = tables.cells(COMPARISON)
    good, shaky, lost, _ = (dict(zip(header, row, strict=True)) for row in rows)
    assert (good["test accuracy (%)"], good["worst seed"]) == ("90 ± 14", "80")
    assert (good["gain"], shaky["gain"]) == ("+25 ± 7", "")
    assert (good["MB"], good["MB per link"], good["MB to 88.2 %"]) == ("3", "0.15", "2")
    assert (shaky["test accuracy (%)"], shaky["MB to 88.2 %"]) == ("40 ± 42", "never")
    assert shaky["notes"] == "1 of 2 seeds diverged; at an edge"
    assert lost["test accuracy (%)"] == lost["worst seed"] == "diverged"
    assert "(b) at an edge" in str(RESULTS)
    assert "seconds" not in str(RESULTS)


def test_figures_have_truetype_fonts_and_legends_beside_the_curves(out):
    assert b"/Type3" not in (out / "curves.pdf").read_bytes()
    assert b"/FontFile2" in (out / "curves.pdf").read_bytes()
    own = [lambda ax: ax.plot([0, 1], label="a"), lambda ax: ax.plot([1], label="b")]
    for drawn in RESULTS.figure(), figures.sheet(own):
        drawn.draw_without_rendering()
        legends = [*drawn.legends, *filter(None, (a.get_legend() for a in drawn.axes))]
        assert legends
        for legend, ax in itertools.product(legends, drawn.axes):
            assert not legend.get_window_extent().overlaps(ax.get_window_extent())


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs LaTeX with booktabs")
@pytest.mark.parametrize("size", [10, 11])
def test_latex_tables_fit_the_text_block(size, tmp_path):
    long = "C²DFB with compressed x, ADAPTIVE STEPS, penalty 100, block top 20 %"
    wide = [
        ["method", *["squared gradient norm"] * 5],
        [long, *["(1.5 ± 0.4)e-17"] * 5],
    ]
    word = [["method", "MB"], ["W" * 80, "-1"]]
    signed = [["method", *["gain"] * 11], ["SOBA", *["-0.57 ± 0.1"] * 11]]
    body = RESULTS.to_latex() + "".join(
        formats.as_latex(cells, "/a_path" * 30)
        for cells in (wide, word, signed, TWELVE)
    )
    (tmp_path / "a.tex").write_text(
        rf"\documentclass[{size}pt]{{article}}\usepackage{{booktabs,graphicx}}"
        rf"\setlength{{\textwidth}}{{5.5in}}\begin{{document}}{body}\end{{document}}",
        "utf-8",
    )
    command = ["pdflatex", "-halt-on-error", "-no-shell-escape", "a.tex"]
    log = subprocess.check_output(command, cwd=tmp_path, errors="replace", timeout=120)
    assert "Output written" in log
    assert "Overfull" not in log
    source = (tmp_path / "a.tex").read_text("utf-8")
    (tmp_path / "a.tex").write_text(source.replace(",graphicx", ""), "utf-8")
    subprocess.check_output(command, cwd=tmp_path, timeout=120)  # older documents


def test_latex_wraps_cells_at_spaces_before_it_breaks_a_word():
    table = [["method", *"abcdefg"], ["Regularization", *["1.113 ± 0.010"] * 7]]
    text = formats.as_latex(table, "")
    assert "parbox" in text
    assert "Regularization" in text
    assert r"\ifdim\width>\linewidth" in text  # the line may be shorter than ours


def test_a_scaled_latex_table_wraps_its_numbers_only_if_it_would_be_tiny():
    table = [
        ["method", *"abcdefghijkl"],
        ["SOBA", *["1.07 ± 0.06"] * 6, *["0.499"] * 6],
    ]
    assert r"$\pm$~" not in formats.as_latex(table, "")
    assert r"$\pm$~" in formats.as_latex(TWELVE, "")
    assert r"\label{tab:1-x-1-script-b-5-1}" in RESULTS.to_latex()


def test_a_wide_latex_table_is_scaled_and_keeps_its_words():
    text = formats.as_latex(TWELVE, "Task classification:decoys=3:noise=0.5.")
    assert text.count("hypergradient") == 11
    assert r"my\_compressed\_gradient\_tracking" in text
    assert r"classification:\allowbreak{}decoys=\allowbreak{}3:" in text
    assert "allowbreak" not in text.partition("resizebox")[2] != ""
    assert "graphicx" in RESULTS.to_latex().splitlines()[0]


def test_a_latex_caption_names_the_systems_that_are_our_formulations():
    def caption(*rows):
        outcomes = [
            dataclasses.replace(outcome(name, [0.5, 0.9]), label=label)
            for name, label in rows
        ]
        comparison = dataclasses.replace(COMPARISON, outcomes=outcomes)
        return bench.Results([comparison], {}).to_latex()

    others = ("c2dfb_plus", "C²DFB+"), ("soba", "SOBA"), ("rabo", "rabo")  # a user's
    assert "formulation" not in caption(*others)
    text = caption(
        *others,
        ("ef_soba+ternary", "EF-SOBA, ternary"),
        ("ef_soba:rounds=2", "EF-SOBA, rounds=2"),
        ("rafbo_full", "RAFBO, full size"),
    )
    assert "For EF-SOBA, RAFBO, this tests dbojax's formulation" in text


def test_names_stay_text_in_all_files(out):
    assert {path.name for path in out.iterdir()} == {
        *report.names(False, False),
        "untrained.csv",
        "finished",
    }
    with open(out / "results.csv", encoding="utf-8", newline="") as file:
        first = next(csv.DictReader(file))
    assert (first["method"], first["test_accuracy"]) == (f"'{NAME}", "0.5")
    latex = r"=1+\$x\_1\$ \textless{}/script\textgreater{}\textless{}b\textgreater{}\&"
    assert latex + r" 5\%" in (out / "summary.tex").read_text("utf-8")
    assert r"| =1+\$x_1\$ \</script\>" in (out / "summary.md").read_text("utf-8")
    page = (out / "report.html").read_text("utf-8")
    assert "<b>" not in page
    assert page.count("</script>") == 2


@pytest.mark.skipif(not shutil.which("chromium"), reason="needs Chromium on the PATH")
def test_a_browser_switches_the_axes(out, tmp_path):
    switch = "<script>form.x.value = 'rounds'; form.onchange()</script>"
    page = tmp_path / "report.html"
    page.write_text((out / "report.html").read_text("utf-8") + switch, "utf-8")
    quiet = "gpu", "quic", "background-networking", "component-update", "sync"
    flags = ["--headless", "--no-first-run", *(f"--disable-{name}" for name in quiet)]
    flags += ["--no-sandbox"] * (hasattr(os, "geteuid") and os.geteuid() == 0)
    flags += [
        f"--user-data-dir={tmp_path}/profile",
        "--host-resolver-rules=MAP * ~NOTFOUND",
    ]
    command = ["chromium", *flags, "--dump-dom", page.as_uri()]
    dom = subprocess.check_output(command, encoding="utf-8", timeout=120)
    assert ">communication rounds</text>" in dom
    assert html.unescape(re.search(r"</span>(.*?)</li>", dom)[1]) == NAME
    assert len(re.findall(r'<polyline points="\d', dom)) == 4


@pytest.mark.parametrize("goal", [0.85, 85])
def test_a_lucky_seed_gives_a_row_no_cost(goal):
    rows = [outcome("uneven", [0.5, 0.8, 0.8], [0.5, 0.9, 1.0])]
    header, row = tables.cells(
        dataclasses.replace(COMPARISON, outcomes=rows, goal=goal)
    )
    assert row[header.index("MB to 85 %")] == "never"


def losses(*rows, **fields):
    outcomes = [outcome(n, *runs, score="test_loss", start=4.0) for n, *runs in rows]
    return dataclasses.replace(COMPARISON, outcomes=outcomes, **fields)


@pytest.mark.parametrize(("second", "goal"), [(1.1195, "1.119"), (1.13, "1.12")])
def test_the_costs_to_a_goal_are_those_of_the_written_number(second, goal):
    comparison = losses(("a", [2, second, 1.0]), goal=1.1191)
    header, row = tables.cells(comparison)
    assert row[header.index(f"MB to {goal}")] == "3"
    assert "first evaluation" in tables.legend(comparison)


def test_a_note_has_the_bytes_of_unequal_seeds_and_an_overspent_budget():
    def note(budget, *ends):
        experiment = bench.Experiment(budget=budget)
        comparison = losses(("a", *[[2, 1]] * len(ends)), experiment=experiment)
        for curve, end in zip(comparison.outcomes[0].curves, ends, strict=True):
            curve["total_megabytes"] = [end / 2, end]
        return dict(zip(*tables.cells(comparison), strict=True)).get("notes")

    spread = "costs are medians: its seeds sent 0.475 to 0.52 MB"
    assert note(None, 0.52, 0.475, 0.48) == note("rounds:2", 0.52, 0.475) == spread
    over = "a seed spent 104 % of the budget"
    assert note("megabytes:0.5", 0.52, 0.475) == f"{spread}, and {over}"
    assert note("megabytes:0.5", 0.52) == over
    assert note("megabytes:0.5", 0.5, 0.5) is None


def test_a_sweep_explains_varies_and_its_figures_show_no_artifacts():
    sweep, same = bench.Experiment(sweep={"k": [1, 2]}), ("a", [3, 2], [3, 2.5])
    group = [
        losses(same, ("b", [0.2, end], [0.2, 0.1]), sweep=sweep, swept={"k": k})
        for k, end in ((1, 0.1), (2, 0.9))
    ]
    assert "Varies:" in tables.legend(*group)
    assert "Varies:" not in tables.legend(group[0])
    results = bench.Results(group, {})
    assert results.figure("sweep").axes[1].get_ylim()[0] == 0
    [ax] = bench.plot(results, "test_loss_gap").axes
    assert ax.get_yscale() == "log"
    corners = [p.vertices[:, 1].min() for c in ax.collections for p in c.get_paths()]
    assert 0 < min(corners) < ax.get_ylim()[0]


def test_with_a_link_each_cost_has_a_column_of_panels():
    row = outcome("one", [0.5, 0.8, 0.8])
    row.curves[0].update(rounds=[1, 2, 3])
    one = dataclasses.replace(
        COMPARISON, experiment=bench.Experiment(nodes=4), outcomes=[row]
    )
    axes = bench.Results([on_link(one, parsed("1mbit"))] * 3, {}).figure().axes
    places = {("MB" in ax.get_xlabel(), ax.get_subplotspec().colspan[0]) for ax in axes}
    assert places == {(True, 0), (False, 1)}
