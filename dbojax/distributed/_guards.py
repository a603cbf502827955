"""Checks of both sides of a round: the same method, and states that stay usable."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _check, _trees
from dbojax._tracing import cache, fingerprint
from dbojax.base import RoundProtocol, State, Tree

TOO_LARGE = "not finite, or too large to be squared"


def fault(
    protocol: RoundProtocol, before: State, after: State, max_norm: float
) -> str | None:
    """Return why a client must not continue from a new state, if so."""
    if not stays_usable(before, after):
        return f"its new state is {TOO_LARGE}"
    if protocol.carried and max_norm < math.inf:
        change = _trees.difference(*map(protocol.carried, (after, before)))
        if (norm := float(_trees.norm(change))) > max_norm:
            return f"its state's change {norm:.3g} exceeds max_norm={max_norm:g}"
    return None


def stays_usable(before: Tree, after: Tree) -> bool:
    """Return whether all entries that have changed have a finite square.

    A larger entry is still finite, but overflows in the next round.
    """
    for old, new in zip(*map(jax.tree.leaves, (before, after)), strict=True):
        if not _trees.is_key(new) and jnp.issubdtype(jnp.result_type(new), jnp.inexact):
            old, new = np.asarray(old), np.asarray(new)
            with np.errstate(all="ignore"):
                square = np.square(new, dtype=jnp.promote_types(new.dtype, np.float32))
                if not np.all(np.isfinite(square) | (new == old)):
                    return False
    return True


@functools.lru_cache(8)
def identity(protocol: RoundProtocol) -> dict[str, str]:
    """Return the entries of a header that tell one method from another."""
    own = {"version": import_module("dbojax").__version__}
    if protocol.draws:
        own["draws"] = fingerprint.digest(protocol.draws())[:16]
    if protocol.rehearse:
        # A user's oracle may need the real data, and then only the rest is compared.
        with contextlib.suppress(Exception), jax.default_matmul_precision(None):
            program, read = cache.trace(protocol.rehearse)
            digest = fingerprint.of_program(program.content, read)
            own[f"program {jax.__version__}"] = digest[:16]  # others trace differently
    return own


def check_method(protocol: RoundProtocol, header: Mapping[str, Any]) -> None:
    """Raise if the other side runs another method."""
    advice = "the server and the client need the same"
    own = dict(identity(protocol))
    ours, theirs = own.pop("version"), header.get("version", "0.3.0")
    _check.that(ours == theirs, f"{advice} dbojax, but have {ours} and {theirs}")
    for name, value in own.items():
        what = "masks or seeds" if name == "draws" else "step sizes or other options"
        same = header.get(name, value) == value
        _check.that(same, f"{advice} method, but have other {what}")
