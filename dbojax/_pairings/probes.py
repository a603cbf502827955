"""Measure what an optimizer, a projection or a channel does to tiny arrays.

Each probe takes the shapes of one node's variable. Its result is None if the part
cannot run on its own, e.g. with fixed shapes or extra arguments, or if it is unsafe to
run; see `_computed`.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _trees, _warnings
from dbojax._tracing import cache as programs
from dbojax._tracing import rules
from dbojax.base import Channel, Compressor, State, Tree

ENTRIES = 256  # up to which a probe keeps the shapes; one block of `blockwise`
_LARGE = 1e3  # beyond the usual thresholds of clipping
_UPDATES = 64  # in each block; an optimizer may start with zeros, or as plain SGD
_BLOCKS, _EXCHANGES = 16, 2048  # in which top-1 sends each entry several times


def optional[**P, T](probe: Callable[P, T]) -> Callable[P, T | None]:
    """Let a probe return None if a part fails in it."""

    @functools.wraps(probe)
    def attempt(*args: P.args, **kwargs: P.kwargs) -> T | None:
        # Without `jit`, tracing would unroll the thousands of steps of a scan.
        with _warnings.optional_check(), jax.disable_jit(False):
            return probe(*args, **kwargs)

    return attempt


def _computed(f: Callable, *args: Tree, traced: float | None = None) -> Any:
    """Return ``f(*args)`` in NumPy, also while the caller is traced.

    ``traced`` stands for each traced float that f reads, such as the rate of a sweep.
    The result is None if another traced value remains, if f has effects, or if it has
    a ``while_loop``, which may never end on our inputs.
    """

    def concrete(a: Any) -> Any:
        is_float = _trees.is_traced(a) and jnp.issubdtype(a.dtype, jnp.floating)
        return np.full(a.shape, traced, a.dtype) if traced and is_float else a

    program, read = programs.trace(f, *args)
    read = list(map(concrete, read))
    if _trees.is_traced(read) or not program.is_harmless:
        return None
    return jax.tree.map(lambda a: np.asarray(a, float), program.now(read, *args))


def _samples(like: Tree, *front: int) -> Tree:
    """Draw skewed values, on which the errors of an odd function do not cancel."""
    rng = np.random.default_rng(0)

    def of_leaf(leaf: Any) -> np.ndarray:
        cut = tuple(min(length, 2) for length in leaf.shape)
        values = rng.exponential(
            size=front + (cut if leaf.size > ENTRIES else leaf.shape)
        )
        return (values - 1).astype(jnp.promote_types(leaf.dtype, jnp.float32))

    return jax.tree.map(of_leaf, like)


def _rms(values: np.ndarray) -> float:
    return float(np.linalg.norm(values) / max(values.size, 1) ** 0.5)


@optional
def reshapes(tx: optax.GradientTransformation, like: Tree) -> bool:
    """Return whether updates of another shape than the directions depend on them."""

    def misfits(direction: Tree, params: Tree) -> list[jax.Array]:
        updates, _ = tx.update(direction, tx.init(params), params)
        pairs = zip(*map(jax.tree.leaves, (updates, direction)), strict=True)
        return [update for update, given in pairs if jnp.size(update) != given.size]

    return bool(jax.eval_shape(misfits, like, like)) and rules.reads(
        misfits, like, like
    )


@optional
def is_nonlinear(tx: optax.GradientTransformation, like: Tree) -> bool:
    """Return whether the mean of two nodes' updates differs from that of their mean."""

    def squares(moves: jax.Array) -> jax.Array:
        a, b, mean = _trees.widened(moves)
        # The tolerances are for a momentum in bfloat16, and for a large weight decay.
        allowed = jnp.sum((0.02 * (a - b)) ** 2 + (1e-5 * mean) ** 2)
        return jnp.stack([jnp.sum(((a + b) / 2 - mean) ** 2), allowed])

    def gaps(directions: Tree, params: Tree) -> Tree:
        def step(state: State, direction: Tree) -> tuple[State, Tree]:
            moves, state = jax.vmap(tx.update, (0, 0, None))(direction, state, params)
            return state, jax.tree.map(squares, moves)

        def block(state: State, _: None) -> tuple[State, Tree]:
            return jax.lax.scan(step, state, directions)

        start = jax.vmap(lambda: tx.init(params), axis_size=3)()
        return jax.lax.scan(block, start, length=_BLOCKS)[1]

    two = _samples(like, 2, _UPDATES)
    three = jax.tree.map(lambda a: _LARGE * np.stack([*a, a.mean(0)], 1), two)
    found = jax.tree.leaves(_computed(gaps, three, _samples(like), traced=0.5))
    return any(gap > allowed for leaf in found for gap, allowed in leaf.sum(1))


@optional
def couples(project: Callable[[Tree], Tree], like: Tree) -> bool:
    """Return whether an entry of a projection depends on other entries."""

    def gaps(samples: Tree) -> jax.Array:
        a, b, coin = (
            jax.tree.map(lambda s, i=i: _LARGE * s[i], samples) for i in range(3)
        )

        def mixed(*both: Tree) -> Tree:
            return jax.tree.map(lambda c, a, b: jnp.where(c > 0, a, b), coin, *both)

        apart = mixed(project(a), project(b))
        gap = _trees.difference(project(mixed(a, b)), apart)
        return jnp.any(abs(_trees.ravel(gap)) > 1e-3 * abs(_trees.ravel(apart)))

    return bool(np.any(_computed(jax.vmap(gaps), _samples(like, 16, 3), traced=0.5)))


class Errors(NamedTuple):
    """The errors of a channel's means, relative to the workers' values."""

    bias: float  # of their time average, if the true mean is zero
    floor: float  # that remains long after all workers have agreed on a constant
    loss: float  # of their sum, long after the values have returned to zero


@optional
def errors(channel: Channel, like: Tree, n: int) -> Errors | None:
    """Send three sequences of values from n workers."""
    if channel.kind != "server" and n > 256:  # a graph cannot be probed with fewer
        return None
    if _trees.size(like) > ENTRIES:
        like = jax.ShapeDtypeStruct((ENTRIES,), np.float32)

    def means(v: Tree, factors: jax.Array) -> jax.Array:
        def send(state: State, given: tuple) -> tuple[State, jax.Array]:
            key, factor = given
            mean, state, _ = channel.send(key, _trees.scaled(factor, v), state)
            return state, _trees.ravel(_trees.first(mean))

        keys = jax.random.split(jax.random.key(0), _EXCHANGES)
        start = channel.init(optax.tree.zeros_like(v))
        return jax.lax.scan(send, start, (keys, factors))[1]

    # The errors of two opposite values would cancel, and those of many average out.
    is_kept = 3 <= n <= 32 or channel.kind != "server"
    v = _samples(like, n if is_kept else 8)
    v = jax.tree.map(lambda a: np.stack([a - a.mean(0), 0 * a + a[0], a]), v)
    factors = np.ones((3, _EXCHANGES), np.float32)
    factors[2] = np.pad([0, 1, -0.3, -0.7], (0, _EXCHANGES - 4))
    each = functools.partial(jax.lax.map, lambda given: means(*given))
    if (found := _computed(each, (v, factors))) is None:
        return None
    balanced, agreed, pulse = found
    value = np.concatenate([leaf[1, 0].ravel() for leaf in jax.tree.leaves(v)])
    late = slice(_EXCHANGES // 2, None)
    floor = _floor(agreed[late] - value) / _rms(value)
    return Errors(_bias(balanced[late]), floor, _rms(pulse.sum(0)))


@optional
def distortion(compressor: Compressor, like: Tree) -> tuple[float, float] | None:
    """Return the bias of a compressor and its error, relative to the value.

    A short leaf stays a leaf of its own, since ``per_leaf`` would compress it alone.
    """
    size = min(_trees.size(like), ENTRIES)
    short = sorted(a.size for a in jax.tree.leaves(like) if 1 < a.size <= size / 2)[:1]
    flat = _samples(jax.ShapeDtypeStruct((size,), np.float32))

    def errors(v: Tree) -> Tree:
        def error(key: jax.Array) -> Tree:
            sent = compressor.compress(key, v)
            return _trees.difference(compressor.decompress(sent, v), v)

        return jax.lax.map(error, jax.random.split(jax.random.key(0), _EXCHANGES))

    found = jax.tree.leaves(_computed(errors, np.split(flat, short) if short else flat))
    if not found:
        return None
    return max(map(_bias, found)) / _rms(flat), max(map(_rms, found)) / _rms(flat)


def _bias(errors: np.ndarray) -> float:
    """Return the size of the mean of (exchanges, entries); 0 if it may be noise."""
    entries = errors.shape[1]
    blocks = errors.reshape(_BLOCKS, -1, entries).mean(1)
    mean, noise = _rms(blocks.mean(0)), _rms(blocks.std(0)) / _BLOCKS**0.5
    return mean * (mean > (1.2 + 4 / entries**0.5) * noise)


def _floor(errors: np.ndarray) -> float:
    """Return the size of single errors, or of their sums if they accumulate."""
    sums = errors.reshape(-1, _BLOCKS, errors.shape[1]).sum(1)
    return max(_rms(errors), _rms(sums))
