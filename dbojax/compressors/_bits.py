"""Bit strings in uint32 words, lowest bit first, and the positions of their ones."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees

# For `.at[]`. On CPU, the check for negative indices costs as much as the access.
UNSIGNED: Any = {"wrap_negative_indices": False}
_PLACES = np.arange(32, dtype=np.uint32)[None]


def take(v: jax.Array, indices: jax.Array) -> jax.Array:
    """Return ``v[indices]`` for indices that are not negative."""
    return v.at[indices].get(mode="clip", **UNSIGNED)


def to_words(mask: jax.Array) -> jax.Array:
    """Pack a vector of zeros and ones; zeros fill it to a multiple of 128 bits."""
    rows = jnp.pad(mask, (0, -mask.size % 128)).reshape(-1, 128).astype(jnp.uint32)

    def adjacent(rows):
        return jnp.sum(rows.reshape(-1, 32) << _PLACES, axis=1, dtype=jnp.uint32)

    def by_lanes(rows):  # a TPU would pad rows of 32 to 128
        bits, word = rows << np.tile(_PLACES, 4), np.arange(128)[None] // 32
        parts = [jnp.where(word == w, bits, 0) for w in range(4)]
        words = [jnp.sum(part, axis=1, dtype=jnp.uint32) for part in parts]
        return jnp.stack(words, axis=1).reshape(-1)

    return jax.lax.platform_dependent(rows, tpu=by_lanes, default=adjacent)


def to_planes(numbers: jax.Array, width: int, size: int) -> jax.Array:
    """Return ``size`` words with bit 0 of all numbers, then bit 1, up to ``width``."""
    words = jnp.zeros(size, jnp.uint32)
    for bit in range(width):
        first, shift = divmod(bit * numbers.size, 32)
        plane = jnp.pad(to_words((numbers >> bit) & 1), 1)
        plane = (plane[1:] << shift) | (plane[:-1] >> 1 >> (31 - shift))
        words |= jnp.pad(plane, (first, size))[:size]
    return words


def from_planes(words: jax.Array, width: int, count: int) -> jax.Array:
    """Undo :func:`to_planes` for ``count`` numbers: (count,) int32."""
    words, size = jnp.pad(words, (0, 1)), _trees.ceil_div(count, 32)
    numbers = jnp.zeros((size, 32), jnp.uint32)
    for bit in range(width):
        first, shift = divmod(bit * count, 32)
        plane = words[first : first + size + 1]
        plane = (plane[:-1] >> shift) | (plane[1:] << 1 << (31 - shift))
        numbers |= ((plane[:, None] >> _PLACES) & 1) << bit
    return numbers.reshape(-1)[:count].astype(jnp.int32)


def ones(words: jax.Array, k: int) -> jax.Array:
    """Return the positions of the first ``k`` ones: (k,) int32.

    On CPU this is faster than ``jnp.nonzero`` of the bits.
    """
    once = jax.lax.optimization_barrier  # TPUs would compute it again for each use
    words = once(words)
    counts = jax.lax.population_count(words).astype(jnp.int32)
    until = once(running_sum(counts, largest=32))
    # `row[i]` counts the words that end before the i-th one, and so is the number of
    # its word. On CPU a search would take longer.
    ends = jnp.zeros(k, jnp.int32).at[until]
    ends = once(ends.add(1, mode="drop", indices_are_sorted=True, **UNSIGNED))
    row = once(running_sum(ends))
    # The wanted bit is the highest one with more than `later` ones from it upwards.
    later = take(until, row) - jnp.arange(1, k + 1, dtype=jnp.int32)
    word, place = take(words, row), jnp.zeros(k, jnp.uint32)
    for step in (16, 8, 4, 2, 1):
        upwards = jax.lax.population_count(word >> (place + step))
        place = jnp.where(upwards > later.astype(jnp.uint32), place + step, place)
    return row * 32 + place.astype(jnp.int32)


def positions(mask: jax.Array, k: int) -> jax.Array:
    """Return the indices of the ``k`` true entries of a mask, like ``jnp.nonzero``."""
    return ones(to_words(mask), k)


def dense_ones(words: jax.Array, k: int) -> jax.Array:
    """Return :func:`ones` for words in which about a third of the bits are ones."""

    def by_words(words):  # on CPU, twice as fast: it needs no gather
        count = jax.lax.population_count
        places = jnp.zeros((words.size, 32), jnp.uint32)  # of the 32 possible ones
        for step in (16, 8, 4, 2, 1):
            below = count(words[:, None] << (32 - step - places))
            places = jnp.where(below <= _PLACES, places + step, places)
        places += 32 * jax.lax.broadcasted_iota(jnp.uint32, places.shape, 0)

        def append(carry, row):  # the next word overwrites the unused places
            (result, end), (word, places) = carry, row
            result = jax.lax.dynamic_update_slice(result, places, [end])
            return (result, end + count(word)), None

        start = jnp.zeros(k + 32, jnp.uint32), np.uint32(0)
        (result, _), _ = jax.lax.scan(append, start, (words, places))
        return result[:k].astype(jnp.int32)

    return jax.lax.platform_dependent(words, cpu=by_words, default=partial(ones, k=k))


def running_sum(v: jax.Array, largest: int = 2**24) -> jax.Array:
    """Return ``jnp.cumsum`` of integers, of which 2**14 add up to less than 2**24."""
    triangle = np.triu(np.ones((128, 128), np.float32))

    def by_rows(v, levels=2):  # compiled for a TPU in a tenth of the time
        if not levels:
            return jnp.cumsum(v)
        rows = jnp.pad(v, (0, -v.size % 128)).reshape(-1, 128).astype(jnp.float32)
        # By default, a TPU multiplies numbers of 8 bits.
        exact = levels == 2 and largest <= 256
        precision = "default" if exact else "highest"
        sums = jnp.dot(rows, triangle, precision=precision).astype(v.dtype)
        whole = sums[:, -1]
        before = by_rows(whole, levels - 1) - whole
        return (sums + before[:, None]).reshape(-1)[: v.size]

    def in_turn(v):  # on CPU, four times as fast as `jnp.cumsum`
        zero = jnp.zeros((), v.dtype)
        return jax.lax.scan(lambda total, a: (total + a, total + a), zero, v)[1]

    return jax.lax.platform_dependent(v, cpu=in_turn, tpu=by_rows, default=jnp.cumsum)
