"""Lower the convolutions of our own programs to the form that is fast on CPUs.

Inside a loop, XLA calls its library only for the order NHWC, HWIO, which derivatives
lack. It is also slow for groups, which `vmap` over nodes produces, and for volumes. So
the operands are transposed, groups take turns, and volumes become planes. JAX's rule
applies unchanged outside `own_program`, and to an input that is mostly zeros.
"""

import contextlib
import contextvars
import functools
import math
import os
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.interpreters import mlir
from jax.lax import ConvDimensionNumbers, conv_general_dilated_p

from dbojax._helpers import _private_jax

_MOST_DILATION = 8  # entries of a dilated input for each one that is not zero
_IS_OWN_PROGRAM = contextvars.ContextVar("is_own_program", default=False)


def register() -> None:
    """Wrap JAX's lowering rule for CPUs, unless the user has switched that off."""
    if os.environ.get("DBOJAX_FAST_CONVOLUTIONS") == "0":
        return
    usual = _private_jax.cpu_lowerings()[conv_general_dilated_p]
    mlir.register_lowering(
        conv_general_dilated_p, functools.partial(_rule, usual), "cpu"
    )


@contextlib.contextmanager
def own_program() -> Iterator[None]:
    """Lower a program of ours, which gets the fast form.

    JAX's caches ignore this context, so use it only around jitted functions that users
    do not hold.
    """
    with _IS_OWN_PROGRAM.set(True):
        yield


def _rule(usual: Callable, context: Any, *operands: Any, **params: Any) -> Any:
    if _IS_OWN_PROGRAM.get() and (rewrite := _rewrite(context, params)):
        usual = mlir.lower_fun(rewrite, multiple_results=False)
    return usual(context, *operands, **params)


def _rewrite(context: Any, params: dict[str, Any]) -> Callable | None:
    """Return the next step toward the fast form; its result is lowered in turn."""
    images, kernel = context.avals_in
    if any(any(a.sharding.spec) for a in (images, kernel, *context.avals_out)):
        return None
    order, dilation = params["dimension_numbers"], math.prod(params["lhs_dilation"])
    pixels = np.take(images.shape, order.lhs_spec)[2:]
    window = np.take(kernel.shape, order.rhs_spec)[2:]
    is_padded = np.any(params["padding"]) or dilation > 1
    if dilation > _MOST_DILATION or (is_padded and any(window >= 2 * pixels)):
        return None  # XLA's plain loops skip the zeros that its library would multiply
    groups = params["feature_group_count"] * params["batch_group_count"]
    if order != _channels_last(images.ndim):
        return _transposed
    # A loop over the groups of several devices would make each compute them all.
    if groups > 1 and _possible_shards(context) == 1:
        return _by_group
    if groups == 1 and len(pixels) > 2:
        return _flattened
    return _padded if is_padded and any(window > pixels) else None


def _possible_shards(context: Any) -> int:
    """Return among how many devices the compiler may divide a convolution's groups."""
    around = context.module_context.axis_context
    mesh = context.avals_in[0].sharding.mesh
    manual = getattr(around, "manual_axes", ())
    if "nodes" in manual:  # the devices of a node share its data
        return 1
    if not manual and mesh.empty:
        return getattr(around, "num_devices", 1)
    mesh = around.mesh if mesh.empty else mesh
    return math.prod(mesh.shape[name] for name in mesh.auto_axes if name not in manual)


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


def _flattened(images: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    """Move the first spatial axis into the batch, and its window into the channels."""
    names = "window_strides", "padding", "lhs_dilation", "rhs_dilation"
    stride, ends, dilation, spacing = (params[name][0] for name in names)
    params |= {name: params[name][1:] for name in names}
    params["dimension_numbers"] = _channels_last(images.ndim - 1)
    widths = [(0, 0, 0)] * images.ndim
    widths[1] = (*ends, dilation - 1)
    images = jax.lax.pad(images, np.zeros((), images.dtype), widths)
    window = spacing * np.arange(len(kernel))
    starts = np.arange(0, images.shape[1] - window[-1], stride)
    planes = jax.lax.collapse(images[:, starts[:, None] + window], 0, 2)
    planes = jax.lax.collapse(jnp.moveaxis(planes, 1, -2), -2)
    kernel = jax.lax.collapse(jnp.moveaxis(kernel, 0, -3), -3, -1)
    result = conv_general_dilated_p.bind(planes, kernel, **params)
    return result.reshape(len(images), len(starts), *result.shape[1:])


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
