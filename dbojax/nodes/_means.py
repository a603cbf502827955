"""The mean of the nodes' decoded messages."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _trees
from dbojax._helpers._staging import Parcel, Stages, finish
from dbojax.base import Tree
from dbojax.nodes import axis
from dbojax.nodes._parcels import to_all

_MEAN = axis.on_blocks(axis.node_mean, equal=True)


def mean(
    message: Tree,
    read: Callable[[Tree], Tree] = lambda message: message,
    add: Callable[[Tree, Tree, int], Tree] | None = None,
) -> Tree:
    """Decode each node's message with ``read``, and average the results.

    Args:
        message: stacked payloads of all nodes.
        read: decodes the message of one node.
        add: ``(total, message, n) -> total + read(message) / n``, as an optional
            implementation that needs less memory.

    Returns:
        The mean, without the node axis, equal on all devices.
    """
    return finish(averaging(message, read, add))


def averaging(
    message: Tree,
    read: Callable[[Tree], Tree],
    add: Callable[[Tree, Tree, int], Tree] | None,
    gathers: bool = False,
) -> Stages[Tree]:
    """Compute `nodes.mean`; with ``gathers``, devices never send decoded values."""
    n = axis.count(message)

    def plus(total: Tree, message: Tree, n: int) -> Tree:
        return jax.tree.map(
            lambda t, a: t + a.astype(t.dtype) / n, total, read(message)
        )

    # Decoding all messages at once would take the memory of n models.
    def next_one(total: Tree, message: Tree) -> tuple[Tree, None]:
        # A TPU would read the rows of the other messages, too.
        message = jax.lax.optimization_barrier(message)
        return (add or plus)(total, message, n), None

    def in_turn(_: Tree, *, messages: Tree) -> Tree:
        shares = jax.eval_shape(lambda v: jax.tree.map(lambda a: a / n, v), decoded)
        wide = _trees.wide_shapes(shares)
        # Otherwise the sum takes its memory before the messages are made.
        messages, zero = jax.lax.optimization_barrier((messages, 0))
        zeros = jax.tree.map(lambda a: jnp.full(a.shape, zero, a.dtype), wide)
        return optax.tree.cast_like(jax.lax.scan(next_one, zeros, messages)[0], shares)

    if axis.mesh_of(message) is None:
        return axis.node_mean(axis.vmap(read)(message))
    # Devices exchange either all messages, or sums of decoded values. Sums cost about
    # twice the bytes of the mean.
    decoded = jax.eval_shape(read, axis.one(message))
    small = n * _trees.nbytes(axis.one(message)) <= 2 * _trees.nbytes(decoded)
    if not (gathers or small or axis.is_forwarding()):
        return (yield Parcel(_MEAN, axis.vmap(read)(message)))
    messages = yield to_all(message)
    return axis.on_blocks(in_turn, equal=True)(message, messages=messages)
