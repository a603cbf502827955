"""The MRI example on real brains, with its baselines.

It reads brains.npz, which results/gallery.md describes. Finished runs are kept in
results/gallery; delete that directory to measure again.
"""

import sys
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common import report
from benchmarks.gallery import _cascade
from benchmarks.gallery._shared import SEEDS, arguments, publish, stored

sys.path.append(str(report.ROOT / "examples" / "mri"))

import scanner
import total_variation
from mri_io import STEPS

from examples.mri import run as example

RATES, CASCADE_RATES = (0.0025, 0.005, 0.01), (0.01, 0.02, 0.04)
MODELS = {"filters": example, "cascade": _cascade, "variation": total_variation}


def read(path: Path) -> scanner.Study:
    """Patients 1 and 3 give six sites, patient 4 validates, and later ones test."""
    with np.load(path) as file:
        volumes = {name: np.float32(slices) for name, slices in file.items()}
    sites = [
        volumes[f"patient{patient}_study2_{contrast}"]
        for patient in ("01", "03")
        for contrast in ("FLAIR", "T1W", "T2W")
    ]
    validation = [v for name, v in volumes.items() if name.startswith("patient04")]
    test = [v for name, v in volumes.items() if name >= "patient05"]
    return scanner.study_of(sites, validation, test)


@stored
def fit(sites: np.ndarray, messages: str, rate: float, seed: int) -> tuple[dict, int]:
    """Return x and the bytes."""
    channel = dbo.channels.server()
    optimizer = example.adam(STEPS, jnp.array([rate]))  # an array compiles only once
    if messages == "CD-Adam+":
        optimizer = dbo.optim.cd_adam_plus(optimizer)
    if messages == "ef14":
        compressor = dbo.compressors.blockwise(unbiased=True)
        channel = dbo.channels.ef14(compressor, compressor)
    shared = dbo.strategies.allreduce(channel, optimizer)
    x, history = example.fit(scanner.strips(sites, seed), shared, STEPS, seed)
    return jax.device_get(x), history["total_bytes"][-1]


@stored
def score(model: str, x: Any, scans: scanner.Scans) -> float:
    return scanner.score(MODELS[model].reconstruct, x, scans)


def frozen(validation: scanner.Scans) -> dict:
    """Climb to the best common knee and the best tilt of the cosine filters."""

    def x_at(point: tuple[int, int]) -> dict:
        knee, tilt = point
        weights = np.arange(1, 17, dtype="f4")[:, None] ** (tilt / 4)
        filters = weights * example.START["filters"]
        return {"filters": filters, "knees": np.full(16, knee / 8, "f4")}

    best, last = (0, 0), None
    while best != last:
        last = i, j = best
        around = last, (i - 1, j), (i + 1, j), (i, j - 1), (i, j + 1)
        best = max(around, key=lambda point: score("filters", x_at(point), validation))
    return x_at(best)


def compare(study: scanner.Study) -> list[dict[str, str]]:
    sites, validation, test = study
    cascade = stored(_cascade.train)

    def row(name: str, model: str, found: list, sent: float = 0) -> dict[str, str]:
        def cell(scans: scanner.Scans) -> str:
            return ", ".join(f"{score(model, x, scans):.2f}" for x in found)

        return {
            "method": name,
            "validation, dB": cell(validation),
            "new patients, dB": cell(test),
            "MB": f"{sent / 1e6:.2f}" if sent else "",
        }

    def ours(name: str, messages: str, seeds: tuple = SEEDS) -> dict[str, str]:
        runs = [fit(sites, messages, rate, seed) for seed in seeds]
        return row(f"{name}, rate {rate}", "filters", [x for x, _ in runs], runs[0][1])

    def of_rate(rate: float) -> float:
        return score("filters", fit(sites, "dense", rate, 0)[0], validation)

    def of_cascade(rate: float) -> float:
        return score("cascade", cascade(sites, rate, 0), validation)

    rate, cascade_rate = max(RATES, key=of_rate), max(CASCADE_RATES, key=of_cascade)
    networks = [cascade(sites, cascade_rate, seed) for seed in SEEDS]
    weight = stored(total_variation.tuned)(validation)
    return [
        ours("CD-Adam+", "CD-Adam+"),
        ours("dense Adam, or pooled bilevel", "dense"),
        ours("Adam over `ef14`", "ef14", SEEDS[:1]),
        row(f"cascade of networks, pooled, rate {cascade_rate}", "cascade", networks),
        row("x frozen at tuned cosine filters", "filters", [frozen(validation)]),
        row(f"total variation, weight {weight:.2g}", "variation", [weight]),
    ]


def main() -> None:
    flags = arguments(__doc__, ["brains.npz"])
    rows = compare(read(flags.data / "brains.npz"))
    publish("mri", ["", *report.table(rows)], flags.save)


if __name__ == "__main__":
    main()
