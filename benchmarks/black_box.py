"""Tune the SVR of `examples/black_box.py` with 100 fits at each site, over five seeds.

    python -m benchmarks.black_box [--save]

Random search and COBYQA ask all sites for their validation error at one x.
"""

import argparse
import functools
from unittest import mock

import jax
import numpy as np
import scipy.optimize
from sklearn.svm import SVR

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from dbojax._runner.callbacks import Watcher
from dbojax.bench.statistics import spread
from examples import black_box as example

PAGE, FITS = ROOT / "benchmarks" / "results" / "gallery.md", 100


def error(x: np.ndarray, data: dbo.Batch) -> float:
    found = [example.fit(x, batch) for batch in zip(*data, strict=True)]
    return float(np.mean((found - data.upper[..., -1]) ** 2))


def ours(method: dbo.Algorithm, seed: int, data: dbo.Batch) -> np.ndarray:
    """Return the last x within the budget; searches for a step take further fits."""
    start = method.init(np.zeros((4, 12)), 0 * data.upper[..., 0])
    within = []

    def is_spent(state, history) -> bool:
        if (fits := example.SVR.call_count) <= 4 * FITS:
            within.append((np.array(state.x[0]), fits))
        return fits >= 4 * FITS

    key = jax.random.key(seed)
    dbo.run(method, key, start, data, FITS // 4, every=1, callbacks=[Watcher(is_spent)])
    x, example.SVR.call_count = within[-1]  # a step beyond the budget is discarded
    return x


def random_search(seed: int, data: dbo.Batch) -> np.ndarray:
    draws = np.random.default_rng(seed).uniform(-3, [3, 3, *[1] * 10], (FITS - 1, 12))
    return min(np.zeros(12), *draws, key=lambda x: error(x, data))


def cobyqa(seed: int, data: dbo.Batch) -> np.ndarray:
    given = error, np.zeros(12), (data,), "COBYQA"
    return scipy.optimize.minimize(*given, options={"maxfev": FITS}).x


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags, rows = parser.parse_args(), []
    personal = dbo.algorithms.personal(
        example.problem,
        channel=dbo.channels.server(),
        upper_step=example.adam,
        upper_rule=dbo.strategies.allreduce,
        hyper=dbo.hypergradients.zeroth_order(example.problem, example.solver, 3),
    )
    methods = {
        "the start": lambda seed, data: np.zeros(12),
        "random search": random_search,
        "`fg2u`, three shared directions": functools.partial(ours, example.method),
        "`personal`, three directions at each site": functools.partial(ours, personal),
        "SciPy's COBYQA": cobyqa,
    }
    for name, tune in methods.items():
        errors, fits = [], 0
        for seed in range(5):
            train, valid, test = example.sites(seed)
            with mock.patch.object(example, "SVR", wraps=SVR) as made:
                x = tune(seed, dbo.Batch(valid, train))
            fits = max(fits, made.call_count // 4)
            errors.append(error(x, dbo.Batch(test, train)))
        rows.append(
            {"method": name, "fits at a site": fits, "test error": spread(errors)}
        )
    print(*(lines := [*table(rows), "", f"{header()}."]), sep="\n")
    if flags.save:
        insert(PAGE, "The gallery and its baselines", lines, "black box")


if __name__ == "__main__":
    main()
