"""Compare EF-SOBA+ on a spanning tree with C²DFB+, at equal rounds and equal bytes.

python -m benchmarks.tree [--save]    # 3 CPU minutes
"""

import argparse
import functools

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.problems import plus

STEPS = 100  # of gossip
GRAPHS = {
    "ring of 10": dbo.topology.ring(10),
    "ring of 50": dbo.topology.ring(50),
    "random, 20": dbo.topology.erdos_renyi(20, 0.2, 0),
}


def network(n):
    """Return a hidden layer for non-IID digits, and a model's test error."""
    by_label = functools.partial(dbo.data.split_by_label, h=0.8)
    shards = dbo.data.distribute(dbo.data.digits(), n, by_label, centered=True)
    task = dbo.tasks.hyper_representation(shards, backbone=dbo.models.MLP((16,)))
    return (
        task,
        lambda x, y: 1 - task.score(x, y, task.batch, task.test)["test_accuracy"],
    )


def valley(n):
    """Return a dense lower Hessian of condition 1000, and the relative error of x."""
    rng = np.random.default_rng(0)
    root = np.linalg.qr(rng.normal(size=(64, 64)))[0] * np.geomspace(1, 1000, 64) ** 0.5
    lift, best = rng.normal(size=(64, 4)), rng.normal(size=4)
    shifts = rng.normal(size=(2, n, 64))
    problem = dbo.Problem(
        lambda x, y, shift: jnp.sum((y - lift @ best - shift) ** 2),
        lambda x, y, shift: jnp.sum(((y - lift @ x - shift) @ root) ** 2),
    )
    data = dbo.Batch(*(shifts - shifts.mean(1, keepdims=True)))
    task = dbo.tasks.from_problem(problem, np.zeros(4), np.zeros(64), data)
    return task, lambda x, y: jnp.linalg.norm(x - best) / np.linalg.norm(best)


def trainer(task, error, graph, on_tree):
    """Return ``(key, steps) -> (mean error of the nodes, traffic of a step)``."""

    @jax.jit  # the public factories would compile each number of steps
    def train(key, steps):
        form = "EF-SOBA+" if on_tree else "C²DFB+"
        method = plus.build(form, task.problem, steps, plus.FORMS[form][0], graph)
        sent = []

        def step(t, state):
            state, metrics = method.step(jax.random.fold_in(key, t), state, task.batch)
            sent.append(metrics.traffic)
            return state

        start = method.init(*dbo.replicate((task.x0, task.y0), task.n))
        end = jax.lax.fori_loop(0, steps, step, start)
        return jax.vmap(error)(end.x, end.y).mean(), sent[0]

    return train


def cell(train, steps):
    errors, sent = zip(
        *(train(jax.random.key(k), steps) for k in range(3)), strict=True
    )
    spent, error = sent[0] * steps, 100 * np.median(errors)
    return f"{error:.1f} % ({spent.rounds}, {spent.total / 1e6:.2f})"


def row(make, name):
    given = *make(len(GRAPHS[name])), GRAPHS[name]
    gossip, tree = trainer(*given, False), trainer(*given, True)
    theirs, ours = (train(jax.random.key(0), 1)[1] for train in (gossip, tree))
    return {
        "task": make.__name__,
        "graph": name,
        "gossip": cell(gossip, STEPS),
        "tree, equal rounds": cell(tree, STEPS * theirs.rounds // ours.rounds),
        "tree, equal bytes": cell(tree, STEPS * theirs.total // ours.total),
    }


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args(arguments)
    rows = []
    for name in GRAPHS:
        for make in network, valley:
            rows.append(row(make, name))
            print(*rows[-1].values(), sep="; ", flush=True)
    if flags.save:
        page = ROOT / "benchmarks" / "results" / "tree.md"
        insert(
            page, "A spanning tree against gossip", [*table(rows), "", f"{header()}."]
        )


if __name__ == "__main__":
    main()
