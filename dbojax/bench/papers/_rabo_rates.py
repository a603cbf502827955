"""The rate 1 / √(C Q) of RABO and RAFBO, for coverage C and Q rounds.

The task is a noisy quadratic whose entries are independent, so sub-models add no bias.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dbojax import federated, oracles
from dbojax.base import Algorithm
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _ratios
from dbojax.bench.papers.csoba_quadratics import SCORE, noisy
from dbojax.bench.papers.paper import Claim, Difference, Reported
from dbojax.bench.registry.methods import Method, Setting

_CLIENTS, _ENTRIES = 16, 32
_COVERAGES, _ROUNDS = (1, 4, 16), (500, 2000, 8000)  # the other one stays in the middle
_EXPONENT = -0.5 * _ratios.OF_IDEAL


def _method(label: str, factory: Callable[..., Algorithm]) -> Method:
    def build(s: Setting, coverage: int = _COVERAGES[1], noise: float = 1) -> Algorithm:
        entries = np.zeros(_ENTRIES)
        layout = federated.layout(entries, entries, ("unit", "unit"))
        fleet = federated.fleet(layout, [coverage / s.nodes] * s.nodes, minimum=0)
        return factory(
            s.problem,
            channel=federated.channel(fleet),
            upper_step=s.upper_step * math.sqrt(coverage / s.steps),
            lower_step=s.lower_step,
            oracle=lambda problem: noisy(oracles.finite_difference(problem), noise),
            extracted=False,
        )

    return Method(label, build, "clients", None, compresses=False)


_METHODS = _method("RABO", federated.rabo), _method("RAFBO", federated.rafbo)


def _experiment(**fields: Any) -> Experiment:
    return Experiment(
        task=f"worker_quadratic:heterogeneity=0:d={_ENTRIES}",
        methods=_METHODS,
        nodes=_CLIENTS,
        steps=_ROUNDS[1],
        evaluations=_ROUNDS[0],
        seeds=5,
        step_sizes={each.label: (1.0, 0.5) for each in _METHODS},
        **fields,
    )


PARTS = {
    "coverage": _experiment(sweep={"coverage": _COVERAGES}),
    "rounds": _experiment(sweep={"steps": _ROUNDS}),
    # The holders of an entry share one client's batch, so their mean is as noisy.
    "coverage-control": _experiment(
        keywords={"coverage": _COVERAGES[-1], "noise": math.sqrt(_COVERAGES[-1])}
    ),
}


def report(results: Mapping[str, Any]) -> Iterator[Reported]:
    """Yield the claims of these parts."""
    yield Difference(
        f"The rate is tested with {_CLIENTS} clients of equal capacity, on a quadratic "
        f"with {_ENTRIES} independent entries and unit noise, where sub-models add no "
        "bias. The step size of x is √(C / Q), and the error is the squared "
        "hypergradient, averaged over a run. In the control, the variance grows with "
        "C, as if the holders of an entry shared one batch."
    )
    for name in (each.label for each in _METHODS):

        def of(sweep: Sequence[Comparison], name: str = name) -> list[Outcome]:
            return [each.outcome(name) for each in sweep]

        runs = of(results["coverage"])
        statement = f"The error of {name} falls with the coverage C as 1 / √C"
        ends = runs[0], results["coverage-control"].outcome(name)
        yield _ratios.controlled(
            falls(statement, "C", _COVERAGES, runs),
            falls("", "C", _COVERAGES[::2], ends),
        )
        statement = f"The error of {name} falls with the rounds Q as 1 / √Q"
        yield falls(statement, "Q", _ROUNDS, of(results["rounds"]))


def falls(
    statement: str, symbol: str, values: Sequence[int], runs: Sequence[Outcome]
) -> Claim:
    """Claim that each seed's error falls as the inverse square root of the values."""
    errors = [np.mean(statistics.over_time(each, SCORE) ** 2, 0) for each in runs]
    exponents = np.polyfit(np.log(values), np.log(errors), 1)[0]
    medians = (statistics.number(statistics.median(each)) for each in errors)
    evidence = (
        f"Errors of {', '.join(medians)} at {symbol} = {', '.join(map(str, values))} "
        f"give the exponent {_ratios.with_range(exponents)}. Required: at most "
        f"{_EXPONENT} on every seed."
    )
    is_broken = any(statistics.failures(each, SCORE) for each in runs)
    claim = Claim(statement, bool(exponents.max() <= _EXPONENT) and not is_broken, "")
    return statistics.reworded(claim, evidence, runs, SCORE)
