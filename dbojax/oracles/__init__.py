"""Oracles: the directions of the upper, lower and auxiliary variables at one node.

Second order: :func:`soba`, :func:`neumann`, :func:`finite_difference`. First order:
:func:`penalty`, and :func:`moreau` for lower levels that are not strongly convex.
Variance reduction: :func:`saba`, :func:`storm`. :func:`scheduled` lets the settings of
any oracle depend on the step.
"""

from dbojax.oracles._scheduled import scheduled
from dbojax.oracles.estimated import Estimated, from_hypergradient
from dbojax.oracles.first_order import moreau, penalty
from dbojax.oracles.second_order import finite_difference, neumann, soba
from dbojax.oracles.variance_reduction import saba, storm

__all__ = [
    "Estimated",
    "finite_difference",
    "from_hypergradient",
    "moreau",
    "neumann",
    "penalty",
    "saba",
    "scheduled",
    "soba",
    "storm",
]
