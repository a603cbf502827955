"""Run C²DFB+ on graphs of many shapes, and draw each graph beside its results.

    python -m benchmarks.topologies                      # a quadratic; 10 CPU minutes
    python -m benchmarks.topologies --task network --graphs complete star
    python -m benchmarks.topologies --graphs ring map.gml    # your graph, as GML

Each graph gets C²DFB+ at its defaults, the same with `momentum=0`, and EF-SOBA+ on a
spanning tree with as many rounds. Nothing is downloaded.
"""

import argparse
import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
from matplotlib.figure import Figure

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table

STEPS, N = 300, 32
GRAPHS: dict[str, Callable[[], nx.Graph]] = {
    "complete": lambda: nx.complete_graph(N),
    "torus": lambda: nx.grid_2d_graph(4, 8, periodic=True),
    "davis": nx.davis_southern_women_graph,
    "scale-free": lambda: nx.barabasi_albert_graph(N, 2, 0),
    "karate": nx.karate_club_graph,
    "star": lambda: nx.star_graph(N - 1),
    "ring": lambda: nx.cycle_graph(N),
    "barbell": lambda: nx.barbell_graph(N // 2, 0),
    "tree": lambda: nx.barabasi_albert_graph(N, 1, 0),
    "ring-100": lambda: nx.cycle_graph(100),
}
TASKS = {
    "quadratic": "% of the gap in F that is left",
    "network": "test accuracy in %, with a hidden layer as x",
    "weights": "test accuracy in %, with example weights as x",
}
METHODS = {
    "default": "C²DFB+",
    "plain": "C²DFB+, momentum=0",
    "tree": "EF-SOBA+ on a tree",
}


class Task(NamedTuple):
    problem: dbo.Problem
    start: tuple[Any, Any]
    sampler: Callable
    score: Callable  # of one node's x and y


class Result(NamedTuple):
    median: np.ndarray  # over the nodes, for each seed
    worst: float  # of all nodes and seeds
    traffic: dbo.Traffic  # of a run


def task_of(name: str, n: int) -> Task:
    if name == "quadratic":
        task = dbo.tasks.quadratic(n=n, dx=4, dy=6)
        value, best = task.exact.value, task.exact.x_star

        def left(x, y):
            return 100 * (value(x) - value(best)) / (value(best + 1) - value(best))

        return Task(task.problem, (best + 1, task.y0), lambda key, t: task.batch, left)
    by_label = functools.partial(dbo.data.split_by_label, h=0.8)
    shards = dbo.data.distribute(dbo.data.digits(), n, by_label, centered=True)
    if name == "network":
        task = dbo.tasks.hyper_representation(shards, backbone=dbo.models.MLP((16,)))
    else:
        task = dbo.tasks.hyper_cleaning(shards, ridge=0.2)
    return Task(
        task.problem,
        (task.x0, task.y0),
        task.sampler(16) if name == "network" else lambda key, t: task.batch,
        lambda x, y: 100 * task.score(x, y, task.batch, task.test)["test_accuracy"],
    )


def method_of(name: str, task: Task, graph: nx.Graph) -> tuple[dbo.Algorithm, int]:
    """Return a method and its number of steps; all have about the same rounds."""
    if name != "tree":
        options = {"momentum": 0} if name == "plain" else {}
        method = dbo.algorithms.c2dfb_plus(task.problem, STEPS, graph=graph, **options)
        return method, STEPS
    build = functools.partial(dbo.algorithms.ef_soba_plus, task.problem, graph=graph)
    gossip = traffic_of(method_of("plain", task, graph)[0], task, len(graph))
    steps = STEPS * gossip.rounds // traffic_of(build(STEPS), task, len(graph)).rounds
    return build(steps), steps


def traffic_of(method: dbo.Algorithm, task: Task, n: int) -> dbo.Traffic:
    def first_step(key):
        state = method.init(*dbo.replicate(task.start, n))
        return method.step(key, state, task.sampler(key, 0))[1].traffic

    return jax.eval_shape(first_step, jax.random.key(0))


def measured(task_name: str, name: str, graph: nx.Graph, seeds: int) -> Result:
    task, sent = task_of(task_name, len(graph)), []
    method, steps = method_of(name, task, graph)

    @jax.jit
    def train(seed):
        def step(t, state):
            first, second = jax.random.split(
                jax.random.fold_in(jax.random.key(seed), t)
            )
            state, metrics = method.step(first, state, task.sampler(second, t))
            sent.append(metrics.traffic)
            return state

        start = method.init(*dbo.replicate(task.start, len(graph)))
        end = method.solution(jax.lax.fori_loop(0, steps, step, start))
        return jax.vmap(task.score)(*end)

    scores = np.array([train(jnp.int32(seed)) for seed in range(seeds)])
    worst = scores.max() if task_name == "quadratic" else scores.min()
    return Result(np.median(scores, 1), worst, sent[0] * steps)


def graph_of(name: str) -> nx.Graph:
    """Return a named graph, or that of a GML file without directions and weights."""
    if name in GRAPHS:
        graph = GRAPHS[name]()
    else:
        graph = nx.read_gml(name, label=None).to_undirected()
    graph = nx.convert_node_labels_to_integers(nx.Graph(graph))
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    dbo.mixing.mixer(dbo.topology.metropolis(graph))  # refuses a disconnected one
    return graph


def gap_of(graph: nx.Graph) -> str:
    return f"{dbo.topology.spectral_gap(dbo.topology.metropolis(graph)):.2g}"


def cell(task: str, result: Result) -> str:
    digits = 2 if task == "quadratic" else 1
    scores = f"{result.median.mean():z.{digits}f} ({result.worst:z.{digits}f})"
    return f"{scores}, {result.traffic.total / 1e6:.3g} MB"


def figure(task: str, rows: list[tuple[str, nx.Graph, dict[str, Result]]]) -> Figure:
    """Draw each graph, with a bar for each median node and a mark for the worst."""
    columns, count = min(2, len(rows)), -(-len(rows) // 2)
    drawing = Figure((5.5 * columns, 0.9 + 1.5 * count), layout="constrained")
    grid = drawing.add_gridspec(count, 2 * columns, width_ratios=[1, 2] * columns)
    for i, (name, graph, results) in enumerate(rows):
        left, right = (drawing.add_subplot(grid[i // 2, i % 2 * 2 + j]) for j in (0, 1))
        places = nx.kamada_kawai_layout(graph, weight=None)
        nx.draw(graph, places, left, node_size=8, width=0.4, node_color="0.2")
        title = f"{name}: {len(graph)} nodes, gap {gap_of(graph)}"
        right.set_title(title, fontsize=9, parse_math=False)
        for place, (method, result) in enumerate(results.items()):
            color = f"C{list(METHODS).index(method)}"
            label = METHODS[method] if i == 0 else None
            right.barh(-place, result.median.mean(), color=color, label=label)
            right.plot(result.worst, -place, "k|")
        right.set_yticks([])
        if task == "quadratic":
            right.set_xscale("symlog", linthresh=0.1)
        right.set_xlim((0, 300) if task == "quadratic" else (50, 100))
    drawing.suptitle(f"{TASKS[task]}; bars: median node, marks: worst node")
    drawing.legend(loc="outside lower center", ncols=3, frameon=False)
    return drawing


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.topologies",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--task", choices=TASKS, default="quadratic")
    add("--graphs", nargs="+", default=list(GRAPHS), help=f"GML files, or {[*GRAPHS]}")
    add("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    add("--seeds", type=int, default=3)
    add("--out", type=Path, default=ROOT / "results", help="directory of the figure")
    add("--save", action="store_true", help="write into benchmarks/results")
    flags = parser.parse_args(arguments)
    if flags.seeds < 1:
        parser.error(f"--seeds must be positive, got {flags.seeds}.")
    rows, lines = [], []
    for name in flags.graphs:  # a bad file fails before the first run
        try:
            rows.append((Path(name).stem, graph_of(name), {}))
        except (OSError, ValueError, nx.NetworkXException) as error:
            parser.error(f"{name!r} is no usable GML file, nor in {[*GRAPHS]}: {error}")
    for name, graph, results in rows:
        lines.append({"graph": name, "nodes": len(graph), "gap": gap_of(graph)})
        for method in flags.methods:
            results[method] = measured(flags.task, method, graph, flags.seeds)
            lines[-1][METHODS[method]] = cell(flags.task, results[method])
        print(*lines[-1].values(), sep="; ", flush=True)
        jax.clear_caches()
    out = ROOT / "benchmarks" / "results" if flags.save else flags.out
    method = (
        f"Cells have the {TASKS[flags.task]}: median node (worst node), bytes of a run."
    )
    text = [method, "", *table(lines), "", f"{flags.seeds} seeds; {header()}."]
    print("", *text, sep="\n")
    if flags.task != "weights":  # its scores hardly depend on the graph
        out.mkdir(parents=True, exist_ok=True)
        picture = out / f"topologies_{flags.task}.png"
        figure(flags.task, rows).savefig(picture, dpi=90)
        print(f"Figure: {picture}")
        text += ["", f"![The graphs and their results]({picture.name})"]
    if flags.save:
        insert(
            out / "topologies.md", "Gossip on graphs of many shapes", text, flags.task
        )


if __name__ == "__main__":
    main()
