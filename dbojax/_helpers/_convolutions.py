"""Lower the convolutions of our own programs to the form that is fast on CPUs.

Inside a loop, XLA calls its library only for the order NHWC, HWIO, which derivatives
lack. It is also slow for groups, which `vmap` over nodes produces. So the operands are
transposed, and groups take turns. Outside `own_program`, JAX's rule applies unchanged.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.interpreters import mlir
from jax.lax import ConvDimensionNumbers, conv_general_dilated_p

from dbojax._helpers import _private_jax, _thread_pool


def register() -> None:
    """Wrap JAX's lowering rule for CPUs."""
    with contextlib.suppress(KeyError, *_private_jax.MOVED):
        usual = _private_jax.cpu_lowerings()[conv_general_dilated_p]
        rule = functools.partial(_rule, usual)
        mlir.register_lowering(conv_general_dilated_p, rule, "cpu")


def _rule(usual: Callable, context: Any, *operands: Any, **params: Any) -> Any:
    if _thread_pool.IS_OWN_PROGRAM.get() and (rewrite := _rewrite(context, params)):
        usual = mlir.lower_fun(rewrite, multiple_results=False)
    return usual(context, *operands, **params)


def _rewrite(context: Any, params: dict[str, Any]) -> Callable | None:
    """Return the next step toward the fast form; its result is lowered in turn."""
    images, kernel = context.avals_in
    if any(any(a.sharding.spec) for a in (images, kernel, *context.avals_out)):
        return None
    if params["dimension_numbers"] != _channels_last(images.ndim):
        return _transposed
    groups = params["feature_group_count"] * params["batch_group_count"]
    # A loop over the groups of several devices would make each compute them all.
    if groups > 1 and _thread_pool.possible_shards(context) == 1:
        return _by_group
    is_padded = np.any(params["padding"]) or set(params["lhs_dilation"]) - {1}
    if is_padded and np.greater(kernel.shape[:-2], images.shape[1:-1]).any():
        return _padded
    return None


def _channels_last(rank: int) -> ConvDimensionNumbers:
    images = 0, rank - 1, *range(1, rank - 1)
    return ConvDimensionNumbers(images, (rank - 1, rank - 2, *range(rank - 2)), images)


def _transposed(images: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    (n, c, *pixels), (o, i, *window), out = params["dimension_numbers"]
    params["dimension_numbers"] = _channels_last(images.ndim)
    operands = images.transpose(n, *pixels, c), kernel.transpose(*window, i, o)
    result = conv_general_dilated_p.bind(*operands, **params)
    return result.transpose(np.argsort([out[0], *out[2:], out[1]]).tolist())


def _padded(images: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    """Pad first: XLA swaps an image with a larger kernel, which undoes the order."""
    pairs = zip(params["padding"], params["lhs_dilation"], strict=True)
    widths, none = [(*ends, dilation - 1) for ends, dilation in pairs], (0, 0, 0)
    images = jax.lax.pad(images, np.zeros((), images.dtype), [none, *widths, none])
    params |= {"padding": ((0, 0),) * len(widths), "lhs_dilation": (1,) * len(widths)}
    images = jax.lax.optimization_barrier(images)
    return conv_general_dilated_p.bind(images, kernel, **params)


def _by_group(images: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    features, batches = params["feature_group_count"], params["batch_group_count"]
    params |= {"feature_group_count": 1, "batch_group_count": 1}
    groups, last = features * batches, images.ndim - 1

    def split(a: jax.Array, axis: int) -> jax.Array:
        shape = *a.shape[:axis], groups, a.shape[axis] // groups, *a.shape[axis + 1 :]
        return jnp.moveaxis(a.reshape(shape), axis, 0)

    pairs = split(images, last if features > 1 else 0), split(kernel, last)
    results = jax.lax.map(lambda a: conv_general_dilated_p.bind(*a, **params), pairs)
    return jax.lax.collapse(jnp.moveaxis(results, 0, last), last)
