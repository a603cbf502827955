"""Digests of arrays and of traced functions."""

import hashlib
import re
from collections import Counter
from collections.abc import Hashable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax.base import Tree


def of_program(
    content: Hashable, arrays: Tree, numbers: Counter[float] | None = None
) -> str:
    """Return a digest of a traced function that is the same in every Python process.

    Args:
        content: ``Program.content``, by which compiled programs are found again.
        arrays: the arrays that the program reads from elsewhere.
        numbers: if given, it counts the floating-point constants and the lengths of
            loops, and the digest has their positions in it in place of their values.
    """
    known: dict[frozenset, str] = {}  # calls of one jitted function share their content
    # Equations repeat their types and context. Holding a value keeps its id unique.
    printed: dict[int, tuple[Any, str]] = {}

    def position(constant: Any) -> Any:
        if numbers is None or not jnp.issubdtype(constant.dtype, jnp.floating):
            return constant
        values = np.asarray(constant, float).ravel()
        if not np.isfinite(values).all():
            return constant
        numbers[number := as_number(values)] += 1
        return np.int64(list(numbers).index(number))

    def text(value: Any) -> str:
        match value if numbers is not None else None:
            case (tuple(), np.dtype() as dtype, bytes() as data):
                return digest(repr(value[:2]), position(np.frombuffer(data, dtype)))
            case (type() as kind, str() as number) if issubclass(kind, float):
                number = re.sub(r".*?\(|[,)].*", "", number)  # of `np.float64(1.0)`
                return digest(position(np.float64(number)))
            case ("length", int() as length):
                return digest(position(np.float64(length)))
        if isinstance(value, frozenset):
            if value not in known:
                known[value] = text(tuple(sorted(map(text, value))))
            return known[value]
        if isinstance(value, tuple):
            value = " ".join(map(text, value)).encode()
        if isinstance(value, bytes):
            return hashlib.sha256(value).hexdigest()
        if id(value) not in printed:
            printed[id(value)] = value, re.sub(r" at 0x[0-9a-f]+", "", repr(value))
        return printed[id(value)][1]

    return digest(text(content), jax.tree.map(position, arrays))


def as_number(values: np.ndarray) -> float:
    """Return one number for an array, which rounding hardly changes."""
    values = values.ravel()
    if values.size != 1:  # a mean without cancellation, in which signs still count
        values = (abs(values) + values / 2) * np.linspace(1, 2, values.size)
    return float(values.sum() / max(values.size, 1))


def digest(*trees: Tree) -> str:
    """Return the SHA-256 of arrays and texts, on the devices of this process."""
    sha = hashlib.sha256()
    for leaf in jax.tree.leaves(trees):
        leaf = jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf
        parts = [leaf]
        if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
            parts = [shard.data for shard in leaf.addressable_shards]
        for part in parts:
            sha.update(np.asarray(part).tobytes())
    return sha.hexdigest()


def named(tree: Tree) -> dict[str, Any]:
    """Return the leaves by path."""
    pairs = jax.tree_util.tree_flatten_with_path(tree)[0]
    return {"state" + jax.tree_util.keystr(path): leaf for path, leaf in pairs}
