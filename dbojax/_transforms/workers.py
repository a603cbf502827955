"""The state of ``local_updates``, and how it follows a new number of workers."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax import nodes as node_axis
from dbojax._helpers import _check
from dbojax._transforms.corrections import Corrections
from dbojax._transforms.per_node import repeat_numbers
from dbojax.base import State, Traffic, Tree
from dbojax.channels._codec import ServerState
from dbojax.channels.server import SmoothedState


class _LocalState(NamedTuple):
    """State of :func:`local_updates`; tuples have one entry per fragment."""

    step: jax.Array  # (), int32, number of updates
    inner: Any  # states of `inner`, worker axis first
    # Parameters after the last exchange, at least float32. With a server they have no
    # worker axis; over a graph, each worker has its own.
    anchor: Tree
    outer: tuple  # states of `outer`
    channel: tuple  # states of the channel
    sent: jax.Array  # (fragments,) int32, step of the last exchange
    key: jax.Array  # (2,) uint32, data of a random key
    skipped: jax.Array  # (n,) int32, number of steps that each worker has skipped
    traffic: Traffic  # static; one exchange of all fragments
    # Earlier pickles lack the following fields; `update` and `dbo.migrate` add them.
    failures: Any = None  # (n,) int32, each worker's record of `failures` and absences
    worker: Any = None  # (n,) int32, the workers' numbers; see `unless_copied`
    every: Any = None  # (), int32
    # (), float32, number of exchanges minus `step // every`. A fragment counts by its
    # share of the parameters.
    surplus: Any = None


class PerWorker(NamedTuple):
    """A part of the state of a server channel with a row for each worker."""

    rows: Tree
    mean: Tree = ()  # the server's copy of the mean of the rows, if it has one
    unsent: bool = False  # whether the rows are error-feedback buffers


def map_workers(f: Callable[[PerWorker], Tree], state: State) -> State:
    """Replace the rows of each per-worker part of a server channel's state."""
    if isinstance(state, SmoothedState):
        average, started = f(PerWorker((state.average, state.started)))
        return SmoothedState(average, started, map_workers(f, state.channel))
    if isinstance(state, Corrections):
        state = state._replace(channel=map_workers(f, state.channel))
    if not hasattr(state, "workers"):  # a user's channel may have any state
        return state
    mean = getattr(state, "server", ())
    own = PerWorker(state.workers, mean, unsent=not jax.tree.leaves(mean))
    return state._replace(workers=f(own))


def resize(state: Any, params: Tree, n: int) -> tuple[Tree, Any]:
    """Continue training with :func:`local_updates` on another number of workers.

    Every worker starts at the anchor. New worker i continues the optimizer state of old
    worker ``i % old_n``, with its own random draws. The new states of the channel are
    the mean of the old ones, so changes that were not sent yet are not lost, except
    those that ``keep_unsent`` has left in the parameters. With ``control_variates``,
    these and the channel start again from zero.

    Args:
        state: state after an exchange of all fragments. The channel must have a server.
        params: stacked parameters, ``(old_n, ...)``.
        n: new number of workers.

    Returns:
        The stacked parameters, ``(n, ...)``, and the new state. To use several devices,
        place both: ``dbo.place((params, state), dbo.mesh(n))``.

    Raises:
        ValueError: over a graph, where each worker has its own anchor, and for the
            state of another transform. :func:`cd_adam_plus` says how to resize its own.

    Examples:
        >>> tx = dbo.optim.local_updates(
        ...     optax.adam(0.1), optax.sgd(1.0), dbo.channels.server(), every=5)
        >>> params = jnp.ones((8, 3))
        >>> params, state = resize(tx.init(params), params, 4)
        >>> params.shape, state.inner[0].mu.shape
        ((4, 3), (4, 3))
    """
    _check.that(
        hasattr(state, "anchor"),
        f"`state` must be that of `local_updates`, got {type(state).__name__}. Of a "
        "chain, pass that part. For other transforms, call `init` with the new number "
        "of workers, and copy the optimizer's state into the result. With "
        "`cd_adam_plus`, write "
        '`optax.tree.set(new, optimizer=optax.tree.get(state, "optimizer"))`.',
    )
    _check.count(n, "n", "workers")
    shared = jax.tree.map(lambda a, p: a.shape == p.shape[1:], state.anchor, params)
    _check.that(
        all(jax.tree.leaves(shared)),
        "`resize` needs a channel with a server: over a graph, each worker has its own "
        "anchor.",
    )
    last, exchanged = state.step, state.sent.min()
    _check.that(
        isinstance(last, Tracer) or last in (0, exchanged),
        f"`resize` would lose the steps since the last exchange, {exchanged} to {last}"
        ". Call it after `tx.update(..., sync=True)`, which sends all fragments.",
    )
    old_n = len(state.skipped)
    old_worker = np.arange(n) % old_n
    inner = repeat_numbers(state.inner, old_n)

    def mean(rows):
        if rows.dtype == bool:
            return rows.any()
        return node_axis.node_mean(rows)

    def memory(channel):
        if isinstance(channel, Corrections):  # they belong to the old workers' data
            channel = jax.tree.map(jnp.zeros_like, channel)
        return map_workers(
            lambda own: node_axis.replicate(jax.tree.map(mean, own.rows), n), channel
        )

    sent = state.traffic
    state = state._replace(
        inner=jax.tree.map(lambda a: a[old_worker], inner),
        channel=tuple(map(memory, state.channel)),
        skipped=state.skipped[old_worker],
        failures=jnp.zeros(n, jnp.int32),
        worker=jnp.arange(n, dtype=jnp.int32),
        traffic=sent._replace(total=n * (sent.message + sent.down)),
    )
    return node_axis.replicate(optax.tree.cast_like(state.anchor, params), n), state


def is_resizable(node: Any) -> bool:
    """Return whether a node of a tree is a state that `renewed` understands."""
    return isinstance(node, _LocalState) and all(map(_has_server, node.channel))


def _has_server(state: State) -> bool:
    while isinstance(state, SmoothedState):
        state = state.channel
    return isinstance(state, ServerState)


def renewed(tree: Tree, copied: np.ndarray) -> Tree:
    """Adjust the channels in a restored tree, whose rows were taken from old workers.

    Unlike `resize`, this needs no rows of other processes, which may be lost.

    Args:
        tree: NumPy arrays with the rows of this process.
        copied: which of its workers are copies of others.
    """

    def renew(own: PerWorker) -> Tree:
        if own.unsent:  # what a worker has not sent yet must count once
            return jax.tree.map(without_copies, own.rows)
        if jax.tree.leaves(own.mean):  # must stay the mean of the rows
            return jax.tree.map(np.full_like, own.rows, own.mean)
        return own.rows

    def without_copies(rows: np.ndarray) -> np.ndarray:
        rows = rows.copy()
        rows[copied] = 0
        return rows

    def state(node: Any) -> Any:
        if not is_resizable(node):
            return node
        return node._replace(channel=tuple(map_workers(renew, c) for c in node.channel))

    return jax.tree.map(state, tree, is_leaf=is_resizable)
