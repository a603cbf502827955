"""The server's optimizer on a mesh, where each worker runs it for one chunk."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _trees
from dbojax._tracing.entrywise import NORM, labels_of, read_by
from dbojax._tracing.jaxprs import inlined
from dbojax.base import State, Tree
from dbojax.channels._wires import Received
from dbojax.nodes import axis
from dbojax.nodes._summaries import pooled


class Split(NamedTuple):
    """An optimizer that a worker can run for its chunk alone."""

    optimizer: Any
    moments: dict[int, int]  # number of a leaf of the state -> that of its parameter
    reads_norms: bool  # of the leaves of the gradient

    def with_rows(self, state: State, stacked: Tree) -> State:
        """Give each worker of a stacked tree its own moments."""
        return _replaced(state, axis.repeated(stacked, value=self._moments(state)))

    def at_workers(
        self, update: Callable, state: State, arrived: Received
    ) -> tuple[Tree, State]:
        """Call ``update(optimizer, state, gradient, channel)`` at each worker."""

        def at_worker(moments: dict, own: Tree, *rows: Tree) -> tuple[Tree, State]:
            return update(self._confined(own), _replaced(state, moments), *rows)

        gradient, channel, _, own = arrived
        if self.reads_norms:
            gradient = _with_whole_norms(gradient, own)
        steps, new = nodes.vmap(at_worker)(self._moments(state), own, gradient, channel)
        return steps, _replaced(axis.first(new), self._moments(new))

    def _moments(self, state: State) -> dict[int, jax.Array]:
        leaves = jax.tree.leaves(state)
        return {i: leaves[i] for i in self.moments}

    def _confined(self, own: Tree) -> optax.GradientTransformationExtraArgs:
        """Return the optimizer with moments that are zero where ``own`` is."""
        masks = jax.tree.leaves(_joined.split(own))

        def update(*args: Tree, **extra: Any) -> Any:
            steps, state = self.optimizer.update(*args, **extra)
            moments = self._moments(state).items()
            within = {i: jnp.where(masks[self.moments[i]], a, 0) for i, a in moments}
            return steps, _replaced(state, within)

        return optax.GradientTransformationExtraArgs(self.optimizer.init, update)


def at_server(
    update: Callable,
    optimizer: Any,
    state: State,
    arrived: Received,
    extra: dict[str, Any],
) -> tuple[Tree, State]:
    """Call ``update(optimizer, state, gradient, channel)`` once, or for each chunk."""
    if arrived.own is None:
        return update(optimizer, state, arrived.estimate, arrived.state)
    like = _joined.split(nodes.one(arrived.estimate))
    if (split := split_of(optimizer, like, **extra)) is None:
        raise ValueError(
            "The workers hold chunks of this state, but the optimizer now combines "
            "different entries. Create the state on one device, and place it then."
        )
    return split.at_workers(update, state, arrived)


def _replaced(tree: Tree, new: dict[int, jax.Array]) -> Tree:
    leaves, structure = jax.tree.flatten(tree)
    return structure.unflatten(new.get(i, leaf) for i, leaf in enumerate(leaves))


def _with_whole_norms(gradient: Tree, own: Tree) -> Tree:
    """Give each leaf of each worker the norm that it has over all chunks.

    Outside its chunk a worker's entries do not count, so one of them can stand in for
    the other chunks. The optimizer then finds the right norm by itself.
    """

    def squares(gradient: Tree, own: Tree) -> Tree:
        def of_leaf(a: jax.Array, own: jax.Array) -> jax.Array:
            return jnp.sum(jnp.where(own, _trees.widened(a), 0) ** 2)

        return _joined.map_leaves(of_leaf, gradient, own)

    def filled(a: jax.Array, own: jax.Array, missing: jax.Array) -> jax.Array:
        if not a.size:
            return a
        first = (jnp.arange(a.size) == jnp.argmin(own)).reshape(a.shape)
        others = jnp.sqrt(jnp.maximum(missing, 0)).astype(a.dtype)
        return jnp.where(own, a, jnp.where(first, others, 0))

    n, parts = nodes.count(own), nodes.vmap(squares)(gradient, own)
    flat = nodes.node_mean(pooled(nodes.vmap(_trees.ravel)(parts)))
    totals = _trees.unravel(n * flat, nodes.one(parts))
    missing = optax.tree.sub(_trees.as_row(totals), parts)
    fill = nodes.vmap(lambda *trees: _joined.map_leaves(filled, *trees))
    return fill(gradient, own, missing)


def split_of(
    optimizer: optax.GradientTransformation, params: Tree, **extra: Any
) -> Split | None:
    """Return the `Split` of an optimizer that treats each entry by itself, or None.

    Its moments are the arrays of its state that follow the gradient. Averages that are
    there for the user must stay whole: those of ``optax.ema``, those that start at the
    parameters, and those that no update reads.
    """
    like = jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape, a.dtype), params)
    start, state = jax.make_jaxpr(optimizer.init, return_shape=True)(like)
    parts = jax.tree.leaves(state, is_leaf=_is_average)
    if any(map(_is_average, parts)) or any(read_by(start.jaxpr, slice(None))):
        return None
    try:
        program = inlined(lambda *a: optimizer.update(*a, **extra), like, state, like)
    except Exception:  # a user's optimizer may need further arguments, in any way
        return None
    leaves = jax.tree.leaves(like)
    count, own = len(leaves), range(len(leaves))
    kept: list[Any] = [None] * len(parts)
    for _ in range(len(parts) + 1):  # a moment may follow another one
        found = labels_of(program, [*own, *kept, *own], normed=count)
        if found is None or len(found) != count + len(parts) or NORM in found[count:]:
            return None
        if found[count:] == kept:
            break
        kept = found[count:]
    else:
        return None
    moments = {i: label for i, label in enumerate(kept) if label is not None}
    read = read_by(program, slice(count))[count:]
    if not (
        all(found[k] in (k, NORM, None) for k in own)
        and all(
            read[i] and parts[i].shape == leaves[k].shape for i, k in moments.items()
        )
    ):
        return None
    return Split(optimizer, moments, labels_of(program, [*own, *kept, *own]) is None)


def _is_average(node: Any) -> bool:
    return isinstance(node, optax.EmaState)
