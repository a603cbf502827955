"""The command line of the example, its printed scores and its figure."""

import argparse
from pathlib import Path

import fields
import numpy as np
from aquifer import HEIGHT, SENSORS, SHAPE, SITES, WIDTH, Survey
from kriging import kriging, uniform
from matplotlib.figure import Figure

STEPS = 300


def arguments(description: str) -> tuple[np.ndarray, argparse.Namespace]:
    """Return the field that the command line names, and the flags."""
    parser = argparse.ArgumentParser(description=description)
    add = parser.add_argument
    add("file", nargs="?", type=Path, help="Eclipse file with PERMX (optional)")
    add("--grid", nargs=3, type=int, metavar=("NX", "NY", "NZ"), help="of the file")
    add("--section", default=":,:,0", help="NumPy index of a plane (%(default)s)")
    add("--steps", type=int, default=STEPS, help="of the method (%(default)s)")
    add("--picture", type=Path, default="groundwater.png", help="(%(default)s)")
    flags = parser.parse_args()
    if flags.steps < 1:
        parser.error(f"`--steps` must be positive, got {flags.steps}.")
    is_figure = flags.picture.suffix in (".png", ".pdf", ".svg")
    if not is_figure or not flags.picture.parent.is_dir():
        parser.error("`--picture` must be a PNG, PDF or SVG in an existing directory.")
    if bool(flags.file) != bool(flags.grid):
        parser.error("Pass a file together with its `--grid NX NY NZ`.")
    if not flags.file:
        return fields.generated(), flags
    try:
        return fields.read(flags.file, flags.grid, flags.section), flags
    except (OSError, ValueError) as error:
        parser.error(str(error))


def report(survey: Survey, x: np.ndarray, sent: float, picture: Path) -> None:
    """Print the errors of x and of the simple rules, and draw the maps."""
    kriged = kriging(survey)
    maps = {
        "start": np.zeros(SHAPE),
        "uniform ground, tuned": uniform(survey),
        "kriging, tuned": kriged,
        "C2DFB+": x,
        "true ground": survey.truth,
    }
    print("Error of the predicted drawdowns in new pumping tests:")
    for name, found in maps.items():
        print(f"  {name:24}{survey.test.error(found):5.1f} %")
    _figure(survey, x, kriged).savefig(picture, dpi=130)
    print(f"The sites sent {sent / 1e6:.1f} MB. The maps are in {picture}.")


def _figure(survey: Survey, x: np.ndarray, kriged: np.ndarray) -> Figure:
    def scored(found: np.ndarray) -> str:
        return f"{survey.test.error(found):.1f} % error in new pumping tests"

    panels = [
        ("True ground", survey.truth, "four sites with their sensors and pumps"),
        ("Learned by C²DFB+ on a ring", x, scored(x)),
        ("Kriging, tuned", kriged, scored(kriged)),
    ]
    figure = Figure(figsize=(12, 2.6), layout="constrained")
    axes, limit = figure.subplots(1, 3), abs(survey.truth).max()
    for ax, (title, found, caption) in zip(axes, panels, strict=True):
        image = ax.imshow(
            found, cmap="BrBG", vmin=-limit, vmax=limit, interpolation="bicubic"
        )
        ax.set_title(title, size=14, weight="bold")
        ax.set_xlabel(caption, size=12)
        ax.set(xticks=[], yticks=[], frame_on=False)
    borders = np.arange(1, SITES) * WIDTH / SITES - 0.5
    axes[0].vlines(borders, -0.5, HEIGHT - 0.5, "0.2", "dashed", linewidth=1)
    rows, columns = SENSORS.nonzero()
    axes[0].scatter(columns, rows, s=4, c="0.15")
    _, rows, columns = survey.training.pumps.nonzero()
    axes[0].scatter(columns, rows, s=50, c="white", marker="^", edgecolors="0.15")
    bar = figure.colorbar(image, ax=axes, shrink=0.88, pad=0.01, aspect=14)
    bar.set_label("log-permeability x", size=11)
    bar.outline.set_visible(False)
    return figure
