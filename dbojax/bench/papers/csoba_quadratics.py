"""C-SOBA and its variants on quadratics, whose hypergradient is known."""

from collections.abc import Callable, Sequence
from typing import Any

import optax

from dbojax import algorithms, oracles
from dbojax.base import Algorithm, Oracle
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers._ratios import NEW_SEEDS
from dbojax.bench.registry.methods import Method, Setting

SCORE, TARGET = "hypergradient_norm", 0.2
LAST = 10  # evaluations, 20 steps apart, whose mean is a floor

_STEP, _STEPS = 0.01, 3000
_STEP_PER_WORKER = 4e-4  # of x; the noise floor then lies below the target
ROUNDS = 10  # of multi-step compression
# Step sizes of x at equal uploads: those tried, per round, and the stored ones.
_GRID = 0.00316, 0.00562, 0.01, 0.0178
EQUAL_UPLOADS = {
    "CM-SOBA": 0.00562,
    "CM-SOBA-MSC": 0.0562,
    "EF-SOBA": 0.00562,
    "EF-SOBA-MSC": 0.0562,
}


def _method(
    label: str, factory: Callable[..., Algorithm], compressor: str, **keywords: Any
) -> Method:
    """Return a method with noisy directions, and 4 times x's step size for y and z."""

    def build(s: Setting, noise: float = 0.0) -> Algorithm:
        sizes = {"upper_step": s.upper_step, "lower_step": 4 * s.upper_step}
        oracle = noisy(oracles.soba(s.problem), noise)
        return factory(
            s.problem, compressor=s.compressor, oracle=oracle, **sizes, **keywords
        )

    return Method(label, build, "server", compressor, tuned=("upper_step",))


def noisy(oracle: Oracle, deviation: float) -> Oracle:
    """Add Gaussian noise to each entry of the directions."""

    def directions(key, *arguments):
        exact, memory = oracle.directions(key, *arguments)
        noise = optax.tree.random_like(key, exact)
        return optax.tree.add_scale(exact, deviation, noise), memory

    return oracle._replace(directions=directions)


METHODS = {
    each.label: each
    for each in (
        _method("SOBA", algorithms.c_soba, "none"),
        _method("C-SOBA", algorithms.c_soba, "random_k:2"),
        _method("CM-SOBA", algorithms.cm_soba, "random_k:2"),
        _method("CM-SOBA-MSC", algorithms.cm_soba, "random_k:2", rounds=ROUNDS),
        _method("EF-SOBA", algorithms.ef_soba, "random_k:2"),
        _method("EF-SOBA-MSC", algorithms.ef_soba, "random_k:2", rounds=ROUNDS),
    )
}


def floors_of(method: str, seeds: int) -> Experiment:
    """Return the experiment that finds where a method stalls in each case."""
    return Experiment(
        task="worker_quadratic",
        methods=[METHODS[method]],
        nodes=8,
        steps=_STEPS,
        evaluations=_STEPS // 20,
        seeds=seeds,
        jobs=seeds,
        sweep={"noise": [0.0, 0.1], "heterogeneity": [0.0, 1.0]},
        step_sizes={method: (_STEP, 0.0)},
    )


def at_equal_uploads(method: str, seeds: int) -> Experiment:
    """Return a method's experiment with a fixed budget of messages and of samples."""
    rounds = ROUNDS if method.endswith("MSC") else 1
    return Experiment(
        task="worker_quadratic",
        methods=[METHODS[method]],
        keywords={"noise": 0.1 / rounds**0.5},
        nodes=8,
        steps=_STEPS // rounds,
        evaluations=_STEPS // 20,
        seeds=seeds,
        seed_offset=NEW_SEEDS,
        grid={"upper_step": [round(rounds * size, 5) for size in _GRID]},
        tune=len(_GRID),
        step_sizes={method: (EQUAL_UPLOADS[method], 0.0)},
    )


def speedup_of(workers: int, seeds: int, noise: float = 1.0) -> Experiment:
    """Return the experiment that finds the steps to the target with so many workers."""
    return Experiment(
        task="worker_quadratic:heterogeneity=0",
        methods=[METHODS["C-SOBA"]],
        keywords={"noise": noise},
        nodes=workers,
        steps=32_000 // workers,
        evaluations=125,
        seeds=seeds,
        goal=TARGET,
        seed_offset=NEW_SEEDS,
        jobs=seeds,
        step_sizes={"C-SOBA": (workers * _STEP_PER_WORKER, 0.0)},
    )


def case(sweep: Sequence[Comparison], heterogeneity: float, noise: float) -> Outcome:
    """Return the runs of one case of `floors_of`."""
    swept = {"noise": noise, "heterogeneity": heterogeneity}
    return next(each.outcomes[0] for each in sweep if each.swept == swept)


def floor_of(outcome: Outcome) -> float:
    """Return the error floor of the median seed."""
    return statistics.median(statistics.final(outcome, SCORE, LAST))


def caption(e: Experiment) -> str:
    """Describe the table of the error floors."""
    return (
        f"Task {e.task} with {e.nodes} workers and 20 entries in x and y, of which "
        f"random-k sends 2; {e.steps} steps of size {_STEP} for x, and 4 times that "
        f"for y and z. Norm of the true hypergradient in the last {LAST} evaluations, "
        f"median of {e.seeds} seed{'s' * (e.seeds > 1)}."
    )


def steps_of(outcome: Outcome) -> float:
    """Return the steps until the median seed reaches the target."""
    return outcome.cost_to(SCORE, TARGET, "step")
