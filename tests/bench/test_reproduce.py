"""The frame of `dbojax reproduce`, on a small paper."""

import contextlib
import dataclasses
import functools
import io
import itertools
import re
from pathlib import Path
from unittest import mock

import pytest

from dbojax import cli
from dbojax.bench import Experiment, command, papers
from dbojax.bench.engine import training
from dbojax.bench.papers import reproducing
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Measurement,
    Paper,
    Table,
)
from dbojax.bench.report import figures, tables
from dbojax.data import catalog
from tests.bench import toys

CALLS = []
RESULTS = Path(__file__).parents[2] / "benchmarks/results"


def squares(count):
    CALLS.append(count)
    return tuple(k * k for k in range(count))


def parts(size):
    digits = Experiment(
        task="classification",
        model="linear",
        methods=("amsgrad",),
        nodes=1,
        partition="iid",
        steps=20,
        evaluations=2,
        seeds=1,
        tune=2,
        step_sizes={"amsgrad": (0, 0.123)},
    )
    count = {"short": 2, "default": 3, "full": 4}[size]
    return {"digits": digits, "squares": Measurement(squares, {"count": count})}


def report(results):
    digits, last = results["digits"], results["squares"][-1]
    yield Table.of(digits)
    yield Figure("toy", "Accuracy.", [functools.partial(figures.draw, digits)])
    yield Claim("Squares reach 4", last >= 4, f"The last is {last}.", "Too few.")


TOY = Paper("toy", "A toy", "Nobody", parts, report)


@pytest.fixture
def reproduce(monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(papers.PAPERS, "toy", TOY)
    monkeypatch.setattr(command, "cache_compilations", lambda: None)
    CALLS.clear()

    def main(*flags):
        status = cli.main(["reproduce", "toy", "--out", str(tmp_path), *flags])
        return status, "".join(capsys.readouterr())

    return main


def test_verdicts_follow_the_results_and_finished_parts_resume(reproduce, tmp_path):
    status, text = reproduce("--short")
    assert status == 0
    assert "NOT REPRODUCED: Squares reach 4. The last is 1. Too few." in text
    assert "stored step sizes, from 2 tries" in " ".join(text.split())
    assert "0.123" in (tmp_path / "toy.md").read_text("utf-8")
    assert reproduce("--only", "squares") == (0, "[0, 1, 4]\n")
    assert "\nREPRODUCED" in reproduce()[1]
    assert CALLS == [2, 3, 3]
    page = (tmp_path / "toy.md").read_text("utf-8")
    assert "| Squares reach 4 | reproduced | The last is 4. |" in page
    assert "![Accuracy.](toy.png)" in page
    assert (tmp_path / "toy.png").exists()
    assert (tmp_path / "digits" / "results.csv").exists()
    assert "0.123" not in reproduce("--only", "digits", "--tune")[1]
    text = reproduce("--full", "--compile")[1]
    assert "digits: compiled" in text
    assert re.search(r"AMSGrad: step [\d.]+ MB, \S+ operations; scores [\d.]+ MB", text)
    assert CALLS == [2, 3, 3]


def test_optional_parts_run_only_by_name_and_differences_follow_the_verdicts(
    reproduce, monkeypatch, tmp_path
):
    both = {f"to-{n}": Measurement(squares, {"count": n}) for n in (2, 3)}
    said = (
        Difference("It is small."),
        Claim("It runs", True, "Seen."),
        Difference("Very."),
    )
    paper = Paper("toy", "A toy", "Nobody", lambda size: both, lambda _: said, ["to-3"])
    monkeypatch.setitem(papers.PAPERS, "toy", paper)
    differences = "\n\nHow our setting differs: It is small. Very."
    assert f"Seen.{differences}" in reproduce()[1]
    assert f"Seen. |{differences}" in (tmp_path / "toy.md").read_text("utf-8")
    assert CALLS == [2]
    assert reproduce("--only", "to-3") == (0, "[0, 1, 4]\n")


def test_long_parts_run_on_request(reproduce, monkeypatch, tmp_path):
    both = {f"to-{n}": Measurement(squares, {"count": n}) for n in (2, 3)}
    paper = TOY._replace(parts=lambda size: both, report=lambda _: [], long=["to-3"])
    monkeypatch.setitem(papers.PAPERS, "toy", paper)
    assert "`--long` runs further" in reproduce()[1]
    assert "`--long`" not in reproduce("--long")[1]
    assert CALLS == [2, 2, 3]
    assert "reproduce toy --long" in (tmp_path / "toy.md").read_text("utf-8")


def test_the_full_size_says_what_it_lacks_and_costs_before_it_starts(
    reproduce, monkeypatch
):
    monkeypatch.setitem(papers.PAPERS, "toy", TOY._replace(full="It lacks cubes. " * 9))
    monkeypatch.setattr(reproducing, "_run", mock.Mock(side_effect=ValueError("start")))
    # Each reading of the clock adds a minute: 20 steps and 2 evaluations take 22.
    clock = mock.Mock(perf_counter=itertools.count(0, 60).__next__)
    monkeypatch.setattr(training, "time", clock)
    text = reproduce("--full", "--tune")[1]
    wanted = r"lacks cubes.*digits: about 3 runs, 66.0 minutes.*roughly 66\.\d.*start"
    assert re.search(wanted, text, re.DOTALL), text
    assert "\\n" not in text


def test_stored_step_sizes_stand_for_the_whole_search():
    stored = {"soba": (1.0, 0.1, {"linear_step": 0.123})}
    grid = {"upper_step": [2.0], "lower_step": [0.05], "clip": [8.0, 9.0]}
    part = toys.experiment(
        methods=["soba"], step_sizes=stored, tune=3, search=["linear_step"], grid=grid
    )
    given, tuned = (
        reproducing.run_part("p", part, None, tune=t) for t in (False, True)
    )
    assert not given.outcomes[0].trials
    assert Table.brief(given).cells[1][2] == "1, 0.1, linear_step 0.123"
    assert tuned.outcomes[0].step_sizes == (2.0, 0.05)
    assert tuned.outcomes[0].keywords.keys() == {"clip", "linear_step"}


def test_files_of_others_and_unknown_parts_are_refused(reproduce, tmp_path):
    (tmp_path / "toy.md").write_text("notes")
    status, text = reproduce()
    assert status == 2
    assert "holds toy.md" in text
    assert (tmp_path / "toy.md").read_text() == "notes"
    assert not CALLS
    assert "one of digits, squares" in reproduce("--only", "cubes")[1]
    with pytest.raises(ValueError, match="`size` must be one of"):
        papers.reproduce(TOY, "long")


@pytest.mark.parametrize(
    "last",
    [
        Experiment(data="a9a"),
        Experiment(task="logistic:source=a9a"),
        Experiment(sweep={"data": ("digits", "a9a")}),
        Measurement(squares, {"count": 2}, data="a9a"),
    ],
)
def test_data_are_missed_before_the_first_part_runs(last, monkeypatch):
    def unavailable():
        raise FileNotFoundError("a9a")

    monkeypatch.setitem(catalog.NAMED, "a9a", unavailable)
    both = {"first": Measurement(squares, {"count": 1}), "last": last}
    CALLS.clear()
    with pytest.raises(FileNotFoundError, match="a9a"):
        papers.reproduce(TOY._replace(parts=lambda size: both))
    assert not CALLS


@pytest.mark.parametrize("encoding", ["cp1252", "cp932", "ascii"])
def test_verdicts_are_printed_in_any_encoding(encoding, reproduce, monkeypatch):
    claim = Claim("Σ of C²DFB ≤ 中", True, "Seen.")
    paper = TOY._replace(parts=lambda size: {}, report=lambda results: [claim])
    monkeypatch.setitem(papers.PAPERS, "toy", paper)
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding)) as output:
        assert reproduce()[0] == 0
        output.seek(0)
        assert re.search(r"REPRODUCED: .* \\u2264 .*Seen", output.read())


PAPER = """
from dbojax.bench.papers import Claim, Measurement, Paper

def power(exponent):
    return lambda: 2**exponent

def parts(size):
    return {"small": Measurement(power(1)), "large": Measurement(power(EXPONENT))}

def report(results):
    yield Claim("It grows", results["large"] > results["small"], str(results))

PAPER = Paper("mine", "Mine", "Nobody", parts, report)
"""


def test_a_users_paper_keeps_the_results_of_closures_apart(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(command, "cache_compilations", lambda: None)
    for exponent, large in (3, 8), (4, 16):
        (tmp_path / "mine.py").write_text(f"EXPONENT = {exponent}{PAPER}")
        flags = f"reproduce {tmp_path}/mine.py:PAPER --out {tmp_path}/out"
        assert cli.main(flags.split()) == 0
        assert f"{{'small': 2, 'large': {large}}}" in capsys.readouterr().out


def test_a_measurement_follows_its_data_and_the_objects_that_it_holds(tmp_path):
    file = tmp_path / "rows.txt"
    setting = dataclasses.make_dataclass("Setting", ["factor"])(1)
    part = Measurement(lambda: setting.factor * len(file.read_text()), data=str(file))
    paper = Paper("one", "One", "Nobody", lambda size: {"a": part}, lambda results: [])
    for text, setting.factor in ("0 1:1", 1), ("0 1:11", 1), ("0 1:11", 2):
        file.write_text(text)
        found = papers.reproduce(paper, out=tmp_path / "out")
        assert found.results == {"a": setting.factor * len(text)}


def test_a_redefined_measurement_is_computed_again(tmp_path):
    notebook = {"__name__": "__main__"}

    def after(cell):
        exec(cell, notebook)
        part = papers.Measurement(notebook["measure"])
        return papers.reproducing.run_part("part", part, tmp_path)

    assert after("def measure(): return 1") == 1
    assert after("def measure(): return 2") == 2
    assert after("A = 3\ndef part(): return A\ndef measure(): return part()") == 3
    assert after("A = 4") == 4
    assert after("def part(): return sum(A for _ in 'ab')") == 8
    assert after("def part(): return sum(A for _ in 'abc')") == 12
    assert after("LOG = []\ndef measure(): LOG.append(1); return len(LOG)") == 1
    assert after("UNUSED = 1") == 2


def test_tables_on_the_work_of_others_say_what_they_test(tmp_path):
    def reproduction(paper):
        claims, table = [Claim("It wins", False, "No.")], Table("A", "B.", [["a", "b"]])
        return papers.Reproduction(paper, "default", {}, claims, [table], {})

    said = "our formulation at our sizes"
    for name, paper in [*papers.PAPERS.items(), ("toy", TOY)]:
        found, count = reproduction(paper), 0 if name in ("plus", "toy") else 2
        assert found.as_text().count(said) == found.as_markdown().count(said) == count
        if count:
            page = (RESULTS / f"{name}.md").read_text("utf-8")
            *headings, _ = re.findall("^## .*", page, re.M)  # without our own comment
            assert headings[0] in found.as_markdown()
            assert all(heading.endswith(said) for heading in headings)
    reproduction(papers.PAPERS["rabo"]).write(tmp_path)
    assert f"A: {said}. B." in (tmp_path / "rabo.tex").read_text("utf-8")


def test_a_table_says_what_to_do_about_a_collapsed_row():
    for end, is_advised in (0.1, True), (0.9, False):
        outcomes = [toys.outcome("soba", [0.1, end])]
        comparison = mock.Mock(score="test_accuracy", scores=(), outcomes=outcomes)
        with mock.patch.object(tables, "cells", return_value=[[]]):
            assert ("raise `--steps`" in tables.legend(comparison)) == is_advised
