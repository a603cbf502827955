"""The components of `dbo.minimize` and `dbo.solve`."""

from dbojax.data.padding import Shard, shards
from dbojax.hypergradients.optimality import at_solution
from dbojax.solver._minimize import minimize
from dbojax.solver._solution import Solution
from dbojax.solver.curvature import Smoothness, smoothness
from dbojax.solver.driver import solve
from dbojax.solver.report import Result
from dbojax.solver.step_search import Found, search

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
