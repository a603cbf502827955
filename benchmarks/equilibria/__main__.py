"""Measure EF-SOBA+ and `dbo.minimize` at their defaults on equilibria.

python -m benchmarks.equilibria [--harder | --newton | --published | --conditions]
    [--steps 4000] [--seeds 0 1 2]

A share is the part of the possible decrease of F that the last x reaches, by SciPy in
float64. "Flagged" counts the runs with `history.problems()`. Bytes are those of a step.
"""

import argparse
import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.report import header, table
from benchmarks.equilibria.games import GAMES, HARDER, Game, Reference, linear
from benchmarks.equilibria.published import PUBLISHED

PARTS = {
    "harder": "take the harder games",
    "newton": "solve the games by Newton's method",
    "published": "take the constrained problems of MacMPEC and BOLIB",
    "conditions": "take linear fields with growing condition numbers",
}


def constrained(upper: Callable, field: Callable, project: Callable) -> dbo.Problem:
    """Return the problem in u of the manual's recipe, where y = project(x, u)."""

    def normal_map(x, u, batch):
        y = project(x, u)
        r, pull = jax.vjp(lambda y: field(x, y, batch), y)
        probe = jnp.cos(jnp.arange(y.size)).reshape(y.shape)
        c = optax.safe_norm(pull(probe)[0], 0.0) / jnp.linalg.norm(probe)
        return r + c * (u - y)

    return dbo.Problem(
        lambda x, u, b: upper(x, project(x, u), b), dbo.equilibrium(normal_map)
    )


def minimized(game: Game, **options: Any) -> dbo.Solution:
    """Return the result of `dbo.minimize` in float32, without its warning."""
    problem = dbo.Problem(game.upper, dbo.equilibrium(game.field))
    if game.project:
        problem = constrained(game.upper, game.field, game.project)
    start = jax.tree.map(jnp.float32, (game.x, game.y, game.data))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`minimize` ended")
        return dbo.minimize(problem, *start, bounds=game.bounds, **options)


def solved(game: Game, steps: int, seed: int, **options: Any) -> tuple[Any, ...]:
    """Return the last x and the history of a run in float32."""
    x, y, data = jax.tree.map(jnp.float32, (game.x, game.y, game.data))
    problem = dbo.Problem(game.upper, dbo.equilibrium(game.field))
    method = dbo.algorithms.ef_soba_plus(problem, steps, bounds=game.bounds, **options)
    state = method.init(*dbo.replicate((x, y), dbo.nodes.count(data)))
    state, history = dbo.run(method, jax.random.key(seed), state, data, steps)
    return np.asarray(state.x[0], float), history


def row(name: str, steps: int, seeds: list[int]) -> dict[str, Any]:
    """Return a line of the table, with one draw of the game for each seed."""
    shares, errors, warned = [], [], 0
    for seed in seeds:
        game = (GAMES | HARDER)[name](seed)
        (x, history), reference = solved(game, steps, seed), Reference(game)
        best = reference.best.x
        shares.append(f"{reference.share(x):.4f}")
        errors.append(np.linalg.norm(x.ravel() - best) / np.linalg.norm(best))
        warned += bool(history.problems())
    # SOBA sends the directions of x, y and z up, and their means down.
    dense = 2 * 4 * (game.x.size + 2 * game.y.size) * dbo.nodes.count(game.data)
    return {
        "game": name,
        "shares": ", ".join(shares),
        "error of x": f"{max(errors):.1g}",
        "flagged": warned,
        "bytes": f"{history['total_bytes'][-1] / steps:.0f}",
        "float32": dense,
    }


def verdicts(
    games: list[Game], ways: dict[str, dict], least: float | None = None
) -> dict[str, Any]:
    """Return for each set of options the worst share, the statuses and the rounds."""
    references, cells = list(map(Reference, games)), {}
    for way, options in ways.items():
        results = [minimized(game, **options) for game in games]
        pairs = zip(references, results, strict=True)
        cells[way] = f"{min(own.share(end.x, least) for own, end in pairs):z.4f}"
        cells[f"{way}: status"] = ", ".join(sorted({end.status for end in results}))
        if "method" not in options:
            cells[f"{way}: rounds"] = max(end.traffic.rounds for end in results)
    return cells


def rows_of(part: str, steps: int, seeds: list[int]) -> list[dict[str, Any]]:
    """Return the lines of one table."""
    newton = {"Jacobian": {}, "products": {"hessian": False}}
    if part == "newton":
        return [
            {"game": name} | verdicts(list(map(make, seeds)), newton)
            for name, make in GAMES.items()
        ]
    if part == "conditions":
        return [
            {"condition": f"{condition:g}", "skew": skew}
            | verdicts([linear(seed, skew, condition) for seed in seeds], newton)
            for skew in (0, 1)
            for condition in (10, 100, 1e3, 1e4, 3e4, 1e5, 1e6)
        ]
    if part == "published":
        plus = {"method": dbo.algorithms.ef_soba_plus, "steps": steps}
        ways = {"Newton": {}, "EF-SOBA+": plus}
        return [
            {"problem": name, "collection": collection, "least F": f"{least:g}"}
            | verdicts(list(map(make, seeds)), ways, least)
            for name, (make, collection, least) in PUBLISHED.items()
        ]
    return [row(name, steps, seeds) for name in (HARDER if part == "harder" else GAMES)]


def main() -> None:
    """Print a table of the games."""
    parser = argparse.ArgumentParser(description=__doc__)
    parts = parser.add_mutually_exclusive_group()
    for part, text in PARTS.items():
        parts.add_argument(
            f"--{part}", dest="part", action="store_const", const=part, help=text
        )
    parser.add_argument("--steps", type=int, default=4000)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    part = options.part or "games"
    rows = rows_of(part, options.steps, options.seeds)
    steps = f"{options.steps} steps, " * (part not in ("newton", "conditions"))
    setting = f"{steps}seeds {', '.join(map(str, options.seeds))}"
    lines = [f"{header()}; {setting}.", "", *table(rows, left=2)]
    print("\n".join(lines))


if __name__ == "__main__":
    main()
