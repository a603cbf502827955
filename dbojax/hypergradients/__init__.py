"""Hypergradient estimators of ``d/dx f(x, y*(x))`` on a single node.

They cover implicit differentiation (AID), unrolled differentiation (ITD), forward
gradients, first-order penalty methods and zeroth-order methods. All return a
``dbo.Hypergradient``.
"""

from dbojax.hypergradients import directions
from dbojax.hypergradients._host import black_box
from dbojax.hypergradients.binomial import binomial
from dbojax.hypergradients.first_order import darts, penalty
from dbojax.hypergradients.forward_gradient import forward_gradient, forward_scalars
from dbojax.hypergradients.implicit import cg, dense, hessian_free, implicit, neumann
from dbojax.hypergradients.implicit_diff import fixed_point, implicit_diff, prox_l1
from dbojax.hypergradients.inner import Inner, descent
from dbojax.hypergradients.linear import auto
from dbojax.hypergradients.subspace import subspace
from dbojax.hypergradients.two_phase import two_phase
from dbojax.hypergradients.unrolled import (
    checkpointed,
    forward,
    nested,
    reverse,
    truncated,
    windowed,
)
from dbojax.hypergradients.zeroth_order import zeroth_order

__all__ = [
    "Inner",
    "auto",
    "binomial",
    "black_box",
    "cg",
    "checkpointed",
    "darts",
    "dense",
    "descent",
    "directions",
    "fixed_point",
    "forward",
    "forward_gradient",
    "forward_scalars",
    "hessian_free",
    "implicit",
    "implicit_diff",
    "nested",
    "neumann",
    "penalty",
    "prox_l1",
    "reverse",
    "subspace",
    "truncated",
    "two_phase",
    "windowed",
    "zeroth_order",
]
