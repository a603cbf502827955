"""The five systems on digits: `dbojax bench`, started from the checkout.

python benchmarks/demo.py           # tables, CSV files, figures and a report
python benchmarks/demo.py --tune    # search the step sizes again, and print the tries
python benchmarks/demo.py --save    # also write benchmarks/results/demo.md
"""

import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])  # the checkout

from benchmarks.bootstrap import ensure

ensure("bench")

import argparse
import collections
import csv
import shutil

import numpy as np

from benchmarks.common.report import insert
from dbojax import cli
from dbojax.bench import directory, report

# For each setting: our form, the published form and the uncompressed baseline.
OVERVIEW = {
    "Ring: weights for noisy labels": ("C²DFB+", "C²DFB, top_k:0.2", "C²DFB, dense"),
    "Server: a shared representation": ("EF-SOBA+", "EF-SOBA, random_k:0.1", "SOBA"),
    "Server: ordinary training": ("CD-Adam+", "CD-Adam, sign", "AMSGrad"),
}
ROLES = "ours", "published, tuned", "uncompressed, tuned"


def overview(results, path):
    """Draw the README's figure from the medians of `results.csv`."""
    import matplotlib.pyplot as plt

    with results.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    figure, axes = plt.subplots(
        1, 3, figsize=(11, 3.4), sharey=True, layout="constrained"
    )
    for ax, (title, methods) in zip(axes, OVERVIEW.items(), strict=True):
        for method, role, color in zip(
            methods, ROLES, ("C0", "C1", "0.4"), strict=True
        ):
            name, points = method.partition(",")[0], collections.defaultdict(list)
            for row in rows:
                if method in (row["method"], row["method"].partition(", blockwise")[0]):
                    points[row["step"]].append(
                        (row["total_megabytes"], row["test_accuracy"])
                    )
            sent, score = np.median(np.array([*points.values()], float), 1).T
            ax.semilogx(sent, 100 * score, color=color, label=f"{name} ({role})")
        ax.set(
            title=title,
            xlabel="megabytes sent by all 10 nodes and any server",
            ylim=(0, 100),
        )
        ax.xaxis.set_major_formatter("{x:g}")
        ax.legend(loc="lower right", frameon=False)
        ax.grid(alpha=0.3)
    axes[0].set_ylabel("test accuracy on digits (%)")
    figure.savefig(path, dpi=130)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int)
    parser.add_argument("--seeds", type=int)
    parser.add_argument("--tune", action="store_true", help="search the step sizes")
    parser.add_argument("--save", action="store_true", help="write results/demo.md")
    parser.add_argument("--out", type=Path, default=Path("results/demo"))
    options = parser.parse_args()
    out, tune = options.out, "auto" if options.tune else None
    flags = {"steps": options.steps, "seeds": options.seeds, "tune": tune, "out": out}
    if (out / "table.md").exists() and not (out / directory.RUNS).exists():
        with directory.claimed(out) as claimed:  # this script wrote it, without a list
            claimed.adopt(name for name in report.FILES if (out / name).exists())
    given = [f"--{name}={value}" for name, value in flags.items() if value is not None]
    if status := cli.main(["bench", "--fresh", *given]):
        sys.exit(status)
    shutil.copy(out / "summary.md", out / "table.md")
    if options.tune:
        print("", (out / "tuning.csv").read_text("utf-8"), sep="\n")
    if options.save:
        page = Path(__file__).parent / "results" / "demo.md"
        lines = (out / "summary.md").read_text("utf-8").splitlines()
        insert(page, "The five systems on digits", lines)
        shutil.copy(out / "curves.png", page.with_suffix(".png"))
        overview(out / "results.csv", page.with_name("overview.png"))


if __name__ == "__main__":
    main()
