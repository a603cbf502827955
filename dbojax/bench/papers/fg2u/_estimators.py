"""Claims on the estimator itself, in data condensation: accuracy, phases, devices."""

import dataclasses
import functools
import time
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np
import optax

from dbojax import hypergradients
from dbojax._helpers import _trees
from dbojax.base import Algorithm, Hypergradient, Problem
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison
from dbojax.bench.experiment import Experiment, seeds_of
from dbojax.bench.papers import _ratios
from dbojax.bench.papers.paper import Claim, Measurement, Reported, Table
from dbojax.bench.registry.methods import Setting, _unrolled
from dbojax.bench.registry.problems import Problems
from dbojax.hypergradients.inner import Inner

_INNER_STEPS, _INNER_RATE, _CHUNK = 30, 0.5, 32
_DIRECTIONS = 32, 8192  # as in training; many more than x has entries
_DEVICES, _SHARED_DIRECTIONS, _ROUNDING = 4, 2048, 1e-3
_BIASED = {
    "truncated": functools.partial(hypergradients.truncated, last=6),
    "Hessian-free": hypergradients.hessian_free,
}
_IMAGES = Experiment(
    task="distillation:scoring_steps=300:scoring_rate=0.5",
    data="mnist",
    side=7,
    model="mlp:16",
    nodes=1,
    partition="iid",
    batch_size=256,
    seeds=5,
    seed_offset=_ratios.NEW_SEEDS,
)


def _forward(directions: int, **keywords: Any) -> functools.partial[Hypergradient]:
    forward = hypergradients.forward_gradient
    return functools.partial(forward, directions=directions, chunk=_CHUNK, **keywords)


def _two_phases(s: Setting, inner_steps: int, lowest: int, highest: int) -> Algorithm:
    """Return Hessian-free steps, then as many of (FG)²U at a tenth of the rate."""
    half = s.steps // 2

    def estimator(problem: Problem, inner: Inner) -> Hypergradient:
        first = hypergradients.hessian_free(problem, inner=inner)
        second = _forward(_DIRECTIONS[0])(problem, inner)
        return hypergradients.two_phase(first, half, second)

    phase = dataclasses.replace(s, steps=half)
    rates = [phase.scheduled(share * s.upper_step) for share in (1, 0.1)]
    rate: Any = optax.join_schedules(rates, [half])
    s = dataclasses.replace(s, upper_step=rate, schedule=None)
    return _unrolled.personal("", estimator).build(s, inner_steps, lowest, highest)


def _estimates(
    setting: Mapping[str, Any], estimators: Mapping[Any, Any]
) -> dict[Any, list[tuple[np.ndarray, float]]]:
    """Return each estimator's hypergradient and CPU seconds at the seeds' starts."""
    experiment = Experiment(**setting)
    problems, programs = Problems(experiment, on_devices=False), {}
    found = {name: [] for name in estimators}
    for seed in seeds_of(experiment):
        task: Any = problems.instance(seed).task
        key, inner = jax.random.key(seed), task.inner(_INNER_RATE, _INNER_STEPS)
        batch = jax.jit(task.sampler(experiment.batch_size))(key, 0)
        batch = jax.tree.map(lambda leaf: np.asarray(leaf)[0], batch)
        for name, estimator in estimators.items():
            hyper = estimator(task.problem, inner=inner)
            given = key, task.x0, task.y0, hyper.init(task.x0, task.y0), batch
            if name not in programs:  # the seeds have the same objectives
                programs[name] = jax.jit(hyper.estimate).lower(*given).compile()
            begin = time.process_time()
            estimate = jax.block_until_ready(programs[name](*given))[0]
            seconds = time.process_time() - begin
            found[name].append((np.asarray(_trees.ravel(estimate), float), seconds))
    return found


def errors(**setting: Any) -> dict[str, list[float]]:
    """Return each estimator's relative errors at its best scale, which Adam ignores."""
    estimators = {str(count): _forward(count) for count in _DIRECTIONS} | _BIASED
    found = _estimates(setting, estimators | {"exact": hypergradients.reverse})
    exact = found.pop("exact")

    def error(a: np.ndarray, b: np.ndarray) -> float:
        cosine = a @ b / (np.linalg.norm(a) * np.linalg.norm(b))
        return float(np.sqrt(1 - np.clip(cosine, 0, 1) ** 2))

    return {
        name: [error(a, b) for (a, _), (b, _) in zip(own, exact, strict=True)]
        for name, own in found.items()
    }


def division(**setting: Any) -> dict[str, list[float]]:
    """Return the CPU seconds of a device alone and among several, and the deviation."""
    import loky

    # JAX fixes its devices when it starts.
    devices = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(_DEVICES)}
    with loky.ProcessPoolExecutor(1, env=devices) as process:
        return process.submit(_division, setting).result()


def _division(setting: Mapping[str, Any]) -> dict[str, list[float]]:
    mesh = jax.sharding.Mesh(jax.devices()[:_DEVICES], ("directions",))
    over = hypergradients.directions.sharded(mesh, "directions")
    forward = functools.partial(_forward, _SHARED_DIRECTIONS)
    estimators = {"alone": forward(), "shared": forward(over=over)}
    alone, shared = _estimates(setting, estimators).values()
    return {
        "alone": [seconds for _, seconds in alone],
        "shared": [seconds / mesh.size for _, seconds in shared],
        "deviation": [
            float(np.linalg.norm(a - b) / np.linalg.norm(a))
            for (a, _), (b, _) in zip(alone, shared, strict=True)
        ],
    }


_TWO_PHASES = dataclasses.replace(
    _unrolled.METHODS["hessian_free"], label="two phases", build=_two_phases
)
_RATES = {"two phases": 0.1, "fg2u": 0.0316, "hessian_free": 0.0316}  # stored
PARTS = {
    "accuracy": Measurement(errors, _IMAGES.as_dict(), data="mnist"),
    "devices": Measurement(division, _IMAGES.as_dict(), data="mnist"),
    "phases": dataclasses.replace(
        _IMAGES,
        title="Data condensation in two phases",
        methods=(_TWO_PHASES, "fg2u", "hessian_free"),
        keywords={"inner_steps": _INNER_STEPS, "lowest": 0, "highest": 1}
        | {"directions": _DIRECTIONS[0], "chunk": _CHUNK},
        steps=400,
        schedule="linear",
        evaluations=1,
        grid={"upper_step": (0.01, 0.0316, 0.1, 0.316), "lower_step": [_INNER_RATE]},
        tune=4,
        step_sizes={name: (rate, _INNER_RATE) for name, rate in _RATES.items()},
    ),
}


def report(results: Mapping[str, Any]) -> Iterator[Reported]:
    """Yield the claims and the table of these parts."""
    yield from _accuracy(results["accuracy"])
    yield from _phases(results["phases"])
    yield _devices(**results["devices"])


def _accuracy(found: Mapping[str, list[float]]) -> Iterator[Claim]:
    for count in _DIRECTIONS:
        for name in _BIASED:
            ours, theirs = found[str(count)], found[name]
            yield Claim(
                f"With {count} directions, (FG)²U is more accurate than the {name} "
                "hypergradient",
                bool(np.less(ours, theirs).all()) if np.min(theirs) > 0 else None,
                "Relative error at the start of condensation, after the best "
                f"rescaling: {_ratios.with_range(ours)} against "
                f"{_ratios.with_range(theirs)}. Required: smaller on every seed.",
            )


def _phases(comparison: Comparison) -> Iterator[Reported]:
    ours, *baselines = comparison.outcomes
    for each in baselines:
        statement = f"Two phases beat as many steps of {each.title} alone"
        yield statistics.higher(statement, ours, each, every_seed=True, least=0.5)
    remark = (
        "The first phase is Hessian-free, and the second has as many steps of (FG)²U "
        "at a tenth of the rate."
    )
    yield Table.brief(comparison, remark)


def _devices(alone: list[float], shared: list[float], deviation: list[float]) -> Claim:
    factor = _ratios.OF_IDEAL * _DEVICES
    divides = np.median(alone) >= factor * np.median(shared)
    return Claim(
        "The work of (FG)²U divides among devices",
        bool(divides and np.max(deviation) < _ROUNDING) if np.min(shared) > 0 else None,
        f"CPU time of one device for {_SHARED_DIRECTIONS} directions, over that of "
        f"each of {_DEVICES} virtual ones: {_ratios.ratio(alone, shared)}; the "
        f"estimates differ by {statistics.number(max(deviation))} of their norm. "
        f"Required: a factor of {factor:g}, and less than {_ROUNDING}.",
    )
