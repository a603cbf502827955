"""A convolution that stays fast on CPU when every node has its own kernel."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

_CHANNELS_LAST = (0, 3, 1, 2), (3, 2, 0, 1), (0, 3, 1, 2)  # NHWC, HWIO, NHWC


def conv_by_patches(
    images: jax.Array,
    kernel: jax.Array,
    strides: Sequence[int],
    padding: str | Sequence[tuple[int, int]],
    **options: Any,
) -> jax.Array:
    """Compute ``jax.lax.conv_general_dilated``; on CPU as one matrix product.

    On CPU, XLA is slow for the derivatives of a convolution inside a loop, and for the
    grouped convolution that ``vmap`` over nodes produces. Pass this function as
    ``conv_general_dilated`` to a ``Conv`` of linen or nnx. It stores a copy of the
    images for each pixel of the kernel. Other devices, and dilated, grouped or other
    than two-dimensional convolutions, use XLA's own.

    ``dbo.run``, ``dbo.minimize``, benchmarks and real clients avoid these slow paths by
    themselves, also in three dimensions. The exception is an input that is mostly
    zeros, as in the gradient of a patch embedding with respect to its images.
    """
    native = functools.partial(
        jax.lax.conv_general_dilated, window_strides=strides, padding=padding, **options
    )
    dilations = [
        *(options.get("lhs_dilation") or ()),
        *(options.get("rhs_dilation") or ()),
    ]
    plain = {*dilations, options.get("feature_group_count", 1)} == {1}
    if not plain or options.get("dimension_numbers") != _CHANNELS_LAST:
        return native(images, kernel)
    size = kernel.shape[:2]
    if isinstance(padding, str):
        padding = jax.lax.padtype_to_pads(images.shape[1:3], size, strides, padding)

    def product(images: jax.Array, kernel: jax.Array) -> jax.Array:
        padded = jnp.pad(images, ((0, 0), *padding, (0, 0)))
        height, width = (padded.shape[1 + i] - size[i] + 1 for i in range(2))
        patches = [
            padded[:, i : i + height : strides[0], j : j + width : strides[1]]
            for i in range(size[0])
            for j in range(size[1])
        ]
        return jnp.concatenate(patches, -1) @ kernel.reshape(-1, kernel.shape[-1])

    return jax.lax.platform_dependent(images, kernel, cpu=product, default=native)
