"""Samples of unequal nodes: a mask marks the padding, and holds each node's weight."""

import contextlib
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check
from dbojax.base import AS_LOWER, Batch, IndexedBatch, InnerBatches, Tree


class Shard(NamedTuple):
    """Samples of one node, padded to the length of the largest one."""

    data: Tree  # leaves (m, ...), zero where padded
    mask: jax.Array  # (m,), False or zero for padding, else the node's weight

    def mean(self, losses: jax.Array) -> jax.Array:
        """Average one loss per sample, without padding, times the node's weight."""
        return masked_mean(losses, self.mask)


class Samples(NamedTuple):
    """Labeled samples, padded to one length; a node axis may come first."""

    inputs: Any  # (m, d); any type with `inputs @ y`, zero where padded
    labels: jax.Array | np.ndarray  # (m,), int32, or (m, ...), float, for regression
    # (m,), False for padding. Floats: 0 for padding, otherwise the node's weight in
    # means over the nodes.
    mask: jax.Array | np.ndarray
    # (m,), int32, unique over all nodes, for variables that have an entry per sample
    ids: Any = None


def masked_mean(values: jax.Array, mask: jax.Array | np.ndarray) -> jax.Array:
    """Average the values where ``mask`` is true; weights in ``mask`` multiply them.

    If ``mask`` is true nowhere, the result and its gradients are zero.

    Examples:
        >>> values, mask = jnp.array([1.0, 3.0, 9.0]), jnp.array([True, True, False])
        >>> float(masked_mean(values, mask)), float(masked_mean(values, 1.5 * mask))
        (2.0, 3.0)
    """
    shapes = jnp.shape(values), jnp.shape(mask)
    message = f"A mean needs one loss per sample, {shapes[1]}; got {shapes[0]}."
    _check.that(shapes[0] == shapes[1], message)
    dtype = jnp.result_type(values, mask, float)
    wide = jnp.asarray(values, jnp.promote_types(dtype, jnp.float32))
    total = jnp.sum(jnp.where(mask, wide * mask, 0))
    return (total / jnp.maximum(jnp.sum(mask != 0), 1)).astype(dtype)


def is_padded(part: Any) -> bool:
    """Return whether a part of a batch has a mask of ours."""
    return isinstance(part, Shard | Samples)


def unweighted(samples: Tree) -> Tree:
    """Remove the nodes' weights from the data of a problem that each solves alone.

    There, a weight would change the balance between the loss and its regularization.
    Without any weights, the result is the same object.
    """

    def plain(part: Any) -> Any:
        if not is_padded(part) or part.mask.dtype == bool:
            return part
        return part._replace(mask=(part.mask != 0).astype(part.mask.dtype))

    parts, structure = jax.tree.flatten(samples, is_padded)
    new = list(map(plain, parts))
    return (
        samples
        if all(map(operator.is_, new, parts, strict=True))
        else structure.unflatten(new)
    )


def for_personal(batch: Tree) -> tuple[Tree, Callable[[Callable], Callable]]:
    """Return a step's batch, and a decorator for the functions that read it.

    In those, `by_level` gives an `unweighted` lower level.
    """
    if isinstance(batch, InnerBatches):
        (outer, first), (inner, second) = map(for_personal, batch)
        return InnerBatches(outer, inner), lambda f: first(second(f))
    upper, lower = batch if isinstance(batch, Batch) else (batch, batch)
    if (own := unweighted(lower)) is lower:
        return batch, lambda f: f
    if isinstance(batch, Batch | IndexedBatch):
        return Batch(upper, own), lambda f: f
    # A user's solver expects the samples of both levels as they were, not a `Batch`.
    return batch, _lower_unweighted()


@contextlib.contextmanager
def _lower_unweighted() -> Iterator[None]:
    with AS_LOWER(unweighted):
        yield
