"""Choose the settings of the races in the simulation, by validation accuracy.

    python -m benchmarks.performance.network.tuning results/link [RACE/METHOD ...]

Each method gets eight trials on a seed that the races do not use. A trial doubles or
halves one setting of the best trial so far. The settings take turns, and one that did
not help turns round. The cost is the estimate of `--link` until the target. A trial
must reach it within nine tenths of its planned steps, or other seeds might never.
"""

import itertools
import math
from collections.abc import Iterator
from pathlib import Path

import jax

import dbojax as dbo
from benchmarks.performance.network import record, timing
from benchmarks.performance.network.racers import RACERS, Racer, Settings, exchanges
from benchmarks.performance.network.tasks import TASKS
from benchmarks.performance.network.timing import Run
from dbojax.bench._link import parsed
from examples.slow_link.train import SITES

TARGET = TASKS["features"].target
LINK, TRIALS, SEED = "10mbit,50ms", 8, 10
LONGEST = 200  # estimated seconds after which a trial gives up
STATIC = "K", "inner_steps", "rank", "batch"  # these compile again, so they come last


def estimate(run: Run) -> float:
    costs = timing.computing(run), run["reported"][-1] / 1e6, run["rounds"][-1]
    return parsed(LINK).seconds(*costs, nodes=SITES)


def simulated(
    race: str, racer: Racer, settings: Settings, out: Path, seed: int, limit: float
) -> Run:
    """Run on one device; only the tuning's seed sees the validation images."""
    task, part = TASKS[race], "validation" if seed == SEED else "test"
    method = timing.without_metrics(racer.build(task, settings, None))
    state = method.init(*dbo.replicate(task.start(seed), SITES))
    draw = timing.batches(task, racer, settings, record.load(out, "train"))

    def gives_up(run: Run) -> bool:
        is_late = seed == SEED and run["steps"][-1] >= 0.9 * exchanges(settings)
        return is_late or estimate(run) > limit

    given = jax.random.key(seed), state, draw
    return timing.timed(task, method, settings, given, record.load(out, part), gives_up)


def tuned(race: str, name: str, out: Path) -> tuple[Settings, Run]:
    """Return the best settings, and their trial."""
    return record.once(out, f"tuned {race} {name}", _search, race, name, out)


def _search(race: str, name: str, out: Path) -> tuple[Settings, Run]:
    racer, tried = RACERS[race][name], []

    def trial(settings: Settings, limit: float) -> tuple[float, Settings, Run]:
        tried.append(settings)
        given = race, racer, settings, out, SEED, min(limit, LONGEST)
        run = record.once(out, f"{race} {name} {settings}", simulated, *given)
        # Trials that miss the target rank behind all others, by their accuracy.
        missed = max(run["accuracy"]) < TASKS[race].target
        cost = 1e6 - max(run["accuracy"]) if missed else estimate(run)
        return cost, settings, run

    best = trial(racer.first, math.inf)
    factors = dict.fromkeys(sorted(racer.first, key=STATIC.__contains__), 2.0)
    for key in itertools.islice(itertools.cycle(factors), 10 * TRIALS):
        least, settings, _ = best
        value = type(settings[key])(factors[key] * settings[key])
        if value and settings | {key: value} not in tried and len(tried) < TRIALS:
            best = min(best, trial(settings | {key: value}, least), key=lambda t: t[0])
        if best[0] == least:
            factors[key] = 1 / factors[key]
    return best[1:]


def chosen(only: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the race and the method of each case on the command line, or of all."""
    every = (f"{race}/{name}" for race, racers in RACERS.items() for name in racers)
    for case in only or every:
        race, name = case.split("/")
        yield race, name


if __name__ == "__main__":
    given = record.arguments(__doc__)
    for race, name in chosen(given.only):
        settings, run = tuned(race, name, given.out)
        reached = f"{max(run['accuracy']):.2%} after an estimated {estimate(run):.1f} s"
        print(f"{race}/{name}: {settings}, {reached}", flush=True)
