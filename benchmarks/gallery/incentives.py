"""The incentives example with its baselines, for the page on games."""

import argparse
import functools
import itertools
import sys

import jax
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common import report
from benchmarks.gallery._shared import SEEDS

sys.path.append(str(report.ROOT / "examples" / "incentives"))

import rooms
from incentives_io import SAMPLES, STEPS
from rooms import TARGET

from examples.incentives import run as example

PAGE = report.ROOT / "docs" / "games.md"
TUNING_SEED = 100
UPPER_STEPS, LOWER_STEPS = (1e-3, 3e-3, 1e-2), (15.0, 30.0, 60.0)


def fit(method: dbo.Algorithm, seed: int) -> tuple[np.ndarray, float]:
    x, history = example.fit(method, TARGET, STEPS, seed)
    return x, history["total_bytes"][-1]


def soba(upper_step: float, lower_step: float) -> dbo.Algorithm:
    return dbo.algorithms.soba(
        example.PROBLEM,
        channel=dbo.channels.server(),
        upper_step=optax.cosine_decay_schedule(upper_step, STEPS),
        lower_step=lower_step,
    )


def tuned_soba() -> dbo.Algorithm:
    def loss(steps: tuple[float, float]) -> float:
        try:
            found = rooms.response(fit(soba(*steps), TUNING_SEED)[0], TARGET).loss
        except dbo.DivergedError:
            found = np.inf
        print(f"SOBA with the steps {steps}: F = {found:.4f}", file=sys.stderr)
        return found

    return soba(*min(itertools.product(UPPER_STEPS, LOWER_STEPS), key=loss))


def compare() -> list[dict[str, str]]:
    def row(name: str, found: list[np.ndarray], sent: float = 0) -> dict[str, str]:
        shares = (f"{share:z.3f}" for share in rooms.shares(found, TARGET))
        megabytes = f"{sent / 1e6:.1f}" if sent else ""
        return {"Method": name, "Share, by seed": ", ".join(shares), "MB": megabytes}

    def of_runs(name: str, method: dbo.Algorithm) -> dict[str, str]:
        method = method._replace(step=jax.jit(method.step))
        found, sent = zip(*map(functools.partial(fit, method), SEEDS), strict=True)
        return row(name, list(found), sent[0])

    # As many transitions as the sites' explorers make, for each cell and action.
    equal = STEPS * rooms.SITES * example.TRANSITIONS // 4

    def pooled(samples: int) -> dict[str, str]:
        found = [rooms.planned(TARGET, rooms.counted(samples, seed)) for seed in SEEDS]
        return row(f"Pooled counts, {samples / equal:.0%} of the transitions", found)

    return [
        of_runs("EF-SOBA+", dbo.algorithms.ef_soba_plus(example.PROBLEM, STEPS)),
        of_runs("Uncompressed SOBA, tuned", tuned_soba()),
        pooled(equal),
        pooled(SAMPLES),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="rewrite the page")
    flags = parser.parse_args()
    lines = [*report.table(compare()), "", f"{report.header()}."]
    print("\n".join(lines))
    if flags.save:
        report.insert(PAGE, "Games and reinforcement learning", lines, "rooms")


if __name__ == "__main__":
    main()
