"""C²DFB's recalled protocol: the cost of 70 % on all posts of 20 Newsgroups.

A step's cost differs 17-fold between the methods, so each is a part of its own length.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from dbojax import algorithms, channels
from dbojax.base import Algorithm
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome, in_cpu_time
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _ratios
from dbojax.bench.papers.paper import Difference, Reported, Table, variant
from dbojax.bench.registry.methods import METHODS, Method, Setting

SCORE, TARGET = "test_accuracy", 0.7
GRAPHS = "ring", "ring:2", "erdos_renyi:0.4"
PARTITIONS = {"iid": "iid", "skew": "label:0.8"}
FEWER_BYTES = 2  # the factor that the claims require


class _Run(NamedTuple):
    """The length of a method's runs, and its stored step size of y."""

    steps: int
    lower_step: float


def _mdbo(s: Setting, weight: float) -> Algorithm:
    channel = channels.exact(s.mix, weight)
    return algorithms.mdbo(
        s.problem, channel=channel, tracker_channel=s.channel, **s.step_sizes
    )


def _plus(s: Setting) -> Algorithm:
    """Return C²DFB+ for a run of 30 steps, of which the race takes the first ones."""
    return METHODS["c2dfb_plus"].build(dataclasses.replace(s, steps=30))


_PLUS = dataclasses.replace(METHODS["c2dfb_plus"], build=_plus)
_METHODS = {
    "c2dfb": variant("c2dfb", inner_steps=15, gamma=0.5),
    "ma_dsbo": variant("ma_dsbo", inner_steps=15, linear_step=10.0),
    "mdbo_published": Method(
        "MDBO, mixing weight 0.1", functools.partial(_mdbo, weight=0.1), compressor=None
    ),
    "mdbo": variant("mdbo", "MDBO, mixing weight 1"),
}
_GRIDS = {  # of the step size of y
    "c2dfb": (65.0, 130.0, 260.0, 520.0),
    "ma_dsbo": (125.0, 250.0, 500.0, 1000.0),
    "mdbo_published": (125.0, 250.0, 500.0, 1000.0),
    "mdbo": (250.0, 500.0, 1000.0, 2000.0),
}
# By partition, from searches on the ring with 5000 words.
_RUNS = {
    "iid": {"c2dfb": _Run(2, 520), "ma_dsbo": _Run(2, 500), "mdbo": _Run(8, 2000)},
    "skew": {"c2dfb": _Run(4, 260), "ma_dsbo": _Run(8, 250), "mdbo": _Run(16, 1000)},
}
_ALL_WORDS = _RUNS["skew"] | {"ma_dsbo": _Run(10, 250), "mdbo_published": _Run(60, 500)}
_POSTS = Experiment(
    task="word_coefficients",
    data="20newsgroups",
    seeds=3,
    seed_offset=_ratios.NEW_SEEDS,
    controls="none",
    goal=TARGET,
    jobs=1,  # a run with all words takes 3 GB
)


def _race(name: str, run: _Run, upper_step: float, **fields: Any) -> Experiment:
    return dataclasses.replace(
        _POSTS,
        methods=[_METHODS[name]],
        steps=run.steps,
        evaluations=min(run.steps, 20),
        grid={"upper_step": [upper_step], "lower_step": _GRIDS[name]},
        tune=len(_GRIDS[name]),
        step_sizes={_METHODS[name].label: (upper_step, run.lower_step)},
        **fields,
    )


# The hypergradient is inversely proportional to the number of words.
PARTS = {
    **{f"race-{name}": _race(name, run, 1000.0) for name, run in _ALL_WORDS.items()},
    "race-frozen": _race("c2dfb", _ALL_WORDS["c2dfb"], 0.0),
    "race-plus": dataclasses.replace(_POSTS, methods=[_PLUS], steps=4),
    **{
        f"graphs-{split}-{name}": _race(
            name,
            run,
            100.0,
            features=5000,
            partition=partition,
            sweep={"graph": GRAPHS},
        )
        for split, partition in PARTITIONS.items()
        for name, run in _RUNS[split].items()
    },
}


def report(results: Mapping[str, Any]) -> Iterator[Reported]:
    """Yield the claims and tables of these parts."""
    yield Difference(
        "The recalled protocol is not checked against the paper: all of 20 Newsgroups, "
        "ten nodes, three graphs, IID data and a label skew of 0.8, top 20 %, 15 inner "
        "rounds, and the cost of 70 %. We recall no step sizes. The stored ones of y "
        "are the best of 4 for each method and partition, by validation loss on a "
        "ring with 5000 words and another seed."
    )
    yield from _all_words(results)
    yield from _graphs(results)


def _cost(outcome: Outcome, cost: str = "total_megabytes") -> str:
    costs = statistics.cost_to(outcome, SCORE, TARGET, cost)
    if math.isinf(statistics.median(costs)):
        return f"not within {statistics.number(statistics.spent(outcome, cost))}"
    return _ratios.with_range(costs).replace("inf", "never")


def _caption(comparison: Comparison) -> str:
    return (
        f"Cost until the nodes' own models reach {statistics.shown(TARGET, SCORE)} on "
        f"{comparison.dataset}, with full batches: median and range of "
        f"{comparison.experiment.seeds} seeds."
    )


def _all_words(results: Mapping[str, Any]) -> Iterator[Reported]:
    rows = ours, *baselines, frozen, _ = [
        in_cpu_time(results[f"race-{name}"].outcomes[0])
        for name in (*_METHODS, "frozen", "plus")
    ]
    rows[-2] = dataclasses.replace(frozen, title=f"{frozen.title}, x frozen")
    for what, factor, cost in (
        ("several times fewer bytes", FEWER_BYTES, "total_megabytes"),
        ("less CPU time", _ratios.CLEARLY, "seconds"),
    ):
        for each in baselines:
            statement = f"C²DFB needs {what} than {each.title} (recalled protocol)"
            yield _ratios.saves(statement, ours, each, TARGET, factor, cost)
    cells = [["method", "MB", "CPU seconds", "steps", "step sizes"]]
    for each in rows:
        costs = (_cost(each, c) for c in ("total_megabytes", "seconds", "step"))
        sizes = ", ".join(f"{size:g}" for size in each.step_sizes if size)
        cells.append([each.title, *costs, sizes])
    title = "20 Newsgroups, all words, on a ring with label skew (recalled protocol)"
    yield Table(title, _caption(results["race-c2dfb"]), cells)


def _graphs(results: Mapping[str, Any]) -> Iterator[Reported]:
    settings = {
        f"{graph}, {partition}": [
            results[f"graphs-{split}-{name}"][k].outcomes[0] for name in _RUNS[split]
        ]
        for split, partition in PARTITIONS.items()
        for k, graph in enumerate(GRAPHS)
    }
    ours, *baselines = zip(*settings.values(), strict=True)
    for column in baselines:
        pairs = dict(zip(settings, zip(ours, column, strict=True), strict=True))
        claim = statistics.all_of(
            f"C²DFB needs several times fewer bytes than {column[0].title}, on three "
            "graphs and two partitions (recalled protocol, 5000 words)",
            (_ratios.saves("", *pair, TARGET, FEWER_BYTES) for pair in pairs.values()),
        )
        found = (f"{k}: {_ratios.saving(*v, SCORE, TARGET)}" for k, v in pairs.items())
        evidence = f"Ratios on {'; '.join(found)}. Required: {FEWER_BYTES} on each."
        yield statistics.reworded(claim, evidence, [*ours, *column], SCORE)
    header = ["graph, partition", *(f"{c[0].title} (MB)" for c in (ours, *baselines))]
    yield Table(
        "20 Newsgroups, 5000 words (recalled graphs and partitions)",
        _caption(results["graphs-iid-c2dfb"][0]),
        [header, *([name, *map(_cost, row)] for name, row in settings.items())],
    )
