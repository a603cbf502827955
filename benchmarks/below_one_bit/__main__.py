"""Write the tables of `results/below_one_bit.md`, and the manual's figure.

    python -m benchmarks.below_one_bit [--save]

It downloads Fashion-MNIST, unless Debian's `dataset-fashion-mnist` is installed.
"""

import argparse
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from benchmarks.below_one_bit import methods, tasks
from benchmarks.below_one_bit.methods import DEFAULT, DENSE, FROZEN, RECIPE
from benchmarks.common.report import ROOT, header, insert, spread, table

PAGE = ROOT / "benchmarks" / "results" / "below_one_bit.md"
SEEDS = dict.fromkeys(tasks.TASKS, (1, 2, 3)) | {tasks.AS_X: (4, 5, 6)}  # none tunes
SERIES = {
    "top-k with signs, in every step": (DEFAULT, *methods.SPARSE),
    "blockwise, after local steps": (DEFAULT, *methods.LOCAL),
}


def measured(task: str, name: str, rank: int = 0) -> dict[str, np.ndarray]:
    """Return each seed's numbers for the setting that has this rank in the tuning."""
    setting = methods.tuned(task, name)[rank]
    runs = [methods.run(task, name, seed, *setting) for seed in SEEDS[task]]
    return {key: np.array([run[key] for run in runs]) for key in runs[0]}


def rows(task: str) -> list[dict[str, Any]]:
    """Return the best setting of each method, and the recipe's other settings."""
    shown = [(name, 0) for name in methods.ROWS]
    shown += [(RECIPE, rank) for rank in range(1, len(methods.tuned(task, RECIPE)))]
    if task == tasks.AS_Y:
        shown = [*((name, 0) for name in methods.OWN_STEP), *shown, (FROZEN, 0)]
    dense, found = measured(task, methods.variant(task, DENSE)), []
    for name, rank in shown:
        own, (rate, b1) = measured(task, name, rank), methods.tuned(task, name)[rank]
        found.append(
            {
                "messages": f"not chosen: {name}" if rank else name,
                "rate, b1": f"{rate:g}, {b1:g}" if rate else "default rule",
                "test accuracy (%)": spread(own["test accuracy"]),
                "points lost": spread(dense["test accuracy"] - own["test accuracy"]),
                "test loss": f"{own['test loss'].mean():.3f}",
                "validation loss": f"{own['validation loss'].mean():.3f}",
                "MB": f"{own['MB'][0]:.1f}",
                "fewer bytes": f"{dense['MB'][0] / own['MB'][0]:.0f} ×",
            }
        )
    return found


def figure() -> Figure:
    """Draw the final accuracy over the bytes, with the range of the seeds."""
    made = Figure(figsize=(10, 3.4), dpi=150, layout="constrained")
    for task, ax in zip(tasks.TASKS, made.subplots(1, 3, sharey=True), strict=True):
        found = {n: measured(task, methods.variant(task, n)) for n in methods.ROWS}
        series = {"dense, and blockwise": (DENSE, DEFAULT), **SERIES}
        styles = "k:o", "-s", "--^"
        for (label, names), style in zip(series.items(), styles, strict=True):
            scores = np.array([found[name]["test accuracy"] for name in names])
            sizes = [found[name]["MB"][0] for name in names]
            marked = slice(int(label in SERIES), None)
            (line,) = ax.plot(
                sizes, scores.mean(1), style, label=label, markevery=marked
            )
            bars = sizes[marked], scores.min(1)[marked], scores.max(1)[marked]
            ax.vlines(*bars, line.get_color())
        sizes = [found[name]["MB"][0] for name in (DENSE, DEFAULT, *methods.SPARSE)]
        ax.set(title=task, xscale="log", xlabel="MB, and times fewer than dense")
        ax.set_xticks(sizes, [f"{a:.0f}\n{sizes[0] / a:.0f} ×" for a in sizes])
        ax.minorticks_off()
        ax.grid(alpha=0.3)
    made.axes[0].set_ylabel("test accuracy (%)")
    made.axes[0].legend(loc="lower right")
    return made


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags, lines = parser.parse_args(), []
    for task in tasks.TASKS:
        lines += [f"## {task.capitalize()}", "", *table(rows(task)), ""]
    print(*(lines := [*lines, f"{header()}."]), sep="\n")
    if flags.save:
        insert(PAGE, "Below one bit on Fashion-MNIST", lines)
        figure().savefig(ROOT / "docs" / "pictures" / "below_one_bit.png")


if __name__ == "__main__":
    main()
