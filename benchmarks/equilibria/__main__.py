"""Measure EF-SOBA+ at its defaults on lower levels that are equilibria.

python -m benchmarks.equilibria [--harder] [--steps 4000] [--seeds 0 1 2] [--save]
"""

from __future__ import annotations

import argparse
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.equilibria.games import GAMES, HARDER, Game, Reference

PAGE = ROOT / "benchmarks" / "results" / "equilibria.md"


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


def main() -> None:
    """Print a table of the games."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--harder", action="store_true", help="take the harder games")
    parser.add_argument("--steps", type=int, default=4000)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--save", action="store_true", help=f"write {PAGE.name}")
    options = parser.parse_args()
    part, games = ("harder", HARDER) if options.harder else ("games", GAMES)
    rows = [row(name, options.steps, options.seeds) for name in games]
    setting = f"{options.steps} steps, seeds {', '.join(map(str, options.seeds))}"
    lines = [f"{header()}; {setting}.", "", *table(rows, left=2)]
    print("\n".join(lines))
    if options.save:
        insert(PAGE, "Equilibria", lines, part)


if __name__ == "__main__":
    main()
