"""The command line of the example, its printed scores and its figure."""

import argparse
from collections.abc import Callable
from pathlib import Path

import heads
import numpy as np
import total_variation
from matplotlib.figure import Figure
from scanner import COSINES, LINES, Study, psnr, study_of

import dbojax as dbo

STEPS = 800


def arguments(description: str) -> tuple[Study, argparse.Namespace]:
    """Return the study that the command line names, and the flags."""
    parser = argparse.ArgumentParser(description=description)
    add = parser.add_argument
    order = "one for each site, then one to validate, and one to test"
    add("files", nargs="*", type=Path, help=f"NIfTI volumes (optional): {order}")
    add("--steps", type=int, default=STEPS, help="of the method (%(default)s)")
    add("--picture", type=Path, default="mri.png", help="(%(default)s)")
    flags = parser.parse_args()
    if flags.steps < 1:
        parser.error(f"`--steps` must be positive, got {flags.steps}.")
    if not flags.picture.parent.is_dir() or flags.picture.suffix != ".png":
        parser.error("`--picture` must be a PNG in an existing directory.")
    try:
        volumes = [heads.read(path) for path in flags.files]
    except ValueError as error:
        parser.error(str(error))
    if len(volumes) in (1, 2):
        parser.error(f"Pass at least three volumes: {order}.")
    *sites, validation, test = volumes or map(heads.generated, range(2, 10))
    return study_of(sites, [validation], [test]), flags


def report(
    study: Study,
    reconstruct: Callable,
    start: dict,
    x: dict,
    history: dbo.History,
    picture: Path,
) -> None:
    """Print the scores of a new head, and draw its reconstructions."""
    measured, images = study.test
    weight = total_variation.tuned(study.validation)
    found = {
        "Zero filling": measured @ LINES.T,
        "Total variation, tuned": total_variation.reconstruct(weight, measured),
        "Learned regularizer": reconstruct(x, measured),
    }
    print("PSNR of a new head, from a quarter of its scan:")
    for name, own in {"x at its start": reconstruct(start, measured), **found}.items():
        print(f"  {name:24}{psnr(own, images):5.1f} dB")
    _figure(found, images, x).savefig(picture, dpi=100)
    sent = history["total_bytes"][-1] / 1e6
    print(f"The run sent {sent:.1f} MB. The images are in {picture}.")
    for problem in history.problems():
        print(problem)


def _figure(found: dict[str, np.ndarray], images: np.ndarray, x: dict) -> Figure:
    figure = Figure(figsize=(13, 4), layout="constrained")
    *axes, last = figure.subplots(1, 5, subplot_kw={"xticks": [], "yticks": []})
    for ax, (name, own) in zip(
        axes, {"Full scan": images, **found}.items(), strict=True
    ):
        ax.imshow(own[0], cmap="gray", vmin=0, vmax=1)
        ax.set_title(name, size=13, weight="bold")
        if own is not images:
            ax.set_xlabel(f"a quarter: {psnr(own, images):.1f} dB", size=12)
    filters = (np.asarray(x["filters"]) @ COSINES).reshape(4, 4, 5, 5).mT
    filters = filters / abs(filters).max((2, 3), keepdims=True)
    tiles = np.pad(filters, [(0, 0), (0, 0), (0, 1), (0, 1)], constant_values=np.nan)
    last.imshow(np.hstack(np.hstack(tiles)), cmap="RdBu_r", vmin=-1, vmax=1)
    last.set_title("Its filters, x", size=13, weight="bold")
    last.set_frame_on(False)
    return figure
