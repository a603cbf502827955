"""SOBA at the messages of EF-SOBA+, and the search for its settings."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.ranking.realistic.tasks import WORKERS, End, Task
from dbojax.bench.tuning import SEED, Tuner
from dbojax.channels._codec import Link
from dbojax.channels._links import over_server

# The rate of the control variates, and the factor of the error that is fed back.
FEEDBACK = {"both": (0.1, 1.0), "EF21": (1.0, 0.0), "EF14": (0.0, 1.0)}
_SEEDS = range(SEED, SEED + 8)  # those on which the search repeats its choice


class Settings(NamedTuple):
    """What the search chooses. All are numbers, so that one program serves."""

    adam: bool  # for x; otherwise SGD
    upper_step: float
    lower_step: float  # of y and z
    b1: float = 0.9  # of Adam
    momentum: float = 0.0  # Nesterov's, of y and z
    warm_up: int = 1  # steps of x
    lower_decays: bool = True  # x always does, linearly in the second half
    feedback: tuple[float, float] = FEEDBACK["both"]


def soba(problem: dbo.Problem, steps: Any, s: Settings) -> dbo.Algorithm:
    def left(t: Any) -> Any:
        return jnp.clip(2 * (1 - t / steps), 0, 1)

    def upper(t: Any) -> Any:
        return s.upper_step * left(t) * jnp.minimum(1, (t + 1) / s.warm_up)

    def lower(t: Any) -> Any:
        return s.lower_step * jnp.where(s.lower_decays, left(t), 1)

    adam = optax.conditionally_transform(
        optax.scale_by_adam(s.b1), lambda step: s.adam > 0
    )
    rate, decay = s.feedback
    link = Link(dbo.compressors.blockwise(), lambda size: rate, True, 1.0, decay)
    return dbo.algorithms.soba(
        problem,
        channel=over_server(link, link),
        upper_step=optax.chain(adam, optax.scale_by_learning_rate(upper)),
        lower_step=optax.sgd(lower, s.momentum, nesterov=True),
    )


def trainer(task: Task) -> Callable[[int, int, Settings], End]:
    """Return ``(steps, seed, settings) -> End``, which compiles once."""

    @jax.jit
    def train(parts: Any, steps: Any, seed: Any, settings: Settings) -> Any:
        method, own = soba(task.problem, steps, settings), task._replace(parts=parts)
        first, key = own.first(method, seed)
        sampler, (of_rows, of_steps) = own.sampler(), jax.random.split(key)

        def step(t: jax.Array, carry: tuple) -> tuple:
            key = jax.random.fold_in(of_steps, t)
            state, metrics = method.step(key, carry[0], sampler(of_rows, t))
            return state, carry[1] + metrics.traffic.total / WORKERS

        last, sent = jax.lax.fori_loop(0, steps, step, (first, jnp.zeros(())))
        return own.end(method, last, sent)

    parts = jax.tree.map(jnp.asarray, task.parts)

    @functools.cache
    def run(steps: int, seed: int, settings: Settings) -> End:
        end = train(parts, steps, seed, jax.tree.map(np.float32, settings))
        return End(*map(float, end))

    return run


def _scaled(s: Settings, factor: float) -> Settings:
    return s._replace(
        upper_step=factor * s.upper_step, lower_step=factor * s.lower_step
    )


def _neighbors(s: Settings) -> Iterator[Settings]:
    """Yield the settings that differ in one choice, with the step size that it asks."""
    x, y = s.upper_step, s.lower_step
    for factor in 0.5, 2:
        yield s._replace(upper_step=factor * x)
        yield s._replace(lower_step=factor * y)
        yield _scaled(s, factor)
    yield s._replace(lower_decays=not s.lower_decays)
    yield from (s._replace(feedback=own) for own in FEEDBACK.values())
    if s.momentum:
        yield s._replace(momentum=0.0, lower_step=3 * y)
    else:
        yield s._replace(momentum=0.8, lower_step=y / 3)
    if s.warm_up > 1:
        yield s._replace(warm_up=1, upper_step=x / 2)
    else:
        yield s._replace(warm_up=10, upper_step=2 * x)
    if s.adam:
        yield s._replace(b1=0.6 if s.b1 == 0.9 else 0.9)


def tuned(
    run: Callable[[int, int, Settings], End], start: Settings, lengths: Sequence[int]
) -> dict[int, Settings]:
    """Return the settings for each length, by the last validation loss.

    The benchmarks' search brackets the two step sizes for the first length. It then
    chooses among neighboring settings until it keeps its choice, and each further
    length starts from that of the nearest one. Every choice has passed eight seeds.
    """

    def chosen(tuner: Tuner, steps: int, settings: Callable[..., Settings]) -> Settings:
        while trials := tuner.ask():
            for number, (values, seed) in enumerate(trials):
                last, first = (run(n, seed, settings(**values)) for n in (steps, 0))
                tuner.tell(number, last.validation, first.validation)
        return settings(**tuner.choice().values)

    def climbed(best: Settings, steps: int) -> Settings:
        seen = set()
        while best not in seen:
            seen.add(best)
            grid = {"own": list(dict.fromkeys([best, *_neighbors(best)]))}
            best = chosen(Tuner({}, grid), steps, lambda own: own)
            # In a longer run, all neighbors may diverge.
            while any(run(steps, seed, best).validation == np.inf for seed in _SEEDS):
                best = _scaled(best, 0.5)
        return best

    sizes = {"upper_step": start.upper_step, "lower_step": start.lower_step}
    found = {lengths[0]: chosen(Tuner(sizes), lengths[0], start._replace)}
    for steps in lengths:
        nearest = min(found, key=functools.partial(_distance, steps))
        found[steps] = climbed(found[nearest], steps)
    return found


def _distance(a: int, b: int) -> float:
    return max(a / b, b / a)
