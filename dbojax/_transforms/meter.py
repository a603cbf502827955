"""Megabytes and minutes of a run, compared with data-parallel training."""

from typing import Any, NamedTuple

import jax
import optax
from jax.core import Tracer

from dbojax._helpers import _check, _trees
from dbojax._transforms.local_updates import _LocalState
from dbojax._transforms.strategy import _MappedStrategyState, _StrategyState
from dbojax.base import Tree

# Each worker has its own parameters.
_Stacked = _LocalState | _StrategyState | _MappedStrategyState


class Sent(NamedTuple):
    """Exchanges of one worker so far, and those of data-parallel training."""

    megabytes: float | jax.Array  # sent and received
    minutes: float | jax.Array  # on the link, which sends and receives at the same time
    megabytes_parallel: float | jax.Array
    minutes_parallel: float | jax.Array


def sent(
    state: Any,
    params: Tree,
    *,
    link: float = 50.0,
    steps: int | jax.Array | None = None,
) -> Sent:
    """Return the megabytes and minutes of an optimizer's exchanges so far.

    Data-parallel training sends a gradient and receives the mean in every step. Only
    the time on the link counts, not that of the computation. The figures are those of
    a worker that takes part in every exchange, also if you pass a ``mask``. The state
    of :func:`local_updates` counts its exchanges, including those that ``sync`` forces.

    Args:
        state: state of an optimizer with a server, of :func:`local_updates` or of a
            strategy, also inside other states. Over a graph, the result is the mean of
            the nodes, with the messages to and from all neighbors; compute it outside
            your ``shard_map``.
        params: the parameters, as ``update`` gets them. After ``jax.pmap``, pass those
            of one device, or a server's baseline counts every copy.
        link: megabits per second, in each direction.
        steps: number of steps so far. By default it is the step of
            :func:`local_updates` or of a strategy, or else the optimizer's ``count``,
            e.g. Adam's.

    Examples:
        >>> tx = dbo.optim.local_updates(
        ...     optax.adam(0.1), optax.sgd(1.0), dbo.channels.server(), every=100)
        >>> params = jnp.ones((4, 1_000_000), jnp.float32)
        >>> state = tx.init(params)._replace(step=jnp.int32(1000))
        >>> used = sent(state, params)
        >>> used.megabytes, used.megabytes_parallel
        (80.0, 8000.0)

        Inside ``jit``, the fields are arrays. ``dbo.run`` records those that a step
        returns as metrics:

        >>> params = jnp.ones((4, 31_250), jnp.float32)
        >>> def step(key, state, batch):
        ...     updates, state = tx.update(params, state, params)
        ...     return state, {"megabytes": sent(state, params).megabytes}
        >>> _, history = dbo.run(step, jax.random.key(0), tx.init(params), None, 200)
        >>> history["megabytes"][[98, 99, 199]].tolist()
        [0.0, 0.25, 0.5]
    """
    states = _trees.senders(state)
    _check.positive(link, "link")
    _check.that(states, "`state` must be that of an optimizer of `dbo.optim`.")
    _check.that(
        not any(hasattr(each, "warmup_traffic") for each in states),
        "`sent` cannot count a warm-up, whose length is not in `state`.",
    )
    steps = _steps(state, states[0]) if steps is None else steps
    steps = steps if isinstance(steps, Tracer) else int(steps)
    # Megabytes, since a number of bytes soon exceeds the integers of JAX.
    n = states[0].skipped.size
    has_rows = all(a.shape[:1] == (n,) for a in jax.tree.leaves(params))
    rows = n if has_rows and is_stacked(state) else 1
    own = _trees.nbytes(params) / rows / 1e6
    up = down = 0.0
    for each in states:
        count, traffic = _exchanges(each, steps), each.traffic
        # On a graph, the average node receives as much as it sends.
        mean = traffic.total / n if not traffic.down and is_stacked(state) else None
        up += count * ((traffic.message if mean is None else mean) / 1e6)
        down += count * ((traffic.down if mean is None else mean) / 1e6)
    speed = link / 8 * 60  # megabytes per minute
    return Sent(
        megabytes=up + down,
        minutes=(up + down + abs(up - down)) / 2 / speed,  # the larger, traced or not
        megabytes_parallel=steps * 2 * own,
        minutes_parallel=steps * own / speed,
    )


def is_stacked(state: Any) -> bool:
    """Return whether an optimizer's state is one of parameters with a worker axis."""
    return any(isinstance(own, _Stacked) for own in _trees.senders(state))


def _exchanges(sender: Any, steps: Any) -> Any:
    """Return the number of exchanges in so many steps."""
    if not isinstance(sender, _LocalState):
        return steps
    _check.that(sender.every is not None, "Call `dbo.migrate` on this earlier state.")
    fields = sender.step, sender.every, sender.surplus
    step, every, surplus = (jax.tree.leaves(a)[0].max() for a in fields)
    count = step // every + surplus
    return count if isinstance(count, Tracer) else float(count)


def _steps(state: Any, sender: Any) -> jax.Array:
    """Return the optimizer's count; that inside `optax.MultiSteps` omits steps."""
    if isinstance(sender, _Stacked):
        return jax.tree.leaves(sender.step)[0].max()
    counts, accumulates = (
        optax.tree.get_all_with_path(state, name) for name in ("count", "mini_step")
    )
    _check.that(counts and not accumulates, "`state` counts no steps. Pass `steps`.")
    return counts[0][1].max()
