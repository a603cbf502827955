"""Seconds to a test accuracy, for four processes that share a slow link.

    python -m benchmarks.performance.network.race results/link

It takes an hour, in most of which the baselines wait for the link. It needs what
`hosts` needs, and PyTorch.
"""

from collections.abc import Iterator
from pathlib import Path

import jax
import numpy as np
from matplotlib.figure import Figure

import dbojax as dbo
from benchmarks.performance.network import methods, record
from benchmarks.performance.network.hosts import launched
from benchmarks.performance.network.tuning import BEST, TARGET
from dbojax.bench._link import parsed
from dbojax.bench.statistics import number, spread
from examples.slow_link import train as example

RUNS = (10, 0), (10, 1), (10, 2), (100, 0), (1000, 0)  # Mbit/s and seed
HOOKS = {"DDP, float16": 0, "DDP, PowerSGD 1": 1, "DDP, PowerSGD 4": 4}
DELAY = 20  # ms in each direction
Found = dict[str, list[dict]]


def raced(name: str, out: Path, runs: tuple = RUNS, delay: int = 0) -> list[dict]:
    case = {"method": name, "directory": str(out), "runs": runs}
    if name in HOOKS:
        case |= {"settings": BEST["Adam"], "rank": HOOKS[name]}
        return launched(case, "pytorch.py")
    return launched(case | {"settings": BEST[name]}, delay=delay)


def simulated(name: str, out: Path) -> float:
    """Return the seconds of a step of all nodes on one device."""
    train = example.load(out, "train", dbo.mesh(example.SITES))
    method = methods.built(name, **BEST[name])
    state = method.init(*dbo.replicate(methods.start(name, 0), example.SITES))
    draw = methods.batches(jax.device_put(jax.device_get(train)))
    return dbo.run(method, jax.random.key(0), state, draw, 50)[1]["seconds"][-1] / 50


def arrived(runs: list[dict], rate: int = 10) -> list[dict]:
    return [r for r in runs if r["rate"] == rate and r["accuracy"][-1] >= TARGET]


def seconds(runs: list[dict], rate: int = 10) -> list[float]:
    return [run["seconds"][-1] for run in arrived(runs, rate)]


def shown(runs: list[dict], rate: int) -> str:
    if times := seconds(runs, rate):
        return spread(times)
    best = max(run["accuracy"][-1] for run in runs if run["rate"] == rate)
    return f"ends at {100 * best:.1f} %"


def all_runs(name: str, out: Path) -> list[dict]:
    """Race all seeds, and on the fast links the first one that arrives."""
    runs = record.once(out, f"race {name}", raced, name, out)
    if not arrived(runs) or not (seed := runs.index(arrived(runs)[0])):
        return runs
    fast = (100, seed), (1000, seed)
    return runs[:3] + record.once(out, f"again {name}", raced, name, out, fast)


def step_bytes(runs: list[dict]) -> float:
    return runs[1]["sent"] / runs[1]["steps"]


def results(found: Found) -> Iterator[dict]:
    for name, runs in found.items():
        yield {
            "method": name,
            "seeds that arrive": f"{len(arrived(runs))} of 3",
            "steps": spread([run["steps"] for run in arrived(runs) or runs[:3]]),
            "kernel's MB per step": number(step_bytes(runs) / 1e6),
            **{f"s at {r} Mbit/s": shown(runs, r) for r in (10, 100, 1000)},
            "compilation, s": f"{runs[0]['compilation']:.0f}",
        }


def crossing(ours: list[dict], theirs: list[dict]) -> str:
    """Return the bandwidth of equal times, which are linear in its inverse."""
    lead = [seconds(theirs, r)[0] - seconds(ours, r)[0] for r in (1000, 100, 10)]
    if not lead[0] < 0 < lead[2]:
        return "over 1000" if lead[0] >= 0 else "under 10"
    return f"{1 / np.interp(0, lead, [1e-3, 1e-2, 1e-1]):.0f}"


def ratios(found: Found) -> Iterator[dict]:
    for name, rival in *methods.PAIRS.items(), *(("CD-Adam+", hook) for hook in HOOKS):
        ours, theirs = found[name], found[rival]
        if len(arrived(ours)) < 3 or not arrived(theirs):
            continue
        totals = [np.mean(seconds(r)) + r[0]["compilation"] for r in (ours, theirs)]
        yield {
            "ratio at 10 Mbit/s": f"{name} / {rival}",
            "seconds": f"{np.mean(seconds(ours)) / np.mean(seconds(theirs)):.2f}",
            "bytes per step": f"{step_bytes(ours) / step_bytes(theirs):.2f}",
            "seconds with compilation": f"{totals[0] / totals[1]:.2f}",
            "slower above, Mbit/s": crossing(ours, theirs),
        }


def estimate(link: str, run: dict, step: float) -> float:
    costs = step * run["steps"], run["reported"] / 1e6, run["rounds"]
    return parsed(link).seconds(*costs, example.SITES)


def checked(name: str, link: str, runs: list[dict], step: float) -> dict:
    estimated = np.mean([estimate(link, run, step) for run in runs])
    measured = np.mean([run["seconds"][-1] for run in runs])
    cells = {"estimated, s": estimated, "measured, s": measured}
    row = {"method and `--link`": f"{name}, `{link}`"}
    row |= {title: number(value) for title, value in cells.items()}
    return row | {"error, %": f"{100 * (estimated / measured - 1):+.0f}"}


def at_scale(name: str, step: float) -> dict:
    """Estimate a step of 1 000 nodes, from the bytes that it reports."""
    n, start = 1000, methods.start(name, 0)
    method = methods.built(name, n)

    def one() -> dbo.Traffic:
        state = method.init(*dbo.replicate(start, n))
        batch = dbo.replicate((np.zeros((1, 784), "f4"), np.zeros(1, "i4")), n)
        return methods.traffic(method.step(jax.random.key(0), state, batch)[1])

    sent = jax.eval_shape(one)
    costs = step * n / example.SITES, sent.total / 1e6, sent.rounds
    links = "10mbit,20ms,each", "1gbit,0.1ms,each", "1gbit,20ms"
    cells = {f"`{link}`": number(parsed(link).seconds(*costs, n)) for link in links}
    return {"estimated s per step, 1 000 nodes": name} | cells


def draw(found: Found) -> None:
    figure = Figure(figsize=(9, 2.9), layout="constrained")
    axes = figure.subplots(1, 3, sharey=True)
    for ax, pair in zip(axes, methods.PAIRS.items(), strict=True):
        for color, name in enumerate([*pair, *(HOOKS if "Adam" in pair else ())]):
            for run in found[name][:3]:
                scores = 100 * np.array(run["accuracy"])
                [line] = ax.plot(run["seconds"], scores, color=f"C{color}", lw=1)
            line.set_label(name + ", bfloat16" * (color == 1))
        last = 1.05 * max(seconds(found[pair[1]]))
        ax.set(xlabel="seconds on 10 Mbit/s", xlim=(0, last), ylim=(80, 96))
        ax.legend(frameon=False, loc="lower right", fontsize=8)
        ax.grid(alpha=0.25)
    axes[0].set_ylabel("test accuracy (%)")
    figure.savefig(record.PAGE.with_suffix(".png"), dpi=130)


def main(out: Path) -> None:
    found = {n: all_runs(n, out) for n in [*BEST, *HOOKS]}
    record.write("race", list(results(found)), list(ratios(found)))
    draw(found)
    steps = {n: record.once(out, f"step {n}", simulated, n, out) for n in BEST}
    rows = [checked(n, "10mbit,0ms", arrived(found[n]), steps[n]) for n in BEST]
    late = record.once(out, "delay", raced, "EF-SOBA+", out, RUNS[:1], DELAY)
    rows.append(checked("EF-SOBA+", f"10mbit,{DELAY}ms", late, steps["EF-SOBA+"]))
    record.write("estimates", rows, [at_scale(n, steps[n]) for n in BEST])


if __name__ == "__main__":
    main(record.directory(__doc__))
