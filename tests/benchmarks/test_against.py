"""The comparison of two versions finds harm, and only harm."""

import shutil

import numpy as np
import pytest

from benchmarks.against import __main__ as command
from benchmarks.against.programs import PROGRAMS
from benchmarks.against.training import Program
from benchmarks.against.verdict import harm, is_behind
from benchmarks.common import versions
from benchmarks.common.report import ROOT

USUAL = np.array([0.30, 0.31, 0.32, 0.33, 0.34])


def row(last):
    return {"first": [2.0] * 5, "last": last}


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (USUAL, USUAL + 0.03, ""),
        (USUAL, USUAL - 0.2, ""),
        (USUAL, USUAL + 0.05, "all seeds are worse"),
        (USUAL, [*USUAL[:4], 2.0], "some seeds are far worse"),
        (USUAL, [0.1] * 4 + [np.nan], "more seeds are not finite"),
        ([np.inf] * 5, [np.nan] * 5, ""),
        ([np.nan] * 5, USUAL, ""),
        ([1e-7] * 5, [1e-6] * 5, ""),
    ],
)
def test_the_verdict(before, after, reason):
    assert harm(row(before), row(after)) == reason


@pytest.mark.parametrize(
    ("rival", "own", "share", "expected"),
    [
        (USUAL, USUAL + 0.015, 0, False),
        (USUAL, USUAL + 0.017, 0, True),
        (USUAL, USUAL + 0.03, 0.1, False),
        (USUAL, [0.1] * 4 + [np.nan], 0, True),
        ([np.nan] * 2, USUAL, 0, False),
    ],
)
def test_the_verdict_of_the_yardstick(rival, own, share, expected):
    assert is_behind(rival, own, share) == expected


def test_other_seeds_alone_rarely_list_a_program():
    pairs = np.random.default_rng(0).normal(0.5, 0.1, (4000, 2, 5))
    assert np.mean([bool(harm(row(a), row(b))) for a, b in pairs]) < 0.01


def test_each_program_has_its_own_name():
    assert len({program.name for program in PROGRAMS}) == len(PROGRAMS)


@pytest.mark.slow
def test_each_version_runs_its_own_package_and_only_once(tmp_path, monkeypatch, capfd):
    bodies = {"idle": "optax.set_to_zero()", "raising": "1 / 0"}

    def checkout(commit, folder):
        shutil.copytree(ROOT / "dbojax", folder / "dbojax")
        with (folder / "dbojax/optim.py").open("a") as file:
            if body := bodies.get(commit):
                file.write(f"import optax\ncd_adam_plus = lambda *a, **k: {body}\n")
        return folder

    def run(*commits):
        options = "--system", "cd_adam_plus", "--out", str(tmp_path)
        return command.main([*commits, *options]), *capfd.readouterr()

    program = Program("cd_adam_plus", "digits", steps=20, rate=0.01)
    monkeypatch.setattr(command, "PROGRAMS", [PROGRAMS[0], program])
    monkeypatch.setattr(versions, "checkout", checkout)
    status, printed, progress = run("sound", "idle")
    assert (status, progress.count("1 of 1")) == (1, 2)
    assert f"| {program.name} | all seeds are worse |" in printed
    status, _, progress = run("idle")  # the working tree equals the sound version
    assert (status, progress.count("1 of 1")) == (0, 0)
    status, printed, _ = run("sound", "raising")
    assert status == 1
    assert "it raises an error" in printed
