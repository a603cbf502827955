"""The README's figure: each "+" form beside its best dense baseline."""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from benchmarks.common.report import ROOT
from dbojax import plots

FILE = ROOT / "docs/pictures/bytes.png"
# The baseline's label in `results.csv`, and in the figure.
BASELINES = {
    "C²DFB+": ("C²DFB, dense", "C²DFB"),
    "EF-SOBA+": ("SOBA", "SOBA"),
    "RAFBO+": ("RAFBO, full size", "whole models"),
    "(FG)²U+": ("exact unrolled gradient", "exact gradients"),
    "CD-Adam+": ("AMSGrad", "AMSGrad"),
}


def draw(out: Path) -> None:
    """Draw the default benchmark from its directory."""
    rows = pd.read_csv(out / "results.csv")
    figure = Figure(figsize=(11, 2.9), layout="constrained")
    axes = figure.subplots(1, len(BASELINES), sharey=True)
    for ax, (form, (baseline, name)) in zip(axes, BASELINES.items(), strict=True):
        lines = (
            (rows[rows.method.str.startswith(form)], form, "#0072B2", "-"),
            (rows[rows.method == baseline], name, "0.35", "--"),
        )
        for own, label, color, dashes in lines:
            scores = (100 * own.test_accuracy).groupby(own.total_megabytes)
            band = scores.median(), scores.min(), scores.max()
            style = {"color": color, "linestyle": dashes}
            plots.band(ax, band[0].index, *band, label, style)
        ours, theirs = (own.total_megabytes.max() for own, *_ in lines)
        ax.set(xscale="log", ylim=(60, 100))
        saving = f"{theirs / ours:.0f} ×\nfewer\nbytes"
        ax.text(1, 0.05, saving, transform=ax.transAxes, ha="right", weight="bold")
        ax.xaxis.set_major_formatter("{x:g}")
        ax.spines[["top", "right"]].set_visible(False)
        ax.legend(loc="lower center", bbox_to_anchor=(0.5, 1), frameon=False)
    axes[0].set_ylabel("test accuracy (%)")
    seeds = f"median and range of {rows.seed.nunique()} seeds"
    figure.supxlabel(f"MB over all links, both ways, in equal steps; {seeds}", size=10)
    figure.savefig(FILE, dpi=150)
