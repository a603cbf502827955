"""The components of `dbo.minimize` and `dbo.solve`."""

from typing import TYPE_CHECKING

from dbojax.data.padding import Shard, shards
from dbojax.hypergradients.optimality import at_solution
from dbojax.solver._minimize import minimize
from dbojax.solver._solution import Solution

if TYPE_CHECKING:  # `_legacy.paths` loads these on demand
    from dbojax._legacy.solve.curvature import Smoothness, smoothness
    from dbojax._legacy.solve.driver import solve
    from dbojax._legacy.solve.report import Result
    from dbojax._legacy.solve.step_search import Found, search

__all__ = [
    "Found",
    "Result",
    "Shard",
    "Smoothness",
    "Solution",
    "at_solution",
    "minimize",
    "search",
    "shards",
    "smoothness",
    "solve",
]
