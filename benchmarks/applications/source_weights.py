"""Source weighting at 1 % of the bytes, on cached features of distilgpt2.

    python -m benchmarks.applications.source_weights    # about 25 minutes on one core

Eight nodes on a ring take 240 steps of 16 tokens each. Every row gets eight tries of
hyperparameters on the first draw of texts. The loss on tuning files of the target
chooses among them; no method trains on those files. The test files are a third set.
Finished runs are kept in results/source_weights: delete it after changing the code.
"""

import functools
import itertools
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.applications import source_features
from benchmarks.common.report import ROOT, header, insert, table
from dbojax.algorithms import Phase, compose
from dbojax.bench import sources, store

DRAWS, VALIDATION_TOKENS = 3, 1000
TRAINING = sources.Training(dbo.topology.ring(8), steps=240, batch_size=16)


def validation_alone(task, training, rate, b1):
    """Train on the validation sample, which needs no messages."""
    task = task._replace(problem=dbo.Problem(task.problem.upper, task.problem.upper))
    method = sources.dense_uniform(task, training, rate, b1).method

    def step(key, state, batch):
        state, metrics = method.step(key, state, batch.upper)
        return state, metrics._replace(traffic=dbo.Traffic())

    return sources.Recipe(method._replace(step=step))


def penalty(task, training, rate, upper_step, adam=False, difference=False):
    """Relay the gradients of both models in every step."""

    def move(share):
        part = training._replace(local_steps=1, budget=share * training.budget)
        channel = dbo.channels.relay(part.graph, sources.within_budget(task.y0, part))
        schedule = training.schedule(rate)
        # Momentum after error feedback costs more than it gains.
        optimizer = optax.adam(schedule, 0.0, 0.99) if adam else optax.sgd(schedule)
        return dbo.strategies.allreduce(channel, optimizer)

    oracle, share = dbo.oracles.penalty(task.problem, 10.0), 0.2 if difference else 0.5
    exact = dbo.channels.relay(training.graph)
    x = dbo.strategies.allreduce(exact, optax.adam(upper_step))
    phase = Phase(x=x, y=move(share), z=move(1 - share))
    if not difference:
        return sources.Recipe(compose(task.problem, oracle, phase), model="z")

    def directions(key, x, gap, z, memory, batch):
        y = optax.tree.add(z, gap)
        (d_x, d_y, d_z), memory = oracle.directions(key, x, y, z, memory, batch)
        return (d_x, optax.tree.sub(d_y, d_z), d_z), memory

    method = compose(task.problem, oracle._replace(directions=directions), phase)

    def init(x, y):
        return method.init(x, y)._replace(y=dbo.nodes.zeros(y))

    return sources.Recipe(method._replace(init=init), model="z")


def muon(task, training, rate, upper_step):
    local = optax.contrib.muon(training.schedule(rate), beta=0.5, consistent_rms=0.2)
    return sources.relay_learned(task, training, rate, upper_step, lower_step=local)


def no_local_steps(task, training, rate, upper_step):
    training = training._replace(local_steps=1)
    return sources.relay_learned(task, training, rate, upper_step)


def grid(**axes):
    tries = itertools.product(*axes.values())
    return [dict(zip(axes, values, strict=True)) for values in tries]


RATES, MOMENTA = (2.5e-3, 3.5e-3, 5e-3, 7e-3), (0.5, 0.9)
LOCAL = grid(rate=RATES, upper_step=(0.25, 0.4))
SGD = grid(rate=(0.15, 0.3, 0.5, 0.8), upper_step=(0.02, 0.05))
# label -> recipe, and its tries
ROWS = {
    "dense, uniform": (sources.dense_uniform, grid(rate=RATES, b1=MOMENTA)),
    "dense, learned": (
        sources.dense_learned,
        grid(rate=(2.5e-3, 4e-3), upper_step=(0.01, 0.02), b1=MOMENTA),
    ),
    "relay, learned": (sources.relay_learned, LOCAL),
    "relay, uniform": (
        sources.relay_uniform,
        grid(rate=(3.5e-3, 5e-3, 7e-3, 1e-2), outer_step=(1.4, 2)),
    ),
    "validation text alone": (
        validation_alone,
        grid(rate=(1e-4, 2e-4, 4e-4, 8e-4), b1=MOMENTA),
    ),
}
LEVERS = {
    "penalty method: two models, gradients relayed in every step, SGD": (penalty, SGD),
    "with y − z in place of y, in a fifth of the bytes": (
        functools.partial(penalty, difference=True),
        SGD,
    ),
    "with Adam after the relay": (
        functools.partial(penalty, adam=True),
        grid(rate=(1e-3, 2e-3, 3e-3, 4e-3), upper_step=(0.02, 0.05)),
    ),
    "`source_weighting`: one model, 8 local steps of Adam": ROWS["relay, learned"],
    "with 1 local step": (no_local_steps, grid(rate=RATES, upper_step=(0.03, 0.05))),
    "with `keep_unsent=0`": (
        functools.partial(sources.relay_learned, keep_unsent=0.0),
        LOCAL,
    ),
    "with `standalone=0`": (
        functools.partial(sources.relay_learned, standalone=0.0),
        LOCAL,
    ),
    "without compression": (
        functools.partial(sources.relay_learned, compressor=None),
        LOCAL,
    ),
    "with Muon for the local steps": (
        muon,
        grid(rate=(5e-3, 9e-3, 1.4e-2, 2e-2), upper_step=(0.25, 0.4)),
    ),
}


@functools.cache
def problem(draw):
    """Return the task, the names of its sources, and its held-out losses."""
    texts, target, losses, params = source_features.load(draw)

    def first(examples, count):  # equal shapes, so that the draws share their programs
        return tuple(part[:count] for part in examples)

    count = TRAINING.steps * TRAINING.batch_size
    parts = [first(examples, count) for examples in texts.values()]
    validation = first(target.pop("validation"), VALIDATION_TOKENS)
    task = dbo.tasks.source_weights(losses, params, parts, validation)
    mean = jax.jit(lambda params, examples: losses(params, examples).mean())

    def score(params):
        return {name: float(mean(params, each)) for name, each in target.items()}

    return task, list(texts), score


def run(make, choice, draw):
    def compute():
        task, _, score = problem(draw)
        recipe = make(task, TRAINING, **jax.tree.map(jnp.float32, choice))
        try:
            trained = sources.train(task, TRAINING, recipe, seed=draw)
        except dbo.DivergedError:
            return {"tuning": np.inf}
        weights = trained.weights[-1].tolist()
        return score(trained.params) | {"bytes": trained.link_bytes, "weights": weights}

    name = getattr(make, "func", make).__name__, getattr(make, "keywords", {})
    out = Path("results/source_weights")
    result = store.Store(out).remembered(name, [choice, draw], compute)
    print(*name, choice, f"draw {draw}: tuning loss {result['tuning']:.3f}", flush=True)
    return result


def tuned(make, tries, draws):
    """Return the best try on the first draw, and its runs on all draws."""
    choice = min(tries, key=lambda choice: run(make, choice, 0)["tuning"])
    return choice, [run(make, choice, draw) for draw in range(draws)]


def rows(results, uniform, learned):
    """Yield the lines of a table; `uniform` and `learned` are the dense runs."""
    for label, (choice, runs) in results.items():
        ours, worse, better = (
            np.array([each["test"] for each in row[: len(runs)]])
            for row in (runs, uniform, learned)
        )
        kept = 100 * (worse - ours) / (worse - better)
        mean = 100 * (worse - ours).sum() / (worse - better).sum()
        each_draw = f" ({', '.join(f'{k:.0f}' for k in kept)})" * (len(runs) > 1)
        yield {
            "method": label,
            "best try": ", ".join(f"`{k}={v:g}`" for k, v in choice.items()),
            "MB per link": f"{runs[0]['bytes'] / 1e6:.3f}",
            "bytes, %": f"{100 * runs[0]['bytes'] / uniform[0]['bytes']:.2f}",
            "test loss": ", ".join(f"{loss:.3f}" for loss in ours),
            "gain kept, %": f"{mean:.0f}{each_draw}",
        }


def weights(results):
    for label in ("dense, learned", "relay, learned"):
        for draw, each in enumerate(results[label][1]):
            shares = (f"{100 * weight:.1f}" for weight in each["weights"])
            named = dict(zip(problem(0)[1], shares, strict=True))
            yield {"final weight, %": f"{label}, draw {draw}", **named}


def main():
    page, title = ROOT / "benchmarks/results/source_weights.md", "Source weighting"
    results = {label: tuned(*row, DRAWS) for label, row in ROWS.items()}
    dense = [results[f"dense, {kind}"][1] for kind in ("uniform", "learned")]
    lines = [f"{header()}.", "", *table(list(rows(results, *dense)), 2)]
    insert(page, title, [*lines, "", *table(list(weights(results)))], "features")
    levers = {label: tuned(*row, 1) for label, row in LEVERS.items()}
    insert(page, title, table(list(rows(levers, *dense)), 2), "levers")
    print(page.read_text("utf-8"))


if __name__ == "__main__":
    main()
