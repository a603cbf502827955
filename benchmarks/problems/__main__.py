"""Run methods on the collection in float32; print a table, and draw profiles.

    python -m benchmarks.problems [--methods ...] [--problems ...] [--plot FILE]

A problem is solved if x closes 95 % of the gap from F(x0) to the referee's optimum.
"further" is what the referee's descent from x gains, relative to F(x0) - F(x). Methods
without bounds skip the bounded problems. A performance profile (Dolan and Moré, 2002)
shows the fraction of problems that a method solves within a factor of the least cost.

A success is false if "further" exceeds 5 %, and a failure if x closes 99 % of the gap.
The defaults of `dbo.minimize` were tuned on the development problems. SOBA's step sizes
are poor on purpose, to test the status. All methods take 20 minutes on two cores.
"""

import argparse
import functools
import itertools
import warnings
from typing import NamedTuple

import jax
import loky
import numpy as np

import dbojax as dbo
from benchmarks import problems
from benchmarks.common.report import table
from benchmarks.problems import peer

STEPS = 500


class Row(NamedTuple):
    problem: str
    method: str
    status: str
    closed: float
    further: float
    rounds: float
    bytes: float


def minimize(case, **options):
    problem, data = dbo.Problem(case.upper, case.lower), dbo.Batch(*case.data)
    result = dbo.minimize(problem, case.x0, case.y0, data, **options)
    return result.x, result.y, result.status, result.traffic


def newton(case, hessian):
    *result, sent = minimize(case, bounds=case.bounds, hessian=hessian)
    # Newton's method counts a mean as one round, and a channel as two.
    return *result, sent._replace(rounds=2 * sent.rounds)


def stepping(case, method, **options):
    run = {"steps": STEPS, "batch_size": case.batch_size, "bounds": case.bounds}
    return minimize(case, method=functools.partial(method, **options), **run)


def soba(case, step):
    if case.bounds:
        return None
    steps = {"upper_step": step, "lower_step": step}
    return stepping(case, dbo.algorithms.soba, channel=dbo.channels.server(), **steps)


METHODS = {
    "newton": functools.partial(newton, hessian=True),
    "newton_products": functools.partial(newton, hessian=False),
    "ef_soba_plus": lambda case: stepping(case, dbo.algorithms.ef_soba_plus),
    "c2dfb_plus": lambda case: stepping(
        case, dbo.algorithms.c2dfb_plus, graph=dbo.topology.ring(case.nodes)
    ),
    "soba_0.01": functools.partial(soba, step=0.01),
    "soba_1": functools.partial(soba, step=1.0),
    "jaxopt": lambda case: (*peer.solve(case), None),  # pooled data; sends nothing
}


def rows_of(name, methods):
    # Separate arrays, since JAX caches their conversion across both precisions.
    case, referee = problems.load(name), problems.Referee(problems.load(name))
    for method in methods:
        if not (result := METHODS[method](case)):
            continue
        x, y, status, traffic = result
        try:
            closed = referee.score(x, y)["closed"]
            further = referee.further(x, y) if status == "success" else np.nan
        except ValueError, np.linalg.LinAlgError:  # the referee overflows at x
            closed = further = np.nan
        cost = (traffic.rounds, traffic.total) if traffic else (np.nan, np.nan)
        yield Row(name, method, status, closed, further, *cost)


def all_rows_of(name, methods):
    warnings.filterwarnings("ignore", "`minimize` ended")
    rows = [tuple(row) for row in rows_of(name, methods)]
    jax.clear_caches()
    return rows


def summary(rows):
    """Return a table with a line for each method."""
    lines = []
    for method in dict.fromkeys(row.method for row in rows):
        own = [row for row in rows if row.method == method]
        good = [row.status != "success" for row in own if row.closed >= 0.99]
        rounds = np.median([row.rounds for row in own])
        line = {
            "method": method,
            "solved": f"{sum(row.closed >= 0.95 for row in own)} of {len(own)}",
            "false success": sum(row.further > 0.05 for row in own),
            "false failure": f"{sum(good)} of {len(good)}",
            "median rounds": f"{rounds:g}" * bool(np.isfinite(rounds)),
        }
        lines.append(line)
    return table(lines)


def profiles(rows, path):
    import matplotlib.pyplot as plt

    rows = [row for row in rows if np.isfinite(row.rounds)]
    names = sorted({row.problem for row in rows})
    methods = list(dict.fromkeys(row.method for row in rows))
    figure, axes = plt.subplots(1, 2, figsize=(9, 4), layout="constrained")
    factors = np.geomspace(1, 1e4, 200)
    for ax, cost in zip(axes, ("rounds", "bytes"), strict=True):
        costs = np.full((len(methods), len(names)), np.inf)
        for row in rows:
            if row.closed >= 0.95:
                at = methods.index(row.method), names.index(row.problem)
                costs[at] = getattr(row, cost)
        for method, own in zip(methods, costs, strict=True):
            within = np.isfinite(own) & (own <= factors[:, None] * costs.min(0))
            ax.semilogx(factors, within.mean(1), label=method)
        ax.set(xlabel=f"{cost}, relative to the fewest", ylabel="fraction solved")
    lines = axes[0].get_legend_handles_labels()
    figure.legend(*lines, loc="outside lower center", ncols=6, frameon=False)
    figure.savefig(path)


def main(arguments=None):
    names = problems.DEVELOPMENT + problems.HELD_OUT
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--problems", nargs="+", choices=names, default=names)
    parser.add_argument("--plot", help="file of the performance profiles")
    flags, rows = parser.parse_args(arguments), []
    print(*Row._fields, sep="; ")
    one_core = dict.fromkeys(("PJRT_NPROC", "OPENBLAS_NUM_THREADS"), "1")
    with loky.ProcessPoolExecutor(loky.cpu_count(), env=one_core) as pool:
        work = functools.partial(all_rows_of, methods=flags.methods)
        for cells in itertools.chain.from_iterable(pool.map(work, flags.problems)):
            rows.append(Row(*cells))
            print(*cells[:3], *(f"{n:.4g}" for n in cells[3:]), sep="; ", flush=True)
    lines = []
    parts = {"development": problems.DEVELOPMENT, "held-out": problems.HELD_OUT}
    for title, part in parts.items():
        if own := [row for row in rows if row.problem in part]:
            lines += [f"The {title} problems:", "", *summary(own), ""]
    print("", *lines, sep="\n")
    if flags.plot:
        profiles(rows, flags.plot)


if __name__ == "__main__":
    main()
