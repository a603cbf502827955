"""Draw figures of the manual and the gallery: `python docs/pictures.py`.

The gray is readable on white and on black.
"""

import doctest
import runpy
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np

DIRECTORY = Path(__file__).parent / "pictures"
EXAMPLES = Path(__file__).parents[1] / "examples"
GRAY, TEAL, BROWN = "#7a7a7a", "#1f9187", "#c98f3c"
plt.rcParams |= {
    "svg.fonttype": "none",  # text stays text: small files, the reader's own font
    "svg.hashsalt": "dbojax",  # the same file every time
    "savefig.transparent": True,
    "font.family": "sans-serif",
    "font.size": 11,
    "figure.figsize": (4.5, 3.4),
    "legend.framealpha": 0,
    **dict.fromkeys(
        (
            "text.color",
            "axes.edgecolor",
            "axes.labelcolor",
            "xtick.color",
            "ytick.color",
        ),
        GRAY,
    ),
}


def influence() -> None:
    """Draw the figure of the page on data attribution."""
    page = DIRECTORY.parent / "applications.md"
    first = page.read_text("utf-8").partition("```pycon\n")[2].partition("```")[0]
    exec(doctest.script_from_examples(first), names := {})
    order = names["scores"][0].argsort()
    titles, shown = ["test", *3 * ["helps"], *3 * ["harms"]], [*order[:3], *order[-3:]]
    _, axes = plt.subplots(1, 7, figsize=(8, 1.5), layout="constrained")
    for ax, title, i in zip(axes, titles, [1700, *shown], strict=True):
        ax.imshow(names["images"][i].reshape(8, 8), cmap="gray_r")
        ax.set(title=f"{title}: {names['labels'][i]}", xticks=[], yticks=[])


def shared_prior() -> None:
    """Draw the errors of each site's coefficients, without and with the prior."""
    models, estimates = runpy.run_path(str(EXAMPLES / "shared_prior.py"))["compare"]()
    _, ax = plt.subplots(figsize=(9, 2.6), layout="constrained")
    places = np.add.outer(np.linspace(-0.12, 0.12, len(models)), range(5))
    for name, shift, color in ("alone", -0.17, BROWN), ("with the prior", 0.17, TEAL):
        ax.scatter(places + shift, estimates[name] - models, 12, color, label=name)
    ax.set_xticks(range(5), ["differs by site", *["equal at all sites"] * 4])
    ax.set(xlabel="coefficient", ylabel="error at each site")
    ax.spines[["top", "right"]].set_visible(False)
    ax.figure.legend(loc="outside upper center", ncols=2)


def black_box() -> None:
    """Draw the learned scales; the target depends on the first five features."""
    run = runpy.run_path(str(EXAMPLES / "black_box.py"), run_name="__main__")
    scales = np.exp(run["state"].x[0, 2:])
    _, ax = plt.subplots(figsize=(9, 2.6), layout="constrained")
    ax.bar(range(1, 6), scales[:5], 0.6, color=TEAL, label="informative")
    ax.bar(range(6, 11), scales[5:], 0.6, color=BROWN, label="noise")
    ax.axhline(1, color=GRAY, linestyle="dotted", label="start")
    ax.set(xticks=range(1, 11), xlabel="feature", ylabel="learned scale")
    ax.spines[["top", "right"]].set_visible(False)
    ax.figure.legend(loc="outside upper center", ncols=3)


if __name__ == "__main__":
    for draw in influence, shared_prior, black_box:
        draw()
        plt.savefig(DIRECTORY / f"{draw.__name__}.svg", metadata={"Date": None})
