"""Run the "+" forms with local steps, on non-IID problems and on the collection.

    python -m benchmarks.problems.local_steps [gaps] [collection] [--save]

Both parts together take about 25 CPU minutes.
"""

import argparse
import functools
from typing import Any

import jax
import numpy as np

import dbojax as dbo
from benchmarks import problems
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.problems import heterogeneous
from benchmarks.problems.plus import GROUPS, closed

PAGE = ROOT / "benchmarks" / "results" / "local_steps.md"
SEEDS, RING = range(3), dbo.topology.ring(heterogeneous.SITES)
FORMS = {
    "EF-SOBA+": dbo.algorithms.ef_soba_plus,
    "C²DFB+ on a ring": functools.partial(dbo.algorithms.c2dfb_plus, graph=RING),
}
PROBLEMS = {
    "quadratic": heterogeneous.quadratic,
    "ridge for each feature": heterogeneous.ridge,
    "data cleaning": heterogeneous.cleaning,
    "ridge, features over two decades": lambda seed: heterogeneous.ridge(seed, 2),
}
ROWS = (  # form, K, exchanges
    ("EF-SOBA+", 10, 100),
    ("EF-SOBA+", 3, 100),
    ("EF-SOBA+", 30, 100),
    ("C²DFB+ on a ring", 10, 300),
    ("EF-SOBA+", None, 100),
    ("EF-SOBA+", None, 1000),
)
EXCHANGES = 333  # a third of those of `benchmarks.problems.plus`


def ended(
    method: dbo.Algorithm, start: Any, batches: Any, steps: int, seed: int
) -> Any:
    """Return the mean of the nodes' x and y; NaN if the run diverges."""
    given = method, jax.random.key(seed), method.init(*start), batches, steps
    state, _ = dbo.run(*given, stop_on_nonfinite=False)
    return jax.device_get(dbo.node_mean(method.solution(state)))


def gaps() -> list[str]:
    rows = [{"method": f, "K": str(k or "none"), "exchanges": n} for f, k, n in ROWS]
    for name, build in PROBLEMS.items():
        instances = [(own := build(seed), own.gap()) for seed in SEEDS]
        for row, (form, k, steps) in zip(rows, ROWS, strict=True):
            method = FORMS[form](instances[0][0].problem, steps, local_steps=k)
            method, found = jitted(method), []
            for seed, (own, gap) in enumerate(instances):
                start = dbo.replicate((own.x0, own.y0), heterogeneous.SITES)
                found.append(gap(ended(method, start, own.batch, steps, seed)[0]))
            row[name] = f"{np.median(found):.1e} ({np.max(found):.1e})"
            print(name, form, k, steps, row[name], flush=True)
    return table(rows)


def jitted(method: dbo.Algorithm) -> dbo.Algorithm:
    """Trace a step once for all seeds."""
    return method._replace(step=jax.jit(method.step))


def fractions(name: str) -> list[float]:
    """Return the fraction of the gap that each of three runs closes."""
    case, referee = problems.load(name), problems.Referee(problems.load(name))
    options = {"bounds": case.bounds, "local_steps": 10}
    problem, batches = dbo.Problem(case.upper, case.lower), dbo.Batch(*case.data)
    method = jitted(dbo.algorithms.ef_soba_plus(problem, EXCHANGES, **options))
    start = dbo.replicate(jax.tree.map(np.float32, (case.x0, case.y0)), case.nodes)
    if case.batch_size:
        batches = dbo.data.samplers.minibatches(batches, case.batch_size)
    ends = [ended(method, start, batches, EXCHANGES, seed) for seed in SEEDS]
    found = [closed(referee, end) for end in ends]
    print(name, *(f"{a:.3f}" for a in found), flush=True)
    jax.clear_caches()
    return found


def collection() -> list[str]:
    found = {name: fractions(name) for names in GROUPS.values() for name in names}
    medians = {name: np.median(runs) for name, runs in found.items()}
    missed = [f"`{n}` ({100 * a:.0f})" for n, a in medians.items() if a < 0.95]
    above = sum(a < 0 for runs in found.values() for a in runs)
    return [
        f"EF-SOBA+ solves {len(found) - len(missed)} of {len(found)} problems, and "
        f"{above} of {len(SEEDS) * len(found)} runs end above their start or are not "
        f"finite. It misses these, with the percent of the gap that it closes: "
        f"{', '.join(missed) or 'none'}."
    ]


PARTS = {"gaps": gaps, "collection": collection}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    for part in flags.parts or PARTS:
        print("", *(lines := PARTS[part]()), sep="\n")
        if flags.save:
            insert(PAGE, "Local steps", [*lines, "", f"{header()}."], part)
