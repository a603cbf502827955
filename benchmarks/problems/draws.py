"""The status of `dbo.minimize` on random problems with a known optimum, in float32.

    python -m benchmarks.problems.draws [--draws 300] [--first 0]

Each entry of y*(x) is x, exp(x), x² or x / (1 + x), and f is convex in y, so every
local minimum is global. The data select the functions: all draws share their programs.
"""

import argparse
import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.report import header, table

STARTS = "far", "tiny", "on a bound", "stationary", "optimal"
SOLVERS = {"hessian": True}, {"hessian": False}, {"personal": True}
LINEAR, EXPONENTIAL, SQUARE, SATURATING = range(4)


class Outcome(NamedTuple):
    start: str
    gap: float  # F(x) - F*, relative to F(x0) - F* within 0.01 and 10 scales of f
    result: dbo.Solution

    @property
    def solved(self) -> bool:
        return self.gap <= 0.01

    @property
    def false_success(self) -> bool:
        return self.result.success and not self.gap <= 0.05


def link(x, kinds, xp=jnp):
    a, b, c, d = (x * (kinds == kind) for kind in range(4))
    return a + xp.expm1(b) + c**2 + 4 * d / (1 + d)


def excess(y, p, xp=jnp):
    """A quadratic, pseudo-Huber or exponential loss, whose least value is 0."""
    errors = y - p["target"]
    a, b, c = (p["mixing"] @ errors * (p["loss"] == kind) for kind in range(3))
    losses = a**2 + b**2 / (1 + xp.sqrt(1 + b**2)) + xp.sinh(c / 2) ** 2
    return losses.sum() + p["multipliers"] @ errors


def upper(x, y, p):
    return p["scales"][0] * (excess(y, p) + p["offset"])


def lower(x, y, p):
    errors = y - link(jnp.append(*x), p["links"])
    return p["scales"][1] * jnp.sum((errors @ p["mixing"]) ** 2)


def draw(rng: np.random.Generator, start: str) -> tuple[dict, np.ndarray, np.ndarray]:
    """Return the data of a node, x0 and the lower bounds."""
    links, best = rng.integers(4, size=3), rng.uniform(0.5, 2, 3)
    special = (
        np.array([[1, 1, 1], [1, 1, 0], [0, 0, 1], [0, 1, 0]])[rng.integers(4)] > 0
    )
    if start == "stationary":
        links[special] = SQUARE
    low = np.where(links == SATURATING, 0, -np.inf)
    if start == "on a bound":
        low[special] = rng.choice([0, 1e-10, 0.1])
    active = ~special & (rng.random(3) < 0.3)  # the optimum lies on these bounds
    low[active], loss = best[active], rng.integers(3)
    # So far that F(x0) is huge, but finite in float32.
    farthest = np.array([30, 3.4, 5.5, 1e3] if loss == 2 else [1e6, 15, 1e3, 1e3])[
        links
    ]
    starts = {
        "far": farthest ** rng.uniform(0.5, 1),
        "tiny": 10 ** rng.uniform(-14, -4),
        "on a bound": low,
        "stationary": 0,
    }
    ordinary = (best * rng.uniform(0.5, 1.5, 3)).clip(low)
    x0 = best if start == "optimal" else np.where(special, starts[start], ordinary)
    rotation = np.linalg.qr(rng.normal(size=(3, 3)))[0]
    data = {
        "links": links,
        "loss": loss,
        "target": link(best, links, np),
        "mixing": rng.uniform(0.2, 1, (3, 1)) * rotation,
        "multipliers": 1.0 * active,
        "offset": rng.choice([0.0, 1.0, -1.0]),
        "scales": 10 ** rng.uniform(-4, 4, 2),
    }
    return data, x0, low


def outcome(seed: int) -> Outcome:
    """Solve a draw; one in four gets too few rounds."""
    rng, start = np.random.default_rng(seed), STARTS[seed % len(STARTS)]
    p, x0, low = draw(rng, start)
    options = {"bounds": ((low[:2], low[2]), None)} | SOLVERS[seed % len(SOLVERS)]
    options["max_rounds"] = int(rng.integers(10, 80)) if seed % 4 == 3 else None
    data = jax.tree.map(lambda a: np.stack([a, a]), p)
    given = dbo.Problem(upper, lower), (x0[:2], x0[2]), np.zeros(3), data
    with jax.enable_x64(False), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`minimize` ended")
        result = dbo.minimize(*given, **options)
    x = np.append(*result.x).astype(float)
    first, last = (excess(link(a, p["links"], np), p, np) for a in (x0, x))
    return Outcome(start, last / np.clip(first, 0.01, 10), result)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--draws", type=int, default=300)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    flags, outcomes, rows = parser.parse_args(), [], []
    for seed in range(flags.first, flags.first + flags.draws):
        outcomes.append(new := outcome(seed))
        if new.solved != new.result.success:
            print(f"Seed {seed}, {new.start}, gap {new.gap:.2g}:\n{new.result}")
    for start in STARTS:
        own = [o for o in outcomes if o.start == start]
        counts = {
            "draws": len(own),
            "solved": sum(o.solved for o in own),
            "false success": sum(o.false_success for o in own),
            "false failure": sum(o.solved and not o.result.success for o in own),
        }
        rows.append({"start": start} | counts)
    print(*table(rows), "", f"{header()}.", sep="\n")


if __name__ == "__main__":
    main()
