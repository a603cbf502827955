"""The rule for a network as y: two copies, which the user's transform trains."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, oracles
from dbojax._helpers import _trees
from dbojax.algorithms._plus import links
from dbojax.algorithms._plus.measurements import (
    Curvatures,
    Values,
)
from dbojax.algorithms._plus.rule import Measured, Rule, Site
from dbojax.algorithms._server_step import Signals
from dbojax.base import Calls, Compressor, Problem, Tree

# The default weights of the penalty. On a graph, the copies must differ by more than
# the noise of gossip.
SERVER, GRAPH = 2.0, 1.0


def _typical(log_squares: Tree, d_y: Tree, d_z: Tree, step: jax.Array) -> Tree:
    """Update the logarithms of the directions' mean squares, which scale the messages.

    Without them, error feedback delays small entries so long that Adam is unstable.
    """
    squares = jax.tree.map(lambda a, b: a * a + b * b, d_y, d_z)
    least = 1e-8 * optax.tree.sum(squares) / float(_trees.size(squares) or 1) + 1e-30
    squares = _joined.map_leaves(lambda a: a + a.sum() / (100.0 * a.size), squares)
    weight = jnp.maximum(0.05, 1 / (step + 1.0))

    def averaged(old: jax.Array, new: jax.Array) -> jax.Array:
        mean = (1 - weight) * jnp.exp(old) + weight * (new + least)
        return jnp.log(mean).astype(old.dtype)

    return jax.tree.map(averaged, log_squares, squares)


class Penalized(Rule):
    """y and z are the copies of ``oracles.penalty``; only f is measured."""

    signals = "x", "y", "z"
    accelerated = ()  # the transform has its own momentum
    rotates = False

    def __init__(
        self, problem: Problem, given: optax.GradientTransformation, weight: Any
    ):
        self.problem, self.given = problem, given
        self.oracle = oracles.penalty(problem, weight)

    def calls(self, beside_oracle: bool = True) -> Calls:
        return Calls()

    def vectors(self, zeros: Tree) -> Tree:
        return ()

    def measure(self, key: jax.Array, site: Site, batch: Tree) -> Measured:
        zeros = [jnp.zeros_like(site.f)] * 3
        return Measured(Curvatures(*zeros), Values(site.f, *zeros), (), ())

    def transform(self) -> Any:
        """Return the user's transform, in at least float32."""
        given = _joined.transform(self.given)

        def init(params: Tree) -> Any:
            return given.init(_trees.wide(params))

        def update(updates, state, params=None) -> Any:
            return given.update(_trees.widened(updates), state, _trees.widened(params))

        return _joined.marked(optax.GradientTransformation(init, update))

    def arguments(
        self, curvatures: Curvatures, log_norms: Tree, warm_up: Any, speed: Any
    ) -> list[dict[str, Tree]]:
        return [{}, {}]

    def thinned(self, signals: Signals, step: Any) -> Signals:
        return signals

    def rescaled(self, log_norms: Tree, means: Signals, step: jax.Array) -> Tree:
        return _typical(log_norms, means["y"], means["z"], step)

    def for_gossip(self, compressor: Compressor) -> Compressor:
        return links.equalized(compressor)

    def for_local_steps(self, count: int) -> Rule:
        return self

    def settling(self, exchanges: jax.Array) -> Any:
        return 0
