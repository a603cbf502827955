"""Judge a run by what its inner solver achieves, if no g describes that solver."""

import math
from typing import NamedTuple

import jax

from dbojax import nodes
from dbojax._helpers import _trees
from dbojax._solver import _status
from dbojax._solver._method import Method
from dbojax._solver._node import Node
from dbojax._solver._solution import Run
from dbojax._tracing import cache as programs
from dbojax._tracing import jaxprs
from dbojax.base import Traffic, Tree, by_level, has_lower


class Achieved(NamedTuple):
    """The solver's result at the last x, and the mean f there and at the start."""

    y: Tree
    loss: float
    first: float
    traffic: Traffic

    @property
    def verdict(self) -> _status.Verdict:
        """The status, which cannot be a success without derivatives."""
        values = (
            f"At the inner solver's result, f is {self.loss:.6g}, and was "
            f"{self.first:.6g} at the start."
        )
        if not math.isfinite(self.loss):
            return _status.Verdict(_status.NOT_FINITE, values)
        if self.loss > self.first:
            return _status.Verdict(_status.WORSE, values)
        limit = (
            "No g describes that solver, so the check cannot tell if x is a minimum."
        )
        return _status.Verdict(_status.UNCHECKED, f"{values} {limit}")


def achieved(method: Method, node: Node, run: Run, key: jax.Array) -> Achieved | None:
    """Run a solver outside JAX, or one without a g, at both ends; None for others."""
    if (inner := method.inner) is None:
        return None
    if has_lower(node.problem):
        program = jax.make_jaxpr(inner)(key, node.x, node.y, nodes.one(method.data))
        if not jaxprs.calls_python(program.jaxpr):
            return None

    @programs.jit
    def solved(x: Tree, y: Tree, data: Tree) -> tuple[Tree, jax.Array]:
        def at_node(y: Tree, batch: Tree) -> tuple[Tree, jax.Array]:
            y = inner(key, x, y, batch)
            return y, node.problem.upper(x, y, by_level(batch)[0])

        y, losses = nodes.vmap(at_node)(y, data)
        return y, nodes.node_mean(losses)

    (y, loss), (_, first) = (solved(x, run.y, method.data) for x in (run.x, node.x))
    up, down = loss.nbytes, _trees.nbytes(node.x)
    sent = Traffic(up, nodes.count(y) * (up + down), 1, down)
    return Achieved(y, float(loss), float(first), sent * 2)
