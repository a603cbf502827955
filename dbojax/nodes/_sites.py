"""Compare what must be equal in all processes, by digests and a few numbers."""

import functools
import json
import math
import zlib
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from dbojax._helpers import _check, _trees
from dbojax._tracing.fingerprint import digest
from dbojax.base import Tree
from dbojax.nodes import _departures

_RTOL = 1e-4  # of a leaf's norm; a smaller difference counts as rounding
_HEAD = 256  # bytes; the packets of a second collective would cost more
_BLOCK, _NUMBERS = 2**16, 4  # entries that are projected at once, onto so many numbers


def spans_all(tree: Tree) -> bool:
    """Return whether an array or a sharding lies in each of several processes."""
    shardings = (getattr(leaf, "sharding", leaf) for leaf in jax.tree.leaves(tree))
    return jax.process_count() > 1 and any(
        len({d.process_index for d in sharding.device_set}) == jax.process_count()
        for sharding in shardings
        if isinstance(sharding, jax.NamedSharding)
    )


def gather(value: Any) -> list[Any]:
    """Return the JSON value of each process; long ones are sent if they differ."""
    if jax.process_count() == 1:
        return [value]
    text = zlib.compress(json.dumps(value).encode())

    @_departures.exchange()
    def of_all(data: bytes, size: int) -> list[bytes]:
        padded = np.frombuffer(data[:size].ljust(size, b"\0"), np.uint8)
        return [row.tobytes() for row in multihost_utils.process_allgather(padded)]

    # A length and a digest in 16 bytes, and then the text if it is short.
    heads = of_all(len(text).to_bytes(4) + sha256(text).digest()[:12] + text, _HEAD)
    longest = max(int.from_bytes(head[:4]) for head in heads)
    texts = [head[16:] for head in heads]
    if longest > _HEAD - 16:
        texts = [text] * len(heads) if len(set(heads)) == 1 else of_all(text, longest)
    return [json.loads(zlib.decompress(text)) for text in texts]


def everywhere(condition: bool, tree: Tree) -> bool:
    """Return whether a condition holds in all processes that hold a tree."""
    return all(gather(condition)) if spans_all(tree) else condition


def differences(every: list[dict[str, Any]]) -> dict[str, str]:
    """Return a sentence for each item that differs, given those of each process.

    An item is a number, a text, or a `summary`.
    """
    found: dict[str, str] = {}
    for process, own in enumerate(every):
        for name in every[0] | own:
            a, b = every[0].get(name), own.get(name)
            if isinstance(a, list) and isinstance(b, list):
                if np.abs(np.subtract(b, a[0])).max() <= 1:
                    continue
            elif a == b:
                continue
            where = f"process {process} and process 0" if process else "nodes"
            values = "" if isinstance(a, list) else f" ({b} and {a})"
            found.setdefault(name, f"{name} differs between {where}{values}.")
    return found


def require(items: Mapping[str, Any], advice: str) -> None:
    """Raise the same ValueError in all processes if any of the items differ."""
    found = differences(gather(items))
    _check.that(not found, " ".join([*found.values(), advice]))


def require_shapes(tree: Tree, name: str) -> None:
    """Require that a tree has the same shapes and dtypes in all processes."""
    advice = (
        "Pad the samples of all nodes to one length, with a mask as in `dbo.Shard`."
    )
    require({f"The shape of {name}": shapes(tree)}, advice)


def shapes(tree: Tree) -> str:
    """Describe the shapes and dtypes of a tree in at most 100 characters."""
    leaves = jax.tree.leaves(tree)
    text = " ".join(f"{jnp.result_type(a)}{list(np.shape(a))}" for a in leaves)
    return text if len(text) <= 100 else f"{text[:80]}... #{digest(text)[:8]}"


def summary(tree: Tree, stacked: bool = False) -> list[list[float]]:
    """Return random projections of a tree, which rounding changes by less than 1.

    The result has their least and their largest values over this process's rows.
    """
    total, rng = np.zeros((1, _NUMBERS)), np.random.default_rng(0)
    for rows in _local_rows(tree, stacked):
        is_float = jnp.issubdtype(rows.dtype, jnp.inexact)
        rtol = max(_RTOL, 4 * float(jnp.finfo(rows.dtype).eps)) if is_float else 1e-10
        sums, squares = 0.0, 1e-4 * rows.shape[1]  # entries near zero are rounded, too
        for first in range(0, rows.shape[1], _BLOCK):
            block = np.real(rows[:, first : first + _BLOCK]).astype(float)
            block = np.nan_to_num(block, nan=2.0, posinf=1.0, neginf=-1.0)
            sums += block @ _normal()[: block.shape[1]] * rng.normal(size=_NUMBERS)
            squares += np.square(block).sum(1, keepdims=True)
        size = np.log(squares) / 2 * rng.normal(size=_NUMBERS)
        own = (sums / np.sqrt(squares) + size) / rtol
        total = total + (own if len(total) in (1, len(own)) else own[:1])
    return np.round([total.min(0), total.max(0)], 2).tolist()


@functools.cache
def _normal() -> np.ndarray:
    return np.random.default_rng(1).normal(size=(_BLOCK, _NUMBERS))


def _local_rows(tree: Tree, stacked: bool) -> Iterator[np.ndarray]:
    """Yield a matrix for each leaf, unless several processes share one of its rows."""
    for leaf in jax.tree.leaves(tree):
        leaf = jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf
        if not (size := math.prod(np.shape(leaf)[stacked:])):
            continue
        if getattr(leaf, "is_fully_addressable", True):
            yield np.asarray(leaf).reshape(-1, size)
            continue
        blocks: dict[tuple, dict] = {}  # by first row, then by place within a row
        for shard in leaf.addressable_shards:
            index = tuple(part.start or 0 for part in shard.index)
            piece = np.asarray(shard.data).reshape(
                len(shard.data) if stacked else 1, -1
            )
            blocks.setdefault(index[:stacked], {})[index] = piece
        rows = np.block([[own[i] for i in sorted(own)] for own in blocks.values()])
        if rows.shape[1] == size:
            yield rows
