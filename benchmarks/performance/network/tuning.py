"""Choose the settings of the race in the simulation, by validation accuracy.

    python -m benchmarks.performance.network.tuning [METHOD ...]

All methods get the same search. It doubles or halves one setting at a time, until none
lowers the steps to the target, averaged over two seeds that the race does not use. A
run must arrive within nine tenths of its planned steps, or other seeds might never.
"""

import functools
import sys
import tempfile
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.performance.network import methods
from examples.slow_link import train as example
from examples.slow_link.split import split

TARGET, EVERY, MOST = 0.95, 5, 500
SEEDS = {"C²DFB, dense": 6}  # its best setting for two seeds failed on a third
ADAM, RULE = {"rate": 0.01, "steps": 200}, {"reach": 1.0, "steps": 200}
FIRST = {
    "SOBA": ADAM | {"lower_step": 0.02},
    "EF-SOBA+": RULE,
    "C²DFB, dense": ADAM | {"lower_step": 0.005, "penalty": 10.0},
    "C²DFB+": RULE,
    "Adam": ADAM,
    "CD-Adam+": ADAM,
}
# What this script prints.
BEST = {
    "EF-SOBA+": {"reach": 0.5, "steps": 200},
    "SOBA": {"rate": 0.01, "steps": 400, "lower_step": 0.01},
    "C²DFB+": {"reach": 0.5, "steps": 100},
    "C²DFB, dense": {"rate": 0.01, "steps": 400, "lower_step": 0.01, "penalty": 40.0},
    "CD-Adam+": {"rate": 0.01, "steps": 200},
    "Adam": {"rate": 0.01, "steps": 200},
}


def tuned(name: str, directory: Path) -> dict[str, Any]:
    """Return the best settings."""
    mesh = dbo.mesh(example.SITES)
    parts = [example.load(directory, part, mesh) for part in ("train", "validation")]
    train, validation = jax.device_put(jax.device_get(parts))

    @functools.partial(jax.jit, static_argnums=0)
    def chunk(
        steps: int, settings: dict, key: jax.Array, state: Any, first: int, data: Any
    ) -> Any:
        method = methods.built(name, **settings | {"steps": steps})
        draw = methods.batches(data)

        def step(state: Any, t: jax.Array) -> tuple:
            return method.step(jax.random.fold_in(key, t), state, draw(key, t))

        return jax.lax.scan(step, state, first + jnp.arange(EVERY))[0]

    method = methods.built(name)

    def steps(settings: dict, seed: int, most: float) -> float:
        state = method.init(*dbo.replicate(methods.start(name, seed), example.SITES))
        for done in range(EVERY, 1 + int(min(most, 0.9 * settings["steps"])), EVERY):
            given = jax.random.key(seed), state, done - EVERY, train
            state = chunk(settings["steps"], settings, *given)
            score = float(methods.accuracy(method.solution(state), validation))
            if score >= TARGET:
                return done
        return MOST + 1 - score

    @functools.cache
    def cost(*values: float) -> float:
        settings = dict(zip(FIRST[name], values, strict=True))
        seeds = range(10, 10 + SEEDS.get(name, 2))
        found = [steps(settings, seed, min(MOST, 1.3 * least)) for seed in seeds]
        print(name, settings, found, flush=True)
        return float(np.mean(found))

    best, least, before = FIRST[name], np.inf, None
    least = cost(*best.values())
    while best != before:
        before = best
        for setting in best:
            for factor in (2, 0.5):
                trial = best | {setting: type(best[setting])(factor * best[setting])}
                if (found := cost(*trial.values())) < least:
                    best, least = trial, found
    return best


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        split(Path(directory))
        print({name: tuned(name, Path(directory)) for name in sys.argv[1:] or FIRST})
