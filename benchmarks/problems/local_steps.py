"""Run the "+" forms with local steps on non-IID problems.

python -m benchmarks.problems.local_steps [--save]
"""

import argparse
import functools
from typing import Any

import jax
import numpy as np

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.problems import heterogeneous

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


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    print("", *(lines := gaps()), sep="\n")
    if flags.save:
        insert(PAGE, "Local steps", [*lines, "", f"{header()}."], "gaps")
