"""Flags that ride in the signs of other numbers.

The released messages and stored queues have no field for them. Each flag is written by
one ``packed`` and read by one ``unpacked``, like the bend of `measurements.Numbers`.
"""

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax.base import Tree


class Guessed:
    """Whether x has started at zero, so that its scales U are a guess.

    The flag rides in the slopes, and so in E, which is linear in them.
    """

    @staticmethod
    def packed(slopes: Tree, first_size: jax.Array) -> Tree:
        """Negate the slopes if the first size of x is 0."""
        return _trees.scaled(jnp.where(first_size > 0, 1, -1), slopes)

    @staticmethod
    def unpacked(number: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return a slope or E, and the flag."""
        return abs(number), number < 0


class Used:
    """Whether a node of C²DFB+ has a direction in a leaf of x.

    The flag rides in the leaf's scale U. A field would cost 1 % of a small step.
    """

    @staticmethod
    def packed(units: Tree, direction: Tree) -> Tree:
        """Negate the scales of the leaves in which a node's direction is zero."""
        signs = _joined.map_leaves(lambda a: jnp.where(a.any(), 1, -1), direction)
        return jax.tree.map(jnp.multiply, units, signs)

    @staticmethod
    def unpacked(units: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return scales, and their flags."""
        return abs(units), units > 0
