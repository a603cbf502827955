"""The tables and the figure of the races."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure

from benchmarks.common.report import write_csv
from benchmarks.performance.network import record, tuning
from benchmarks.performance.network.racers import Settings
from benchmarks.performance.network.tasks import TASKS
from benchmarks.performance.network.timing import Run
from dbojax.bench.statistics import number, spread

OURS = "EF-SOBA+, local steps"
# The panels of the figure. Each compares its first method with the others.
GROUPS = {
    ("features", "Features, with a server"): [
        OURS,
        "EF-SOBA+",
        "FedBiO, bfloat16",
        "FedBiO, compressed",
        "SimFBO",
    ],
    ("features", "Features, on a ring"): ["C²DFB+, local steps", "C²DFB+"],
    ("features", "The same network, with one level"): [
        "Adam, local steps",
        "DiLoCo, bfloat16",
        "DiLoCo, compressed",
        "PowerSGD",
    ],
    ("sources", "Weights of sources"): [
        OURS,
        "EF-SOBA+",
        "FedBiO, bfloat16",
        "FedBiO, compressed",
        "EF-SOBA+, bfloat16",
    ],
}


class Entry(NamedTuple):
    settings: Settings
    trial: Run  # the best one of the tuning
    runs: list[Run]  # none if it has not raced
    target: float

    def reaches(self, run: Run) -> bool:
        return run["accuracy"][-1] >= self.target

    def last(self, column: str) -> list[float]:
        """Return the last value of each run that reaches the target."""
        return [run[column][-1] for run in self.runs if self.reaches(run)]


def results(entries: dict[str, Entry]) -> Iterator[dict]:
    for name, entry in entries.items():
        times, runs, trial = entry.last("seconds"), entry.runs, entry.trial
        sent = [run["sent"] / 1e6 for run in runs if entry.reaches(run)]
        counted = [run for run in runs if "reported" in run]
        excess = [run["sent"] / run["reported"][-1] for run in counted]
        estimate = f"{100 * max(trial['accuracy']):.1f} % at best"
        if entry.reaches(trial):
            estimate = number(tuning.estimate(trial))
        yield {
            "method": name,
            "seeds": f"{len(times)} of {len(runs)}" if runs else "not raced",
            "seconds": spread(times) if times else "",
            "steps": spread(entry.last("steps")) if times else "",
            "kernel's MB": spread(sent) if times else "",
            "kernel's / reported": f"{np.mean(excess):.2f}" if excess else "",
            "compilation, CPU s": f"{runs[0]['compilation']:.0f}" if runs else "",
            "best trial, estimated s": estimate,
        }


def ratios(race: str, entries: dict[str, Entry]) -> Iterator[dict]:
    for first, *others in (names for key, names in GROUPS.items() if key[0] == race):
        for other in (name for name in others if {first, name} <= entries.keys()):
            pair = entries[first], entries[other]
            if all(entry.last("seconds") for entry in pair):
                times = np.array([np.mean(entry.last("seconds")) for entry in pair])
                totals = times + [entry.runs[0]["compilation"] for entry in pair]
                yield {
                    "ratio": f"{first} / {other}",
                    "seconds": f"{times[0] / times[1]:.2f}",
                    "with compilation": f"{totals[0] / totals[1]:.2f}",
                }


def settings(race: str, entries: dict[str, Entry]) -> Iterator[dict]:
    for name, entry in entries.items():
        chosen = ", ".join(f"{key} {value:g}" for key, value in entry.settings.items())
        yield {"method": f"{race}: {name}", "settings": chosen}


def estimates(race: str, entries: dict[str, Entry]) -> Iterator[dict]:
    """Apply `--link` to the steps of the race, with the costs of a simulated step."""
    for name, entry in entries.items():
        if times := entry.last("seconds"):
            step = tuning.estimate(entry.trial) / entry.trial["steps"][-1]
            estimated = step * np.mean(entry.last("steps"))
            yield {
                "method": f"{race}: {name}",
                "estimated, s": number(estimated),
                "measured, s": number(np.mean(times)),
                "error, %": f"{100 * (estimated / np.mean(times) - 1):+.0f}",
            }


def draw(found: dict[str, dict[str, Entry]]) -> None:
    figure = Figure(figsize=(9, 5.4), layout="constrained")
    axes = figure.subplots(2, 2).ravel()
    for ax, ((race, title), names) in zip(axes, GROUPS.items(), strict=True):
        for color, name in enumerate(names):
            for seed, run in enumerate(
                found[race][name].runs if name in found[race] else ()
            ):
                style = {"color": f"C{color}", "lw": 1, "label": None if seed else name}
                style["zorder"] = 2 + (color == 0)
                ax.plot(run["seconds"], 100 * np.array(run["accuracy"]), **style)
        target = 100 * TASKS[race].target
        ax.axhline(target, color="gray", lw=0.8, ls=":")
        ax.set(title=title, xscale="log", ylim=(target - 20, target + 3))
        ax.set_xlim(0.5, 500)
        ax.xaxis.set_major_formatter("{x:g}")
        ax.legend(frameon=False, loc="lower right", fontsize=8)
        ax.grid(alpha=0.25)
    figure.supxlabel("seconds on 10 Mbit/s and 50 ms", fontsize=10)
    figure.supylabel("test accuracy (%)", fontsize=10)
    figure.savefig(record.PAGE.with_suffix(".png"), dpi=130)


def write(
    found: dict[str, dict[str, Entry]], fast: dict[str, Entry], frozen: list[Run]
) -> None:
    for race, entries in found.items():
        record.write(race, list(results(entries)), list(ratios(race, entries)))
    if best := [100 * max(run["accuracy"]) for run in frozen]:
        row = {"control": f"{OURS}, x frozen", "best test accuracy, %": spread(best)}
        record.write("frozen", [row])
    # The trials' estimates are those of the slow link.
    record.show([dict([*row.items()][:-1]) for row in results(fast)])
    chosen = [row for each in found.items() for row in settings(*each)]
    write_csv(record.PAGE.with_suffix(".csv"), chosen)
    record.show([row for each in found.items() for row in estimates(*each)])
    draw(found)
