"""C-SOBA and its variants: bytes on MNIST, error floors, and linear speedup."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _ratios
from dbojax.bench.papers import csoba_quadratics as quadratics
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Paper,
    Reported,
    Size,
    Table,
    legend,
    stored_steps,
)
from dbojax.bench.report import figures
from dbojax.bench.statistics import all_of, cheaper, higher, within

_SCORE = "test_accuracy"
_LOSS = 0.02  # of accuracy that still counts as "not severe"
_BELOW = 0.02, 0.03, 0.04, 0.05  # the targets lie so far below the end of SOBA
_LEARNED = 0.8  # below this accuracy, a comparison on MNIST says nothing

# Of x, y and z (`linear_step`), stored for the default size.
_STEP_SIZES = {
    "soba": (1.0, 0.316, 0.1),
    "c_soba": (1.0, 0.316, 0.01),
    "cm_soba": (0.1, 3.16, 1.0),
    "ef_soba": (3.16, 0.1, 0.000316),
    "ef_soba+ternary": (0.316, 10.0, 3.16),
}


def _parts(size: Size) -> dict[str, Experiment]:
    seeds = 1 if size == "short" else 5
    mnist = Experiment(
        title="MNIST",
        task="representation",
        data="mnist",
        side=14,
        samples=20_000,
        methods=list(_STEP_SIZES),
        partition="dirichlet:0.1",
        batch_size=32,
        steps=1000,
        schedule="cosine",
        evaluations=100,
        seeds=seeds,
        seed_offset=_ratios.NEW_SEEDS,
        controls="none",
        tune="auto",
        search=["linear_step"],
        step_sizes=stored_steps(_STEP_SIZES),
    )
    if size == "full":  # tuned by the run
        larger = {"side": None, "samples": None, "model": "mlp:96:64", "steps": 5000}
        mnist = dataclasses.replace(mnist, step_sizes={}, **larger)
    parts: dict[str, Experiment] = {"mnist": mnist}
    parts["mnist-cautious"] = dataclasses.replace(
        mnist,
        title="MNIST, equal step sizes",
        methods=("soba", "ef_soba+ternary"),
        tune=None,
        search=(),
        step_sizes=dict.fromkeys(("soba", "ef_soba+ternary"), (0.1, 1.0)),
    )
    if size == "full":
        parts["mnist-iid"] = dataclasses.replace(
            mnist, title="MNIST, IID", partition="iid"
        )
    methods = ["C-SOBA", "EF-SOBA"] if size == "short" else quadratics.METHODS
    for method in methods:
        parts[f"floors-{method}"] = quadratics.floors_of(method, seeds)
    for method in quadratics.EQUAL_UPLOADS if size != "short" else ():
        parts[f"uploads-{method}"] = quadratics.at_equal_uploads(method, seeds)
    workers = {"short": (4, 16), "default": (2, 8, 32), "full": (1, 4, 16, 64)}[size]
    for n in workers:
        parts[f"speedup-{n}"] = quadratics.speedup_of(n, seeds)
    noise = (workers[-1] / workers[0]) ** 0.5
    parts["control"] = quadratics.speedup_of(workers[-1], seeds, noise)
    return parts


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    def starting(prefix: str) -> dict[str, Any]:
        names = [name for name in results if name.startswith(prefix)]
        return {name.removeprefix(prefix): results[name] for name in names}

    mnist = list(starting("mnist").values())
    speedup = {int(n): each.outcomes[0] for n, each in starting("speedup-").items()}
    yield Difference(
        "Our formulation follows the paper's abstract and the code of SOBA "
        "(benchmark_bilevel). We have compared neither its listings nor its code, and "
        "EF-SOBA is the least certain. Sizes and criteria are ours, z is not clipped, "
        "and the downlink is dense. Claims on MNIST concern the variant with the "
        "lowest validation loss, and all methods are tuned; we recall no protocol. The "
        "speedup has step sizes in proportion to the workers. In its control, their "
        "variance grows likewise, as if they shared one batch."
    )
    yield Figure(
        "csoba",
        "Accuracy over bytes, and the steps on a noisy quadratic.",
        [
            *(functools.partial(figures.draw, each) for each in mnist),
            functools.partial(_draw_speedup, speedup),
        ],
    )
    for comparison in mnist:
        yield from _savings(comparison)
        remark = f"The backbone is x, and the linear head is y. {legend(comparison)}"
        yield Table.brief(comparison, remark, "worst seed", "MB")
    yield from _floors(starting("floors-"))
    yield from _multi_step(starting("uploads-"))
    few, *_, many = speedup
    control = {few: speedup[few], many: results["control"].outcomes[0]}
    yield _ratios.controlled(_speedup(speedup), _speedup(control))


def _savings(comparison: Comparison) -> Iterator[Claim]:
    def best(variants: list[Outcome]) -> Outcome:  # never by the score that is judged
        return min(
            variants, key=lambda o: statistics.final(o, "validation_loss").mean()
        )

    soba, *compressed = comparison.outcomes
    random_k = best([each for each in compressed if each.name.endswith("_soba")])
    statement = f"A tenth of the uploads causes no severe loss ({comparison.title})"
    yield within(statement, random_k, soba, margin=_LOSS, least=_LEARNED)
    end = statistics.final(soba, _SCORE).mean()
    targets = [max(_LEARNED, end - below) for below in _BELOW]
    yield _nearly_a_tenth(comparison.title, best(compressed), soba, targets)
    for what, cost in ("uploads", "megabytes"), ("bytes, both ways", "total_megabytes"):
        statement = (
            f"The same accuracy takes a tenth of the {what} ({comparison.title})"
        )
        yield _ratios.saves(statement, best(compressed), soba, targets[0], 10, cost)


def _nearly_a_tenth(
    title: str, ours: Outcome, soba: Outcome, targets: list[float]
) -> Claim:
    """Judge with a margin: a step saves 9.96 times, so noise decides a factor of 10."""
    factor, cost = 10 * _ratios.OF_IDEAL, "megabytes"
    claim = all_of(
        f"The same accuracy takes nearly a tenth of the uploads ({title})",
        (_ratios.saves("", ours, soba, each, factor, cost) for each in targets),
    )
    found = (
        f"{_ratios.saving(ours, soba, _SCORE, each, cost)} for "
        f"{statistics.shown(each, _SCORE)}"
        for each in targets
    )
    evidence = (
        f"Uploads of {soba.title} over those of {ours.title}: {', '.join(found)}. "
        f"Required: {factor:g} for each target."
    )
    return statistics.reworded(claim, evidence, (ours, soba), _SCORE)


def _lower(ours: Outcome, rival: Outcome, factor: float, least: float = 0.1) -> Claim:
    options = {"factor": factor, "least": least, "last": quadratics.LAST}
    return higher("", ours, rival, quadratics.SCORE, medians=True, **options)


def _multi_step(runs: Mapping[str, Comparison]) -> Iterator[Claim]:
    for name in (name for name in runs if f"{name}-MSC" in runs):
        pair = plain, ours = [runs[n].outcomes[0] for n in (name, f"{name}-MSC")]
        claim = _lower(ours, plain, _ratios.CLEARLY, quadratics.TARGET)
        ends = (statistics.final(o, quadratics.SCORE, quadratics.LAST) for o in pair)
        claim = claim._replace(
            statement=f"{name}-MSC beats {name} at equal uploads and samples",
            evidence="Ratio of the final hypergradients on the noisy heterogeneous "
            f"quadratic, both tuned: {_ratios.ratio(*ends)}. {claim.evidence}",
        )
        yield statistics.at_equal(claim, ours, plain, "megabytes")


def _floors(floors: Mapping[str, list[Comparison]]) -> Iterator[Claim | Table]:
    def run(method: str, heterogeneity: float) -> Outcome:
        outcome = quadratics.case(floors[method], heterogeneity, noise=0.0)
        workers = "heterogeneous" if heterogeneity else "identical"
        return dataclasses.replace(outcome, title=f"{method}, {workers} workers")

    plain = run("C-SOBA", 1.0)
    others = run("EF-SOBA", 1.0), run("C-SOBA", 0.0)
    claim = all_of(
        "Error feedback removes the error floor of heterogeneous workers",
        (_lower(each, plain, 100) for each in others),
    )
    ends = (
        f"{each.title}: {quadratics.floor_of(each):.1e}" for each in (plain, *others)
    )
    evidence = f"{'; '.join(ends)}. Required: the first is 100 times each other one."
    yield statistics.reworded(claim, evidence, [plain, *others], quadratics.SCORE)
    if "CM-SOBA-MSC" in floors:
        claim = _lower(run("CM-SOBA-MSC", 1.0), run("CM-SOBA", 1.0), 2)
        yield claim._replace(statement="Multi-step compression lowers that floor")
    # The cases with noise decide nothing; `--only` prints them.
    rows = [
        [name, *(f"{quadratics.floor_of(run(name, h)):.1e}" for h in (0.0, 1.0))]
        for name in floors
    ]
    header = ["method", "identical workers", "heterogeneous workers"]
    yield Table(
        "Error floors",
        quadratics.caption(floors["C-SOBA"][0].experiment),
        [header, *rows],
    )


def _speedup(runs: Mapping[int, Outcome]) -> Claim:
    def faster(few: int, many: int) -> Claim:
        ours, rival = (
            dataclasses.replace(runs[n], title=f"{n} workers") for n in (many, few)
        )
        criterion = {
            "target": quadratics.TARGET,
            "factor": _ratios.OF_IDEAL * many / few,
        }
        return cheaper("", ours, rival, quadratics.SCORE, cost="step", **criterion)

    claim = all_of(
        "C-SOBA has a linear speedup in the number of workers",
        itertools.starmap(faster, itertools.pairwise(runs)),
    )
    needed = {n: quadratics.steps_of(each) for n, each in runs.items()}
    steps = (
        f"{f'{k:g}' if math.isfinite(k) else 'never'} with {n}"
        for n, k in needed.items()
    )
    criterion = quadratics.SCORE, quadratics.TARGET, "step"
    ratios = (
        _ratios.saving(many, few, *criterion)
        for few, many in itertools.pairwise(runs.values())
    )
    evidence = (
        f"Steps to a hypergradient of {quadratics.TARGET} on the quadratic, with noise "
        f"and identical workers: {', '.join(steps)}; speedups: {', '.join(ratios)}. "
        f"Required: {100 * _ratios.OF_IDEAL:g} % of each ideal speedup."
    )
    return statistics.reworded(claim, evidence, runs.values(), quadratics.SCORE)


def _draw_speedup(runs: Mapping[int, Outcome], ax: Any) -> None:
    workers, steps = list(runs), list(map(quadratics.steps_of, runs.values()))
    linear = [steps[0] * workers[0] / n for n in workers]
    ax.loglog(workers, linear, "--", c="0.4", label="linear")
    ax.loglog(workers, steps, "o", c="#0072B2", label="C-SOBA")
    ax.set_xticks(workers, list(map(str, workers)))
    ax.set_xticks([], minor=True)
    ax.set(xlabel="workers", ylabel="steps to the target", title="Speedup")


PAPER = Paper(
    "csoba",
    "C-SOBA, CM-SOBA and EF-SOBA on MNIST",
    "He, Hu, Huang, Lu, Wang and Yuan (2024), Distributed Bilevel Optimization with "
    "Communication Compression, arXiv:2405.18858",
    _parts,
    _report,
    optional=("mnist-cautious", "floors-SOBA"),
    full="The full size has all of MNIST, IID and not, with a wider network, 5000 "
    "steps and every method tuned, and up to 64 workers on the quadratic. It lacks the "
    "paper's networks and step sizes, and, as we recall them, its experiments on CIFAR "
    "and on hyperparameters.",
)
