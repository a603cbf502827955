"""`dbo.minimize` at realistic sizes: its verdicts, a personal y, and many rows.

    python -m benchmarks.problems.sizes {verdicts,personal,rows}

Each timed run has a process of its own. Seconds are CPU time, with compilation.
"""

import argparse
import resource
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax.numpy as jnp
import loky
import numpy as np

import dbojax as dbo
from benchmarks import problems
from benchmarks.common.report import header, table
from benchmarks.problems import peer
from benchmarks.problems.case import Case, multinomial, penalized
from benchmarks.problems.referee import flat


def minimize(case: Case, **options: Any) -> dbo.Solution:
    given = dbo.Problem(case.upper, case.lower), case.x0, case.y0, dbo.Batch(*case.data)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`minimize` ended")
        return dbo.minimize(*given, personal=case.personal, **options)


def alone(function: Callable, *args: Any) -> Any:
    with loky.ProcessPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def verdicts() -> Iterator[dict]:
    for name in problems.REALISTIC:
        case, closed = problems.load(name), ""
        print(name, result := minimize(case), sep="\n", flush=True)
        if case.convex:
            score = problems.Referee(problems.load(name)).score(result.x, result.y)
            closed = f"{100 * score['closed']:.1f}"
        yield {
            "problem": name,
            "y": f"{flat(result.y).size}, {'personal' if case.personal else 'shared'}",
            "status": result.status,
            "gap closed (%)": closed,
            "rounds": result.traffic.rounds,
            "MB": f"{result.traffic.total / 1e6:.3g}",
            "rounds of the check": result.check_traffic.rounds,
            "its MB": f"{result.check_traffic.total / 1e6:.3g}",
        }


def timed(name: str, solver: str, target: float = -np.inf) -> dict:
    def stop(_, history):
        if history["hyperobjective"][-1] < target:
            raise dbo.Stop

    case, begin = problems.load(name), time.process_time()
    if solver == "jaxopt":
        x, y, _ = peer.solve(case)
    else:
        result = minimize(case, check_rounds=0, callbacks=[stop] * (target > -np.inf))
        x, y = result.x, result.y
    seconds = f"{time.process_time() - begin:.1f}"
    value = problems.Referee(problems.load(name)).value_and_grad(flat(x), flat(y))[0]
    return {"problem": name, "solver": solver, "F": f"{value:.5g}", "seconds": seconds}


def personal() -> Iterator[dict]:
    for name in ("imaml_network", "denoising"):
        yield (baseline := alone(timed, name, "jaxopt"))
        yield alone(timed, name, "`minimize`, stopped at that F", float(baseline["F"]))
        yield alone(timed, name, "`minimize`")


def softmax_regression(count: int) -> dict:
    rng = np.random.default_rng(0)
    a = rng.standard_normal((2, 10, count, 16), np.float32)
    b = (a @ rng.normal(0, 0.5, (16, 16)) + rng.gumbel(size=a.shape)).argmax(-1)
    data, begin = tuple(zip(a, b, strict=True)), time.process_time()
    y0 = jnp.zeros((16, 16))
    result = minimize(Case(multinomial, penalized(multinomial), 0.0, y0, data))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {
        "rows of a node": count,
        "status": result.status,
        "rounds with the check": result.traffic.rounds + result.check_traffic.rounds,
        "seconds": f"{time.process_time() - begin:.0f}",
        "peak MiB": peak // 2 ** (20 if sys.platform == "darwin" else 10),
    }


def rows() -> Iterator[dict]:
    return (alone(softmax_regression, count) for count in (2_000, 20_000))


def main() -> None:
    parts = {part.__name__: part for part in (verdicts, personal, rows)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=parts)
    flags = parser.parse_args()
    lines = [*table(list(parts[flags.part]()), left=2), "", f"{header()}."]
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
