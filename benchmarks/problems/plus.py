"""Run EF-SOBA+ and C²DFB+ on the collection with three keys, and remove their parts.

    python -m benchmarks.problems.plus [--problems ...] [--without ...]

A pass takes 25 CPU minutes, and each part of `--without` two more.
The constants of the rule are arguments of one program for each problem and form.
The rule was tuned on all problems but the held-out ones, and on `heat_control`.
"""

import argparse
import functools

import jax
import jax.numpy as jnp
import loky
import numpy as np

import dbojax as dbo
from benchmarks import problems
from benchmarks.common.report import table
from dbojax._runner._chunks import take_step
from dbojax._systems.c2dfb import step as gossip
from dbojax._systems.c2dfb.published import mix_of
from dbojax._systems.soba import server
from dbojax._systems.soba.update import Update
from dbojax._systems.step_sizes import automatic, upper
from dbojax._systems.step_sizes.options import compressors_of
from dbojax.channels.relay import flooding
from dbojax.nodes._spanning import SpanningTree

LINKS = {"shift": server.SHIFT, "dual": gossip.DUAL}
FORMS = {
    "EF-SOBA+": (upper.BRISK._asdict() | automatic.SERVER._asdict() | LINKS, 1000),
    "C²DFB+": (upper.GRAPH._asdict() | automatic.GRAPH._asdict() | LINKS, 300),
}
GROUPS = {
    "development": problems.DEVELOPMENT,
    "held out": problems.HELD_OUT,
    "textbook": problems.LATER,
    "hard lower levels": problems.MORE,
}
WHOLE = "nothing"
REMOVED = {
    WHOLE: {},
    "preconditioner": {"equilibration": 0},
    "momentum": {"momentum": 0},  # of y and z
    "damping": {"boost": 1e9},  # of that momentum under noise
    "growth": {"growth": 0},  # of the units of x
    "waiting_for_y": {"lag_y": np.inf},
    "waiting_for_z": {"lag_z": np.inf},
    "brake": {"brake": 1},
    "trust": {"trust": 1e9},  # which shortens noisy steps of y and z
    "least_friction": {"friction": 0},
    "forgetting": {"forget": 1e-6},  # of Adam's first squares
    "floor": {"floor": 1e-6},  # of Adam's denominator
    "control_variates": {"shift": 0},
    "dual": {"dual": 0},  # of the preconditioner on a graph
}


def build(form, problem, steps, constants, graph=None, bounds=None):
    """Return a form with its default messages; steps and constants may be traced."""
    of_x, of_y = (
        part.Constants(*(constants[name] for name in part.Constants._fields))
        for part in (upper, automatic)
    )
    plan = upper.Plan(of_x, steps, 1.0, bounds)
    oracle = dbo.oracles.soba if form == "EF-SOBA+" else automatic.differences
    rule = automatic.Automatic(problem, oracle(problem), of_y)
    messages = compressors_of("blockwise", rule)
    if form == "C²DFB+":
        mix = mix_of(graph, form)
        return gossip.on_graph(plan, rule, *messages, mix, 10, constants["dual"])
    update = Update(plan, rule)
    sides = server.server_step(update, *messages, None, shift=constants["shift"])
    tree = None if graph is None else SpanningTree(flooding(graph))
    return server.simulated(update, sides, tree)


def train(form, case, constants, key, start, data):
    problem, steps = dbo.Problem(case.upper, case.lower), FORMS[form][1]
    graph = dbo.topology.ring(case.nodes) if form == "C²DFB+" else None
    method = build(form, problem, steps, constants, graph, case.bounds)
    with jax.ensure_compile_time_eval():
        sampler = case.batch_size and dbo.data.samplers.minibatches(
            dbo.Batch(*case.data), case.batch_size
        )

    def step(state, t):
        state, metrics = take_step(method.step, sampler, t, key, state, data)
        return state, (metrics.progress, metrics.upper)

    state, history = jax.lax.scan(step, method.init(*start), jnp.arange(steps))
    return dbo.node_mean((state.x, state.y)), *history


def closed(referee: problems.Referee, point: tuple) -> float:
    """Return the fraction of the gap that x closes; minus infinity if it diverged."""
    try:
        return float(np.nan_to_num(referee.score(*point)["closed"], nan=-np.inf))
    except ValueError, np.linalg.LinAlgError:  # the referee overflows at x
        return -np.inf


def runs_of(parts, name):
    """Return the fraction of the gap and `problems()` of three runs of each variant."""
    case, referee = problems.load(name), problems.Referee(problems.load(name))
    start = dbo.replicate(jax.tree.map(np.float32, (case.x0, case.y0)), case.nodes)

    def judged(point, progress, losses):
        columns = {f"progress_{n}": a for n, a in progress._asdict().items()}
        history = dbo.History(columns | {"upper": losses})
        return closed(referee, point), history.problems()

    found = {}
    for form, (constants, _) in FORMS.items():
        run = jax.jit(functools.partial(train, form, case))
        for part in WHOLE, *parts:
            changed = jax.tree.map(np.float32, constants | REMOVED[part])
            given = [(changed, jax.random.key(k), start) for k in range(3)]
            ends = jax.device_get([run(*a, dbo.Batch(*case.data)) for a in given])
            found[form, part] = [judged(*end) for end in ends]
    jax.clear_caches()
    return found


def counts(results: dict, names: list[str], part: str) -> dict[str, int]:
    """Count the solved problems of each form, and the runs that lose ground."""
    found, above = {}, 0
    for form in FORMS:
        shares = np.array([[run[0] for run in results[n][form, part]] for n in names])
        found[f"{form} solves"] = (np.median(shares, 1) >= 0.95).sum()
        above += (shares < 0).sum()
    return found | {"runs above their start, or not finite": above}


def report(results):
    lines = []
    for part in dict.fromkeys(part for own in results.values() for _, part in own):
        rows = [
            {"problems": f"{group}, {len(seen)}"} | counts(results, seen, part)
            for group, names in GROUPS.items()
            if (seen := [name for name in names if name in results])
        ]
        caption = [] if part == WHOLE else [f"Without `{part}`:", ""]
        lines += [*caption, *table(rows), ""]
    percent = {
        name: {f: np.median([run[0] for run in own[f, WHOLE]]) for f in FORMS}
        for name, own in results.items()
    }
    rows = [
        {"gap closed (%)": name} | {f: f"{100 * a:.0f}" for f, a in own.items()}
        for name, own in percent.items()
        if name in problems.MORE or min(own.values()) < 0.95
    ]
    runs = [run for own in results.values() for f in FORMS for run in own[f, WHOLE]]
    good, bad = ([bool(s) for c, s in runs if (c >= 0.95) == a] for a in (True, False))
    alarms = f"{sum(good)} of {len(good)} solved runs, and {sum(bad)} of {len(bad)}"
    lines += [*table(rows), ""] if rows else []
    return [*lines, f"`problems()` reports something in {alarms} others.", ""]


def main(arguments=None):
    names = sum(GROUPS.values(), ())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--problems", nargs="+", choices=names, default=names)
    parser.add_argument("--without", nargs="+", choices=[*REMOVED][1:], default=[])
    flags, results = parser.parse_args(arguments), {}
    one_core = dict.fromkeys(("PJRT_NPROC", "OPENBLAS_NUM_THREADS"), "1")
    with loky.ProcessPoolExecutor(loky.cpu_count(), env=one_core) as pool:
        found = pool.map(functools.partial(runs_of, flags.without), flags.problems)
        for name, own in zip(flags.problems, found, strict=True):
            results[name] = own
            for (form, part), runs in own.items():
                shares = (f"{run[0]:.3f}" for run in runs)
                said = {text for run in runs for text in run[1] if part == WHOLE}
                print(name, form, part, *shares, *said, sep="; ", flush=True)
    print("", *report(results), sep="\n")


if __name__ == "__main__":
    main()
