"""Time convolutions in `dbo.run`, and a second run with other `steps`.

python -m benchmarks.performance.loops --save
"""

import argparse
import functools
import itertools
from collections.abc import Callable

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax

import dbojax as dbo
from benchmarks.common.report import TIMINGS, header, insert, quartiles, table
from benchmarks.common.timing import called, in_turns, prepare

NODES, STEPS, TURNS = 4, 40, 5
Timers = dict[str, Callable[[], float]]


def convolutions() -> Timers:
    """Compare a whole call of `run` with jitted steps that loop over the nodes."""
    key = jax.random.key(0)
    first, second = nn.Conv(32, (3, 3), 2), nn.Conv(32, (3, 3))
    net = nn.Sequential([first, nn.relu, second, nn.relu, nn.Conv(64, (3, 3))])
    images = jax.random.normal(key, (NODES, 8, 32, 32, 3))
    params = net.init(key, images[0])

    def loss(x, y, batch):
        return jnp.mean(net.apply(y, batch) ** 2)

    @jax.jit
    def step(y, images):
        each = [jax.grad(loss, 1)((), y, own) for own in images]
        return jax.tree.map(lambda a, *g: a - 0.1 * sum(g) / NODES, y, *each)

    mean = dbo.communicate(dbo.channels.server(), nodes=NODES)
    tx = optax.chain(mean, optax.sgd(0.1))
    method = dbo.algorithms.single_level(dbo.Problem(loss, loss), tx)
    start = method.init((), dbo.replicate(params, NODES))

    def ours():
        return dbo.node_mean(dbo.run(method, key, start, images, STEPS)[0].y)

    def by_hand():
        return functools.reduce(step, [images] * STEPS, params)

    if optax.tree.norm(optax.tree.sub(ours(), by_hand())) > 1e-3:
        raise SystemExit("The two loops have trained different networks.")
    return {
        f"{STEPS} convolutional steps in `run`": called(ours),
        "a jitted loop over the nodes": called(by_hand),
    }


def other_steps(name: str, **options: object) -> Timers:
    """Time building a method, `init` and `run`: with other `steps`, and at first."""
    key, lengths = jax.random.key(0), itertools.count(200)
    inputs = jax.random.normal(key, (NODES, 64, 16))
    model = dbo.models.from_flax(dbo.models.MLP((32,), classes=4), inputs[0])
    start = dbo.replicate(dbo.models.split(model.params, "head"), NODES)
    sampler = dbo.data.samplers.minibatches(inputs, 16)

    def upper(x, y, batch):
        return jnp.mean((model.apply((x, y), batch) - batch[:, :4]) ** 2)

    def lower(x, y, batch):
        return upper(x, y, batch) + 0.01 * optax.tree.norm(y, squared=True)

    def run():
        problem, steps = dbo.Problem(upper, lower), next(lengths)
        method = getattr(dbo.algorithms, name)(problem, steps, **options)
        return dbo.run(method, key, method.init(*start), sampler, steps)[0]

    jax.clear_caches()
    first = called(run)()
    return {
        f"`{name}` with other `steps`": called(run),
        "its first call": lambda: first,
    }


def row(timers: Timers) -> dict[str, str]:
    (what, ours), (baseline, theirs) = in_turns(timers, TURNS).items()
    cells = {"seconds": quartiles(ours, 2), "ratio": quartiles(ours / theirs, 2)}
    return {"what": what, "compared with": baseline} | cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--save", action="store_true", help="write the page")
    options = parser.parse_args()
    prepare()
    rows = [
        row(convolutions()),
        row(other_steps("ef_soba_plus")),
        row(other_steps("c2dfb_plus", graph=dbo.topology.ring(NODES))),
    ]
    lines = [*table(rows, left=2), "", f"Median and quartiles. {header()}."]
    print(*lines, sep="\n")
    if options.save:
        insert(TIMINGS, "Timings", lines, "loops")


if __name__ == "__main__":
    main()
