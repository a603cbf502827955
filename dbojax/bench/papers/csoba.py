"""C-SOBA and its variants: bytes on MNIST, error floors, and linear speedup."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench import figures, statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import csoba_quadratics as quadratics
from dbojax.bench.papers.paper import Claim, Figure, Paper, Size, Table
from dbojax.bench.results import Comparison, Outcome
from dbojax.bench.statistics import all_of, any_of, cheaper, higher, within

__all__ = ["PAPER"]

_SCORE = "test_accuracy"
_LOSS = 0.02  # of accuracy that still counts as "not severe"
_LEARNED = 0.8  # below this accuracy, a comparison on MNIST says nothing

# Stored for the default size. The first method is also the control.
_STEP_SIZES = {
    "soba": (0.1, 3.16),
    "c_soba": (0.1, 0.316),
    "cm_soba": (0.1, 0.1),
    "ef_soba": (0.1, 0.316),
    "ef_soba+ternary": (0.316, 3.16),
    "frozen soba": (0.0, 10.0),
}
# One point of the search's grid below the tuned step sizes of both methods.
_CAUTIOUS = {
    "soba": (0.1, 1.0),
    "ef_soba+ternary": (0.1, 1.0),
    "frozen soba": (0, 10.0),
}
_TUNED = "The backbone is x, and the linear head is y."
_SMALLER = (
    "These step sizes were chosen after the tuned runs had been seen, so they decide "
    "no verdict."
)


def _parts(size: Size) -> dict[str, Experiment]:
    seeds = {"short": 1, "default": 3, "full": 5}[size]
    mnist = Experiment(
        title="MNIST, tuned",
        task="representation",
        data="mnist",
        model="mlp:96:64" if size == "full" else None,
        methods=[name for name in _STEP_SIZES if not name.startswith("frozen")],
        partition="dirichlet:0.1",
        batch_size=32,
        steps={"short": 100, "default": 300, "full": 5000}[size],
        schedule="cosine",
        seeds=seeds,
        tune=6,
        step_sizes=_STEP_SIZES,
    )
    parts: dict[str, Experiment] = {"mnist": mnist}
    parts["mnist-cautious"] = dataclasses.replace(
        mnist,
        title="MNIST, equal and smaller step sizes",
        methods=("soba", "ef_soba+ternary"),
        tune=None,
        step_sizes=_CAUTIOUS,
    )
    if size == "full":
        parts["mnist-iid"] = dataclasses.replace(
            mnist, title="MNIST, tuned, IID", partition="iid"
        )
    methods = ["C-SOBA", "EF-SOBA"] if size == "short" else quadratics.METHODS
    for method in methods:
        parts[f"floors-{method}"] = quadratics.floors_of(method, seeds)
    for n in {"short": (4, 16), "default": (2, 8, 32), "full": (1, 4, 16, 64)}[size]:
        parts[f"speedup-{n}"] = quadratics.speedup_of(n, seeds)
    return parts


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    def starting(prefix: str) -> dict[str, Any]:
        names = [name for name in results if name.startswith(prefix)]
        return {name.removeprefix(prefix): results[name] for name in names}

    mnist = list(starting("mnist").values())
    speedup = {int(n): each.outcomes[0] for n, each in starting("speedup-").items()}
    yield Figure(
        "csoba",
        "Test accuracy on MNIST over the bytes in both directions, and the steps that "
        "C-SOBA needs on a noisy quadratic.",
        [
            *(functools.partial(figures.draw, each) for each in mnist),
            functools.partial(_draw_speedup, speedup),
        ],
    )
    for comparison in mnist:
        is_tuned = comparison.experiment.step_sizes != _CAUTIOUS
        yield from _savings(comparison) if is_tuned else ()
        yield Table.of(comparison, _TUNED if is_tuned else _SMALLER)
    yield from _floors(starting("floors-"))
    yield from _speedup(speedup)


def _savings(comparison: Comparison) -> Iterator[Claim]:
    soba = comparison.outcome("soba")
    compressed = [o for o in comparison.outcomes if o is not soba and not o.control]
    random_k = [outcome for outcome in compressed if outcome.name.endswith("_soba")]
    claim = any_of(
        f"A tenth of the uploads causes no severe loss ({comparison.title})",
        (within("", each, soba, margin=_LOSS, least=_LEARNED) for each in random_k),
        "Random-k adds variance, which needs smaller step sizes than SOBA's.",
    )
    saving = statistics.spent(soba) / max(map(statistics.spent, random_k))
    both = f" With the server's answers, the bytes are {saving:.1f} times fewer."
    yield claim._replace(evidence=claim.evidence + both)
    target = max(_LEARNED, statistics.final(soba, _SCORE).mean() - _LOSS)
    yield any_of(
        f"The same accuracy takes a tenth of the bytes ({comparison.title})",
        (cheaper("", each, soba, target=target, factor=10) for each in compressed),
        "The server's answers are dense, so a step saves half of the bytes at most.",
    )


def _floors(floors: Mapping[str, list[Comparison]]) -> Iterator[Claim | Table]:
    def lower(ours: Outcome, rival: Outcome, factor: int) -> Claim:
        options = {"factor": factor, "least": 0.1, "last": quadratics.LAST}
        return higher("", ours, rival, quadratics.SCORE, **options)

    def run(method: str, heterogeneity: float) -> Outcome:
        outcome = quadratics.case(floors[method], heterogeneity, noise=0.0)
        workers = "heterogeneous" if heterogeneity else "identical"
        return dataclasses.replace(outcome, title=f"{method}, {workers} workers")

    plain = run("C-SOBA", 1.0)
    yield all_of(
        "Error feedback removes the error floor of heterogeneous workers",
        (lower(each, plain, 100) for each in (run("EF-SOBA", 1.0), run("C-SOBA", 0.0))),
    )
    if "CM-SOBA-MSC" in floors:
        claim = lower(run("CM-SOBA-MSC", 1.0), run("CM-SOBA", 1.0), 2)
        yield claim._replace(statement="Multi-step compression lowers that floor")
    header = [
        f"{'heterogeneous' if h else 'identical'}, noise {noise:g}"
        for h, noise in quadratics.CASES
    ]
    rows = [
        [name, *(statistics.spread(ends) for ends in quadratics.ends(group))]
        for name, group in floors.items()
    ]
    yield Table("Error floors", quadratics.FLOORS, [["method", *header], *rows])


def _speedup(runs: Mapping[int, Outcome]) -> Iterator[Claim | Table]:
    def faster(few: int, many: int) -> Claim:
        ours, rival = (
            dataclasses.replace(runs[n], title=f"{n} workers") for n in (many, few)
        )
        criterion = {"target": quadratics.TARGET, "factor": 0.75 * many / few}
        return cheaper("", ours, rival, quadratics.SCORE, cost="step", **criterion)

    yield all_of(
        "C-SOBA has a linear speedup in the number of workers",
        itertools.starmap(faster, itertools.pairwise(runs)),
    )
    steps = {n: quadratics.steps_of(outcome) for n, outcome in runs.items()}
    first = steps[min(steps)]
    rows = [
        [
            str(n),
            f"{steps[n]:g}",
            f"{first / steps[n]:.1f}",
            f"{each.step_sizes[0]:.3g}",
        ]
        for n, each in runs.items()
    ]
    header = ["workers", "steps", "speedup", "upper step size"]
    yield Table("Linear speedup", quadratics.SPEEDUP, [header, *rows])


def _draw_speedup(runs: Mapping[int, Outcome], ax: Any) -> None:
    workers, steps = list(runs), list(map(quadratics.steps_of, runs.values()))
    linear = [steps[0] * workers[0] / n for n in workers]
    ax.loglog(workers, linear, "--", c="0.4", label="linear")
    ax.loglog(workers, steps, "o", c="#0072B2", label="C-SOBA")
    ax.set_xticks(workers, list(map(str, workers)))
    ax.set_xticks([], minor=True)
    ax.set(xlabel="workers", ylabel="steps to the target", title="Linear speedup")


PAPER = Paper(
    "csoba",
    "C-SOBA, CM-SOBA and EF-SOBA on MNIST",
    "He, Hu, Huang, Lu, Wang and Yuan (2024), Distributed Bilevel Optimization with "
    "Communication Compression, arXiv:2405.18858. Methods, sizes and criteria are our "
    "formulation; no number is taken from the paper",
    _parts,
    _report,
)
