"""(FG)²U+: condensation and cleaning, and the memory of a long unroll."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import optax

from dbojax import hypergradients
from dbojax._helpers import _trees
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.papers.plus import summary
from dbojax.bench.registry.problems import Problems

_METHODS = "fg2u_plus", "truncated", "hessian_free", "binomial"
_OURS, _EXACT, _REVERSE = "(FG)²U+", "binomial checkpoints", "reverse mode"
_RATE = 0.2  # of the condensation's training; the scores use it, too
_IMAGES: dict[str, Any] = {
    "task": f"distillation:scoring_steps=300:scoring_rate={_RATE}",
    "data": "mnist",
    "side": 14,
    "model": "mlp:16",
    "nodes": 1,
    "partition": "iid",
    "batch_size": 256,
}
_COMPARED = "fg2u-condensation", "fg2u-cleaning"


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return two comparisons of estimators, and the measurement of long unrolls."""
    short = size == "short"
    common: dict[str, Any] = {
        "methods": _METHODS,
        "schedule": "linear",
        "seeds": 1 if short else 5,
        "controls": "none",
        "tune": "auto",
    }
    condensation = Experiment(
        title="data condensation",
        keywords={"inner_steps": 30, "lowest": 0, "highest": 1},
        steps=100 if short else 400,
        evaluations=1,
        grid={"lower_step": [_RATE]},
        step_sizes=dict.fromkeys(_METHODS, (0.0316, _RATE)),
        **_IMAGES | common,
    )
    if short:
        return {"fg2u-condensation": condensation}
    cleaning = Experiment(
        title="data cleaning",
        task="cleaning",
        data="mnist",
        side=14,
        samples=1000,
        nodes=1,
        partition="iid",
        keywords={"inner_steps": 30},
        steps=100,
        evaluations=4,
        step_sizes=dict.fromkeys(_METHODS, (1.0, 3.16)) | {"hessian_free": (1.0, 1.0)},
        **common,
    )
    arguments = _IMAGES | {"rate": _RATE, "seeds": 5, "depths": [30, 3000]}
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
    found = [results[name] for name in _COMPARED if name in results]
    yield from map(_ahead, found)
    e = found[0].experiment
    yield Table(
        _OURS,
        f"{summary.caption(found)} The data are MNIST at {e.side} × {e.side} pixels, "
        f"with {e.keywords['inner_steps']} inner steps. Tuning of each column: "
        f"{found[0].tuning}.",
        summary.cells(found, (_OURS, "truncated", "Hessian-free", "exact")),
    )
    if "fg2u-memory" in results:
        yield from _memory(results["fg2u-memory"])


def _ahead(comparison: Comparison) -> Claim:
    ours, *biased, exact = comparison.outcomes
    statement = "(FG)²U+ beats the truncated and the Hessian-free estimator in "
    seeds = comparison.experiment.seeds
    claim = summary.beats(statement + comparison.title, ours, biased, seeds)
    exactly = f"Exact gradients reach {statistics.scored(exact)}."
    return claim._replace(evidence=f"{claim.evidence} {exactly}")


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
        "1 %, and finite on every seed. Exact binomial checkpoints take "
        f"{rows[_EXACT][-1]:.2f} MiB.",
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
