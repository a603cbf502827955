"""Accelerated gossip: Nesterov's momentum on the changes that a channel returns."""

import math
import numbers
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import scipy
from jax.core import Tracer

from dbojax import _joined, nodes
from dbojax._helpers import _check, _graphs, _trees, _warnings
from dbojax._helpers._staging import staged, stages
from dbojax._helpers._traits import declared
from dbojax._tracing.constants import editable
from dbojax.base import Channel, Compressor, State, Tree
from dbojax.mixing import Mix

type Momentum = float | Literal["auto"]

# With any momentum below 1, gossip is stable for the eigenvalues of γ (I - W) up to
# 4 / 3. Those of I - W are below 2.
LARGEST_GAMMA = 0.6
SLOW = 0.095  # a graph with a smaller spectral gap gains from momentum
_MOST = 0.98
# A compressor that sends some entries late acts like a delay, which momentum amplifies.
_MOST_IF_LATE = 0.3


class Accelerated(NamedTuple):
    """State of a channel with momentum."""

    channel: State
    velocity: Tree  # (n, ...), with a sum of zero


def is_off(momentum: Any) -> bool:
    """Return whether a momentum is known to be zero."""
    return not isinstance(momentum, Tracer) and momentum == 0


def chosen(
    momentum: Momentum,
    mix: Mix,
    compressor: Compressor | None,
    gamma: Any = LARGEST_GAMMA,
) -> Any:
    """Check the argument ``momentum``, and return it as a number."""
    if isinstance(momentum, numbers.Real) and momentum == 0:
        return 0.0
    is_suited = mix.is_fixed() and mix.is_symmetric()
    if isinstance(momentum, str) and momentum == "auto":
        if not is_suited or _trees.is_traced(mix[:2]) or (gap := _gap(mix)) >= SLOW:
            return 0.0
        known = 1 if isinstance(gamma, Tracer) else gamma
        root = math.sqrt(gap * min(known, LARGEST_GAMMA))
        # Half of the critical friction. Rounding gives all processes the same number.
        beta = round((2 - root) / (2 + root), 3)
        return min(beta, _MOST_IF_LATE if _is_late(compressor) else _MOST)
    is_number = isinstance(momentum, numbers.Real | np.ndarray | jax.Array)
    value: Any = 0 if isinstance(momentum, Tracer) else momentum
    _check.that(
        is_number and not np.ndim(momentum) and 0 <= value < 1,
        f'`momentum` must be "auto" or a number in [0, 1), got {momentum!r}.',
    )
    _check.that(
        is_suited or is_off(momentum),
        "`momentum` needs a fixed, undirected graph that loses no messages; on others "
        "it can make gossip diverge. Omit it.",
    )
    if value > _MOST_IF_LATE and _is_late(compressor):
        _warnings.warn(
            f"A `momentum` above {_MOST_IF_LATE} can make gossip diverge, because "
            "these messages send some entries late. Lower `momentum`, or pass the "
            "compressor `dbo.compressors.blockwise()`, which rotates them."
        )
    return momentum


def _is_late(compressor: Compressor | None) -> bool:
    """Return whether a compressor declares nothing that rules out a long delay."""
    if compressor is None or all(declared(f).prompt for f in compressor[:2]):
        return False
    delta: Any = compressor.delta
    # Short vectors come first, since the bound of `per_leaf` takes a linear time.
    return any(delta(size) < 0.9 for size in (2**8, 2**20))


def _gap(mix: Mix) -> float:
    w, table = np.asarray(mix.weights)[0], np.asarray(mix.neighbours)
    rows, slots = np.nonzero(w)
    entries = w[rows, slots].astype(float), (rows, table[rows, slots])
    matrix = scipy.sparse.csr_array(entries, shape=(len(w), len(w)))
    return _graphs.slowest_rate((matrix + matrix.T) / 2)


def stable_gamma(gamma: Any, momentum: Any) -> Any:
    """Return a consensus step, lowered to what a momentum tolerates."""
    if is_off(momentum):
        return gamma
    least = jnp.minimum if isinstance(gamma, jax.Array) else min
    return least(gamma, LARGEST_GAMMA)


def accelerated(channel: Channel, momentum: Any) -> Channel:
    """Return a channel whose change c becomes c + β m, after m ← c + β m."""
    if is_off(momentum):
        return channel

    def init(known: Tree) -> Accelerated:
        state = channel.init(known)
        return Accelerated(state, nodes.zeros(_trees.wide(_trees.floating(known, "v"))))

    @staged
    def exchange(key: jax.Array, v: Tree, state: Accelerated) -> Any:
        _check.that(
            isinstance(state, Accelerated),
            "`state` is of a channel without `momentum`. Start with a new `init`.",
        )
        change, own, sent = yield from stages(channel.exchange, key, v, state.channel)
        beta = editable("momentum", momentum)
        velocity = optax.tree.add(change, _trees.scaled(beta, state.velocity))
        ahead = optax.tree.add(change, _trees.scaled(beta, velocity))
        return optax.tree.cast_like(ahead, change), Accelerated(own, velocity), sent

    return _joined.marked(Channel(init, exchange, channel.kind), channel)


def refuse(state: State, name: str) -> State:
    """Return a channel's first state, unless it has a velocity in any wrapper."""

    def is_ours(part: Tree) -> bool:
        return isinstance(part, Accelerated)

    _check.that(
        not any(map(is_ours, jax.tree.leaves(state, is_leaf=is_ours))),
        f"{name} cannot use a channel with `momentum`, over which it may oscillate or "
        "diverge. Omit `momentum`, or use `dbo.strategies.gradient_tracking`.",
    )
    return state
