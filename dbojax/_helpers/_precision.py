"""Matrix products in full float32, where an accelerator's default would not do.

By default, a TPU rounds the factors of products and convolutions to 8 significant bits,
and a recent GPU to 11. Gradients tolerate that; their differences do not.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax


def highest[**P, T](f: Callable[P, T]) -> Callable[P, T]:
    """Return ``f`` with the highest precision as the default of its products.

    Wrap the derivative, not the function: rules of ``custom_vjp`` are traced later.
    """

    @functools.wraps(f)  # a partial leaves these annotations, and `P` has no pickle
    def precise(*args: Any, **kwargs: Any) -> T:
        with jax.default_matmul_precision("highest"):
            return f(*args, **kwargs)

    return precise


def highest_unless_set[**P, T](f: Callable[P, T]) -> Callable[P, T]:
    """Like `highest`, but a user's ``jax_default_matmul_precision`` wins."""

    @functools.wraps(f)
    def precise(*args: Any, **kwargs: Any) -> T:
        chosen = jax.config.jax_default_matmul_precision  # type: ignore[attr-defined]
        return (f if chosen else highest(f))(*args, **kwargs)

    return precise
