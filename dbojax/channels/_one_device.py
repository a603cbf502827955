"""Map over the nodes of a single device, vectorized or sequentially."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

from dbojax import nodes
from dbojax._helpers import _trees
from dbojax.base import State, Tree

# Entries per node above which a CPU takes one node after the other: their arrays then
# stay in its cache, and no node waits for the iterations of another.
_LARGE = 4096

# (key, v, state) of one node -> (its share of the mean, its new state)
Visit = Callable[[jax.Array, Tree, State], tuple[Tree, State]]


@jax.named_scope("compress")  # for profiles
def visit(f: Visit, keys: jax.Array, v: Tree, state: State) -> tuple[Tree, State]:
    """Apply ``f`` at every node; return the mean of the shares, and the new states."""
    # Traced once for both orders, and again in each call, like all user functions.
    n, f = len(keys), jax.jit(functools.partial(f))

    def at_once(keys, v, state):
        shares, state = _trees.by_row(f, keys, v, state)
        return _trees.node_mean(shares), state

    def in_turn(keys, v, state):
        def one(node, carry):
            total, state = carry
            share, new = f(*_row((keys, v, state), node))
            total = jax.tree.map(lambda t, s: t + s / n, total, share)
            return total, _with_row(state, node, new)

        shares, _ = f.eval_shape(*nodes.one((keys, v, state)))
        zeros = jax.tree.map(jnp.zeros_like, shares)
        return jax.lax.fori_loop(0, n, one, (zeros, state))

    if n == 1 or _trees.size(v) <= n * _LARGE:
        return at_once(keys, v, state)
    return jax.lax.platform_dependent(keys, v, state, cpu=in_turn, default=at_once)


# Jitted, because `run` traces a step in each call, and indexing is slow to trace.
@jax.jit
def _row(tree: Tree, node: jax.Array) -> Tree:
    return jax.tree.map(lambda a: a[node], tree)


@jax.jit
def _with_row(tree: Tree, node: jax.Array, row: Tree) -> Tree:
    return jax.tree.map(lambda a, b: a.at[node].set(b), tree, row)
