"""Compare `dbo.true_scores` in float32 with the referee, on the collection.

    python -m benchmarks.problems.true_scores

The points are the start, and halfway to a solution that `minimize` confirms.
"""

import argparse
import warnings
from collections.abc import Iterator

import jax
import numpy as np

import dbojax as dbo
from benchmarks import problems
from benchmarks.common.report import header, table
from benchmarks.problems.referee import flat
from dbojax._solver._truth import Truth
from dbojax.hypergradients._bounds import blocked


def errors(case: problems.Case) -> Iterator[np.ndarray]:
    """Yield the relative errors of F and of the norm at both points."""
    start = jax.tree.map(np.float32, (case.x0, case.y0))
    given = dbo.Problem(case.upper, case.lower), *start, dbo.Batch(*case.data)
    result = dbo.minimize(*given, bounds=case.bounds, personal=case.personal)
    if result.status != "success":
        return
    # JAX caches its conversion of an array, so each precision needs its own copy.
    truth, referee = (
        Truth(*given, case.personal),
        problems.Referee(problems.load(case.name)),
    )
    y = start[1] if case.convex else result.y
    for x in start[0], jax.tree.map(lambda a, b: (a + b) / 2, start[0], result.x):
        point = dbo.replicate((x, y), case.nodes)
        value, slope, _ = referee.value_and_grad(
            flat(x), flat(point[1] if case.personal else y)
        )
        slope *= ~blocked(flat(x), slope, *(case.bounds or (-np.inf, np.inf)))
        yield abs(
            np.divide(truth.at(*point, case.bounds)[:2], (value, np.linalg.norm(slope)))
            - 1
        )


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    found = {}
    warnings.filterwarnings("ignore", "`minimize` ended")
    for name in problems.DEVELOPMENT + problems.HELD_OUT:
        if both := list(errors(problems.load(name))):
            found[name] = np.max(both, 0)
            print(name, *both, flush=True)
    names, columns = np.array(list(found)), np.transpose(list(found.values()))
    rows = [
        {
            "score": score,
            "problems": len(own),
            "within 1e-3": np.sum(own <= 1e-3),
            "NaN": ", ".join(names[np.isnan(own)]) or "none",
            "the largest error": f"{np.nanmax(own):.1e}, {names[np.nanargmax(own)]}",
        }
        for score, own in zip(("F", "the norm of ∇F"), columns, strict=True)
    ]
    print(*table(rows), "", f"{header()}.", sep="\n")


if __name__ == "__main__":
    main()
