"""Rank methods with a shared y at equal messages, by rounds, bytes and oracle calls.

    python -m benchmarks.ranking [--jobs N] [--save] [--only METHOD ...]

It runs `experiment.toml` from the root of the checkout, and resumes in results/ranking.
It takes 40 to 70 CPU minutes. The page of results states the method.
"""

import argparse
import collections
import csv
import dataclasses
import math
from pathlib import Path

import numpy as np

import dbojax as dbo
from benchmarks.common import report
from dbojax.bench import statistics
from dbojax.bench._budget import CALLS
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.report import tables

FILE = Path(__file__).with_name("experiment.toml")
PAGE = report.ROOT / "benchmarks" / "results" / "ranking.md"
SCORE, SHARE = "test_accuracy", 0.99  # the goal is this share of the median last score
COSTS = "rounds to the goal", "MB to the goal", "oracle calls to the goal"
SEARCH, DENSE = "MB of the search", ", float32"
UNTUNED = "needs no step sizes"  # the page says so once
TITLE = "Methods with a shared y, at equal messages"


def name_of(outcome: dbo.bench.Outcome) -> str:
    """Return a row's name; only those without compression name their messages."""
    title = outcome.title.replace(", blockwise", "").replace(", dense", "")
    return title + DENSE * outcome.name.endswith("+none")


def cost(row: dict[str, str], name: str) -> float:
    """Return the number with which a cell begins."""
    return float(row[name].split()[0].replace("never", "inf"))


def cost_cells(costs):
    """Return each cost with its rank; equal costs share one."""
    ranks = [1 + sum(other < cost for other in costs) for cost in costs]
    return [
        f"{statistics.number(cost)} ({rank}.)" if math.isfinite(cost) else "never"
        for cost, rank in zip(costs, ranks, strict=True)
    ]


def ranked(
    outcomes: list[dbo.bench.Outcome], goal: float | None = None
) -> list[dict[str, str]]:
    """Return the rows of one setting, in the order of the rounds to the goal."""

    def last(outcome):
        return statistics.final(outcome, SCORE).mean()

    def to_goal(outcome, *costs):
        each = (statistics.cost_to(outcome, SCORE, goal, cost) for cost in costs)
        return statistics.median(sum(each))

    goal = goal or SHARE * np.median([*map(last, outcomes)])
    outcomes = sorted(outcomes, key=lambda o: (to_goal(o, "rounds"), -last(o)))
    rounds, sent, calls = (
        cost_cells([to_goal(outcome, *costs) for outcome in outcomes])
        for costs in (["rounds"], ["total_megabytes"], CALLS)
    )
    return [
        {
            "method": name_of(o),
            "goal (%)": f"{100 * goal:.1f}",
            "rounds to the goal": rounds[i],
            "MB to the goal": sent[i],
            "oracle calls to the goal": calls[i],
            "test accuracy (%)": report.spread(100 * statistics.final(o, SCORE)),
            "after rounds": f"{np.nanmax(o.column('rounds')):.0f}",
            "step sizes": tables.step_sizes(o),
            "tuning runs": str(len(o.trials)),
            SEARCH: statistics.number(o._search.megabytes) if o._search else "0",
            "notes": "; ".join(
                note
                for note in filter(None, [statistics.failures(o, SCORE), *o.notes])
                if note != UNTUNED
            ),
        }
        for i, o in enumerate(outcomes)
    ]


def rows_of(
    results: dbo.bench.Results, goals: dict[str, float]
) -> list[dict[str, str]]:
    """Join the comparisons of each task and network, whose runs have the same data."""
    joined = collections.defaultdict(dict)
    for comparison in results.comparisons:
        e = comparison.experiment
        is_ring = entries_of(e)[0].method.network == "graph"
        network = f"ring of {e.nodes}" if is_ring else "server"
        joined[f"{e.task}, {network}"] |= {o.name: o for o in comparison.outcomes}
    return [
        {"setting": key} | row
        for key, own in joined.items()
        for row in ranked([*own.values()], goals.get(key))
    ]


def merged(stored: list[dict], new: list[dict]) -> list[dict[str, str]]:
    """Replace some of the stored rows, and rank each setting again."""
    settings = collections.defaultdict(dict)
    for row in *stored, *new:
        settings[row["setting"]][row["method"]] = dict(row)

    def order(row):
        return cost(row, COSTS[0]), -cost(row, "test accuracy (%)")

    rows = []
    for methods in settings.values():
        rows += (own := sorted(methods.values(), key=order))
        for name in COSTS:
            cells = cost_cells([cost(row, name) for row in own])
            for row, cell in zip(own, cells, strict=True):
                row[name] = cell
    return rows


def overview(rows: list[dict[str, str]], cost: str) -> list[str]:
    """Return a table of one cost, with a column for each setting."""
    methods = collections.defaultdict(dict)
    for row in rows:
        methods[row["method"]][row["setting"]] = row[cost]
    return report.table([{cost: name} | cells for name, cells in methods.items()])


def savings(rows: list[dict[str, str]]) -> list[str]:
    """Return a table that tells the compressor's saving from that of the "+" forms."""
    settings, found = collections.defaultdict(dict), []
    for row in rows:
        settings[row["setting"]][row["method"]] = row
    for setting, own in settings.items():
        sent = {name: cost(row, COSTS[1]) for name, row in own.items()}
        pairs = [(sent[name], sent.get(name + DENSE, math.inf)) for name in sent]
        factors = [dense / short for short, dense in pairs if short + dense < math.inf]
        names = [n for n in sent if not n.endswith((DENSE, "x frozen"))]
        ours = min((name for name in names if "+" in name), key=sent.get)
        baseline = min((name for name in names if "+" not in name), key=sent.get)
        found.append(
            {
                "setting": setting,
                "best baseline": baseline,
                'best "+" form': ours,
                "float32 / compressed": f"{min(factors):.0f} to {max(factors):.0f}",
                'baseline / "+" form': f"{sent[baseline] / sent[ours]:.1f}",
                "MB of the baseline": f"{sent[baseline]:g}",
                "MB of its search": own[baseline][SEARCH],
            }
        )
    return report.table(found, left=3)


def tables_of(rows: list[dict[str, str]]) -> list[str]:
    """Return all tables of the page."""
    server = [row for row in rows if row["setting"].endswith("server")]
    rings = [row for row in rows if row not in server]
    parts = [savings(rows), overview(server, COSTS[1])]
    parts += (overview(rings, name) for name in COSTS[:2])
    return [line for part in parts for line in (*part, "")]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--save", action="store_true", help="write the page and its CSV"
    )
    parser.add_argument("--jobs", type=int, help="runs at once")
    parser.add_argument(
        "--only",
        nargs="+",
        metavar="METHOD",
        help="run these methods of the file; keep the stored goals and the other rows",
    )
    options, stored = parser.parse_args(), []
    own = [dataclasses.replace(e, jobs=options.jobs) for e in dbo.bench.read(FILE)]
    if options.only:
        own = [
            dataclasses.replace(e, methods=options.only, controls="none")
            for e in own
            if set(options.only) <= set(e.methods)
        ]
        if not own:
            parser.error(f"No experiment of {FILE.name} has all of {options.only}.")
        with PAGE.with_suffix(".csv").open(encoding="utf-8") as file:
            stored = list(csv.DictReader(file))
    results = dbo.bench.run(*own, out="results/ranking", progress=True)
    goals = {row["setting"]: float(row["goal (%)"]) / 100 for row in stored}
    rows = rows_of(results, goals)
    rows = merged(stored, rows) if stored else rows
    lines = [*tables_of(rows), f"{report.header()}."]
    print(*lines, sep="\n")
    if options.save:
        report.write_csv(PAGE.with_suffix(".csv"), rows)
        report.insert(PAGE, TITLE, lines)


if __name__ == "__main__":
    main()
