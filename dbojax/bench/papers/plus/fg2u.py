"""(FG)²U+: condensation and cleaning, and the memory of a long unroll."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import optax

from dbojax import _trees, hypergradients
from dbojax.bench import statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import fg2u
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.problems import Problems
from dbojax.bench.results import Comparison, Outcome
from dbojax.bench.statistics import all_of, higher

__all__ = ["parts", "report"]

_METHODS = "fg2u_plus", "truncated", "hessian_free", "binomial"
_OURS, _EXACT, _REVERSE = "(FG)²U+", "binomial checkpoints", "reverse mode"
_STEP_SIZES = {
    "fg2u-condensation": dict.fromkeys(_METHODS, (0.0316, 0.2)),
    "fg2u-cleaning": dict.fromkeys(_METHODS, (1.0, 3.16))
    | {"hessian_free": (1.0, 1.0)},
}
_REMARKS = {
    "fg2u-condensation": "x is one image for each class. Each step trains a new "
    "network on them, and the score is that of 5 new networks that train 10 times as "
    "long.",
    "fg2u-cleaning": "Half of the training labels are random. Each step continues with "
    "the last classifier.",
}


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return two comparisons of estimators, and the measurement of long unrolls."""
    short, full = size == "short", size == "full"
    methods, seeds = (_METHODS[:3], 1) if short else (_METHODS, 5)
    common: dict[str, Any] = {"methods": methods, "seeds": seeds, "tune": "auto"}

    def stored(name: str) -> dict[str, tuple[float, float]]:
        return (
            {} if full else {m: s for m, s in _STEP_SIZES[name].items() if m in methods}
        )

    images = fg2u.PAPER.parts(size)["condensation"]
    assert isinstance(images, Experiment)
    rate = images.keywords["lower_step"]  # part of the problem: the scores use it, too
    condensation = dataclasses.replace(
        images,
        keywords={k: images.keywords[k] for k in ("inner_steps", "lowest", "highest")},
        grid={"lower_step": [rate]},
        step_sizes=stored("fg2u-condensation"),
        jobs=None,
        **common,
    )
    cleaning = Experiment(
        title="Data cleaning",
        task="cleaning",
        data="mnist",
        side=None if full else 14,
        samples=None if full else 1000,
        nodes=1,
        partition="iid",
        keywords={"inner_steps": 100 if full else 30},
        steps=2000 if full else 100,
        schedule="linear",
        evaluations=4,
        controls="none",
        step_sizes=stored("fg2u-cleaning"),
        **common,
    )
    fields = "task", "data", "side", "model", "nodes", "partition", "batch_size"
    arguments = {name: getattr(images, name) for name in fields}
    arguments |= {"rate": rate, "seeds": seeds, "depths": [30, 3000]}
    if short:
        return {"fg2u-condensation": condensation}
    return {
        "fg2u-condensation": condensation,
        "fg2u-cleaning": cleaning,
        "fg2u-memory": Measurement(long_unrolls, arguments, data="mnist"),
    }


def long_unrolls(
    depths: Sequence[int], rate: float, seeds: int, **setting: Any
) -> dict[str, Any]:
    """Measure memory, and compare the seeds' first estimates with the exact ones."""
    problems = Problems(Experiment(**setting), on_devices=False)
    task: Any = problems.instance(0).task

    def given(seed: int) -> tuple:
        own, key = problems.instance(seed).task, jax.random.key(seed)
        batch = own.sampler(setting["batch_size"])(key, 0)
        return key, own.x0, own.y0, (), jax.tree.map(lambda a: a[0], batch)

    def compiled(estimator: Any, depth: int) -> Any:
        hyper = estimator(task.problem, task.inner(rate, depth))
        return jax.jit(hyper.estimate).lower(*starts[0]).compile()

    def cosine(ours: tuple, exact: tuple) -> float | None:
        if not (ours[3].ok and exact[3].ok):
            return None
        lengths = _trees.norm(ours[0]) * _trees.norm(exact[0])
        return float(optax.tree.vdot(ours[0], exact[0]) / lengths)

    starts = [given(seed) for seed in range(seeds)]
    estimators = {
        _OURS: hypergradients.subspace,
        _EXACT: hypergradients.binomial,
        _REVERSE: hypergradients.reverse,
    }
    programs = {k: [compiled(v, t) for t in depths] for k, v in estimators.items()}
    rows = {
        name: [each.memory_analysis().temp_size_in_bytes / 2**20 for each in row]
        for name, row in programs.items()
    }
    pairs = zip(programs[_OURS], programs[_EXACT], strict=True)
    cosines = [[cosine(a(*s), b(*s)) for s in starts] for a, b in pairs]
    return {"depths": depths, "rows": rows, "cosines": cosines}


def report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    """Compare (FG)²U+ with the biased estimators, and check its memory."""
    for name, remark in _REMARKS.items():
        if comparison := results.get(name):
            yield _ahead(comparison)
            yield Table.of(comparison, remark)
    if "fg2u-memory" in results:
        yield from _memory(results["fg2u-memory"])


def _ahead(comparison: Comparison) -> Claim:
    def claim(outcome: Outcome) -> Claim:
        return all_of(
            f"{comparison.title}: (FG)²U+ beats the truncated and the Hessian-free "
            "estimator",
            (higher("", outcome, r, wins=seeds, least=0.5) for r in (truncated, free)),
        )

    ours, truncated, free, *exact = comparison.outcomes
    seeds = comparison.experiment.seeds
    too_close = any(claim(each).held is False for each in exact)
    cause = "Exact gradients do not win on every seed either." * too_close
    return claim(ours)._replace(cause=cause)


def _memory(used: Mapping[str, Any]) -> Iterator[Claim | Table]:
    rows, (first, *_, last) = used["rows"], used["depths"]
    ours, reverse, cosines = rows[_OURS], rows[_REVERSE], used["cosines"][-1]
    finite = len(cosines) - cosines.count(None)
    held = max(ours) <= 1.01 * ours[0] and finite == len(cosines)
    yield Claim(
        f"(FG)²U+ stays finite in the same memory at {last} inner steps",
        # A compiler that reports no growth for reverse mode reports nothing.
        held if reverse[-1] > reverse[0] > 0 else None,
        f"{ours[0]:.2f} MiB at T = {first} and {ours[-1]:.2f} at T = {last}, where the "
        f"estimate is finite on {finite} of {len(cosines)} seeds. Required: within "
        "1 %, and finite on every seed.",
    )
    agreement = (
        "not finite" if None in each else statistics.spread(each)
        for each in used["cosines"]
    )
    yield Table(
        "Long unrolls",
        "MiB of temporary buffers in the compiled hypergradient of the condensation "
        "task, and the cosine between (FG)²U+ and the exact gradient at the initial x.",
        [
            ["estimator", *(f"T = {depth}" for depth in used["depths"])],
            *([name, *(f"{m:.2f}" for m in row)] for name, row in rows.items()),
            [f"cosine of {_OURS}", *agreement],
        ],
    )
