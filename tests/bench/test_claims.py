"""The claims of all papers, on runs that are made up."""

import dataclasses
import functools
import math
import re
from typing import NamedTuple, get_args

import pytest

from dbojax import algorithms, federated, optim
from dbojax.bench import Comparison, Experiment, sweeps
from dbojax.bench.papers import PAPERS, _ratios, csoba
from dbojax.bench.papers.paper import Claim, Difference, Figure, Size, Table
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.report import figures
from tests.bench import toys

# By task: the main score, and its value before training, after a little, and at best.
SCORES = {
    "worker_quadratic": ("hypergradient_norm", 2.2, 1.5, 1e-5),
    "logistic": ("squared_gradient", 0.5, 0.3, 1e-9),
    "pde": ("coefficient_error", 900, 500, 0.1),
}
SCORES |= {
    "ridge": ("validation_loss", 1.0, 0.9, 0.01),
    "conditioned": ("validation_loss", 120, 100, 0.01),
    "characters": ("test_loss", 5.0, 4.0, 0.01),
}
ACCURACY = "test_accuracy", 0.05, 0.15, 0.99
# The rows that the claims are about. They always send a thousandth of the bytes.
OURS = "c2dfb", "ef_soba"
OURS += "c_soba", "cm_soba", "ef_soba+ternary", "EF-SOBA"
OURS += "CM-SOBA-MSC", "rabo", "rafbo", "fg2u", "fg2u_zo", "cd_adam"
OURS += "C²DFB", "EF-SOBA-MSC", "RABO", "RAFBO", "two phases"
SIZES = get_args(Size)


def task_of(point):
    return getattr(point.task, "__name__", point.task)


def is_at_equal_uploads(point):
    return point.task == "worker_quadratic" and point.tune


def is_ours(entry, point):
    identical = point.keywords.get("heterogeneity") == 0 or ":hetero" in task_of(point)
    if any(each.endswith("_plus") for each in map(str, point.methods)):
        return entry.name.endswith(("_plus", "_plus_tree"))
    if point.keywords.get("noise", 0) > 1:  # a control
        return False
    if is_at_equal_uploads(point):
        return entry.name.endswith("MSC")
    if "two phases" in point.step_sizes:
        return entry.name == "two phases"
    return entry.name in OURS or (entry.name == "C-SOBA" and identical)


@functools.cache
def rows_of(paper, size):
    """Return for each experiment its points, with their swept values and rows."""
    return {
        name: [(s, point, entries_of(point)) for s, point in sweeps.expanded(part)]
        for name, part in PAPERS[paper].parts(size).items()
        if isinstance(part, Experiment)
    }


class World(NamedTuple):
    """How made-up runs differ from those that a paper declares."""

    seeds: int | None = None
    steps: int | None = None
    factor: float = 1.0  # of all scores and measurements
    cost: float = 1e-3  # of our methods, relative to that of the others


DECLARED = World()


def comparison(swept, point, entries, ours, rivals, world):
    point = dataclasses.replace(
        point, seeds=world.seeds or point.seeds, steps=world.steps or point.steps
    )
    score, start, little, best = SCORES.get(task_of(point).partition(":")[0], ACCURACY)
    if "cd_adam_plus" in point.methods and score == "squared_gradient":
        best = 1e-13
    fair = 0.9 if score == "test_accuracy" else math.sqrt(best * little)
    ends = {
        "diverged": math.nan,
        "untrained": start,
        "never arriving": little,
        "never arriving, but ahead": (start + 11 * little) / 10 - start / 5,
        "fair": fair * (1 if score == "test_accuracy" else 10),
        "best": best,
    }
    outcomes = []
    for entry in entries:
        own = is_ours(entry, point)
        kind = ours if own else rivals
        end = world.factor ** (1 if own else 0.5) * ends[kind]
        if kind == "best":  # RABO's rate
            end /= swept.get("coverage", 1) * swept.get("steps", 1)
        runs = [[end] * 12] * point.seeds
        cost = (world.cost if own or is_at_equal_uploads(point) else 1) / point.nodes
        made = toys.outcome(
            entry.name,
            *runs,
            score=score,
            start=world.factor**2 * start,
            megabytes=cost,
        )
        others = {
            "real_accuracy": 0.4 * world.factor,
            "unread_accuracy": 0.1,
            "error_of_x": (0.01 if kind == "best" else 0.9) * world.factor,
            "examples": [[0.0] * 784],
        }
        for curve in made.curves:
            curve |= {name: [value] * 12 for name, value in others.items()}
            if score != "validation_loss":
                curve["validation_loss"] = [
                    v * world.factor for v in curve["validation_loss"]
                ]
        outcomes.append(
            dataclasses.replace(
                made,
                untrained=[made.untrained[0] | others | {"error_of_x": world.factor}]
                * len(runs),
            )
        )
    return Comparison(point, "made up", "no tuning", outcomes, score, swept=swept)


def measured(name, value, seeds):
    """Return a measurement; a broken one has zeros or NaN."""
    if name == "memory":
        rows = {"(FG)²U": [value, value], "reverse mode": [value, 9 * value]}
        return {"depths": [6, 96], "directions": 8, "rows": rows}
    if name == "fg2u-memory":
        rows = {"(FG)²U+": [value, value], "reverse mode": [value, 9 * value]}
        rows["binomial checkpoints"] = [value / 4] * 2
        return {"depths": [30, 3000], "rows": rows, "cosines": [[value] * seeds] * 2}
    if name == "accuracy":
        ours = dict.fromkeys(("32", "8192"), (value / 2,))
        return ours | dict.fromkeys(("truncated", "Hessian-free"), (value,))
    if name == "devices":
        return {"alone": [4 * value], "shared": [value], "deviation": [1e-7 * value]}
    if name == "client_costs":
        costs = (
            (c, dict.fromkeys(("bytes", "operations"), value * c**value))
            for c in (1, 0.25)
        )
        return [{"method": "rabo", "capacity": c} | each for c, each in costs]
    return [value]


def report(paper, size, ours, rivals, world=DECLARED):
    value = {"best": 1.0, "diverged": math.nan}.get(
        ours if rivals == "fair" else "", 0.0
    )
    value = (value if world == DECLARED else 1) * world.factor
    results = {
        name: measured(name, value, world.seeds or 1)
        for name in PAPERS[paper].parts(size)
    }
    for name, points in rows_of(paper, size).items():
        group = [comparison(*point, ours, rivals, world) for point in points]
        results[name] = group if points[0][0] else group[0]
    results = {k: v for k, v in results.items() if k not in PAPERS[paper].optional}
    return list(PAPERS[paper].report(results))


def claims(*arguments):
    found = [each for each in report(*arguments) if isinstance(each, Claim)]
    assert found
    return found


@pytest.mark.parametrize("paper", PAPERS)
@pytest.mark.parametrize("size", ["short", "default"])
@pytest.mark.parametrize(
    ("ours", "rivals"),
    [
        *((kind, kind) for kind in ("diverged", "untrained", "never arriving")),
        *((kind, "fair") for kind in ("diverged", "untrained", "never arriving")),
        *(("never arriving, but ahead", r) for r in ("never arriving", "diverged")),
    ],
)
def test_no_claim_is_reproduced_by_broken_runs(paper, size, ours, rivals):
    assert not [c.statement for c in claims(paper, size, ours, rivals) if c.held]


@pytest.mark.parametrize("paper", PAPERS)
def test_each_claim_can_be_reproduced_but_not_against_a_broken_rival(paper):
    assert not [c for c in claims(paper, "default", "best", "fair") if not c.held]
    alone = (
        "C-SOBA has",
        "The error of RA",
        "Token weights",
        "(FG)²U finds",
        "EF-SOBA+ finds",
        "C²DFB+ finds",
    )
    for rivals in "diverged", "untrained":
        for claim in claims(paper, "default", "best", rivals):
            assert claim.held is None or claim.statement.startswith(alone), claim


WORLDS = World(3, 777, 0.97, 300.0), World(7, 888, 0.93, 500.0)
# The sentences that may stay the same when all runs change: they define a task, a
# column or a criterion. Explanations belong on the pages of the results.
DEFINITIONS = (
    *("Required:", "Tuning", "Gain:", "MB count", "MiB of", "The margin", "The last "),
    *("x is one", "With x frozen", "The backbone", "The model takes", "The score is"),
    *("The data are", "Decoys are", "A client draws", "Clients by", "The first phase"),
    *("All columns have", "RAFBO has its", "Gauss-Newton takes", "On ridge regression"),
    *("We required", "The baselines are"),
)
# These list verdicts, or targets that were missed in both sets of runs.
LISTS = re.compile(r"fails on:|undecided on:|Neither reaches|on 0 of \d tasks|never")
# Claims that compare no baseline's runs with ours.
ALONE = "The memory", "(FG)²U+ stays", "A small client", "Token weights", "C-SOBA has"
ALONE += "With 32 directions", "With 8192 directions", "The work of"
DATA = "phishing", "mushrooms", "a9a", "w8a", "CIFAR", "Newsgroups", "transformer"


def sentences(reported):
    texts = [f"{c.evidence} {c.cause}" for c in reported if isinstance(c, Claim)]
    texts += [each.caption for each in reported if isinstance(each, Table)]
    return {s for text in texts for s in re.split(r"(?<=\.) ", text.strip())}


@pytest.mark.parametrize("paper", PAPERS)
@pytest.mark.parametrize("size", ["short", "default"])
@pytest.mark.parametrize(
    ("ours", "rivals"), [("fair", "best"), ("diverged", "best"), ("fair", "diverged")]
)
def test_no_sentence_is_false_of_other_runs(paper, size, ours, rivals):
    """Our methods lose and send more, with other seeds, steps and scores."""
    reports = [report(paper, size, ours, rivals, world) for world in WORLDS]
    points = [p for points in rows_of(paper, size).values() for _, p, _ in points]
    ran = " ".join(f"{point.title} {point.task}" for point in points)
    for world, reported in zip(WORLDS, reports, strict=True):
        text = " ".join(sentences(reported)) + PAPERS[paper].reference

        def counts(pattern, text=text):
            return set(map(int, re.findall(pattern, text)))

        assert counts(r"(\d+) (?:seeds|Gaussian)") <= {world.seeds}
        assert counts(r"(\d+) of \d+ seeds diverged") <= {world.seeds}
        assert counts(r"(?<!takes )\b(\d+) steps") <= {world.steps}
        assert counts(r"(\d+) (?:workers|nodes)") <= {point.nodes for point in points}
        assert not [name for name in DATA if name in text and name not in ran]
        assert ("diverged" in text) <= ("diverged" in (ours, rivals))
        assert "collapsed" not in text
        assert "fewer" not in text
        for claim in reported:
            if isinstance(claim, Claim) and not claim.statement.startswith(ALONE):
                assert claim.held is False or (
                    rivals == "diverged" and not claim.held
                ), claim
    fixed = set.intersection(*map(sentences, reports))
    assert not [
        each
        for each in fixed
        if not (each.startswith(DEFINITIONS) or LISTS.search(each))
    ]


def test_a_ratio_pairs_the_seeds_and_leaves_none_out():
    def reaching(*steps):
        runs = ([0.9 if k >= at else 0.5 for k in range(1, 9)] for at in steps)
        return toys.outcome("method", *runs)

    for ours, baseline, wanted in (
        ((1, 2, 4), (8, 6, 4), "3 (1 to 8)"),
        ((2, 2, 99), (4, 4, 4), "2 (0 to 2)"),
        ((2, 2, 2), (4, 99, 99), "at least 4 (2 to 4)"),
        ((2, 99, 99), (4, 4, 4), "never reached"),
    ):
        pair = reaching(*ours), reaching(*baseline)
        assert _ratios.saving(*pair, "test_accuracy", 0.8) == wanted


def test_a_claim_holds_only_if_its_control_fails():
    made = [Claim("", held, "Seen.") for held in (True, None, False)]
    assert [_ratios.controlled(made[0], c).held for c in made] == [None, None, True]
    assert [_ratios.controlled(made[2], c).held for c in made] == [False] * 3


def test_the_variant_of_c_soba_is_chosen_by_validation_loss():
    [point] = rows_of("csoba", "short")["mnist"]
    made = comparison(*point, "best", "fair", DECLARED)
    for curve in made.outcome("cm_soba").curves:
        curve |= {"validation_loss": [0.5] * 12, "test_accuracy": [0.5] * 12}
    for claim in csoba._savings(made):
        assert "cm_soba" in claim.evidence
        assert claim.held is False


@pytest.mark.parametrize("paper", [name for name in PAPERS if name != "plus"])
def test_a_paper_has_five_seeds_and_says_how_its_setting_differs(paper):
    for name, points in rows_of(paper, "default").items():
        least = 3 if name in PAPERS[paper].long else 5
        assert name in PAPERS[paper].optional or points[0][1].seeds >= least
        for _, point, entries in points:  # the default searches nothing
            given = point.step_sizes or "upper_step" in point.keywords
            sized = any(entry.step_names for entry in entries)
            assert given or not sized or name in PAPERS[paper].optional
    assert "It lacks" in PAPERS[paper].full
    reported = report(paper, "default", "best", "fair")
    assert any(isinstance(each, Difference) for each in reported)


@pytest.mark.parametrize("paper", PAPERS)
def test_stored_step_sizes_cover_each_row(paper):
    for size in get_args(Size):
        for points in rows_of(paper, size).values():
            for _, point, entries in points:
                names = {entry.name for entry in entries if entry.step_names}
                assert point.step_sizes.keys() in (names, set())


@pytest.mark.parametrize(
    ("paper", "factory"),
    [
        ("c2dfb", algorithms.c2dfb),
        ("csoba", algorithms.ef_soba),
        ("rabo", federated.rabo),
        ("cdadam", optim.cd_adam),
    ],
)
def test_a_paper_runs_its_systems_entry_point(paper, factory):
    points = rows_of(paper, "short").values()
    assert factory in {e.method.factory for each in points for e in each[0][2]}


@pytest.mark.slow
@pytest.mark.parametrize("paper", ["c2dfb", "csoba", "rabo", "cdadam"])
def test_the_figures_of_diverged_runs_can_be_drawn(paper):
    for each in report(paper, "default", "diverged", "fair"):
        if isinstance(each, Figure):
            files = figures.files(figures.sheet(each.panels), each.name)
            assert b"/Type3" not in files[f"{each.name}.pdf"]
