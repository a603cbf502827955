"""Small flax (linen) networks for the tasks.

They use neither dropout nor running averages, so an objective is a function of the
parameters and the batch alone. With ``classes=None`` a network returns features;
otherwise a last dense layer, named ``"head"``, returns logits.
"""

from __future__ import annotations  # flax would wrap `__annotate__` as a method

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp

from dbojax._helpers import _check
from dbojax.models.convolution import conv_by_patches

if TYPE_CHECKING:
    import flax.linen as nn
else:
    nn = _check.require("flax.linen", "`dbo.models`")


class MLP(nn.Module):
    """Dense layers with ReLU. Each example is flattened first.

    Attributes:
        widths: of the hidden layers.
        classes: number of logits; None returns the last hidden layer.

    Examples:
        >>> images = jnp.ones((5, 8, 8, 1))
        >>> model = dbo.models.from_flax(MLP((16,), classes=10), images)
        >>> model.apply(model.params, images).shape
        (5, 10)
    """

    widths: Sequence[int] = (64, 32)
    classes: int | None = None

    @nn.compact
    def __call__(self, inputs: jax.Array) -> jax.Array:
        """Return features or logits, with one row per example."""
        hidden = inputs.reshape(len(inputs), -1)
        for width in self.widths:
            hidden = nn.relu(nn.Dense(width)(hidden))
        return _head(hidden, self.classes)


class CNN(nn.Module):
    """Blocks of 3 × 3 convolution, ReLU and 2 × 2 average pooling, then flattening.

    Attributes:
        widths: output channels of each block.
        classes: number of logits; None returns the flattened features.
        image_shape: (height, width, channels), if the examples are flat rows.
    """

    widths: Sequence[int] = (16, 32)
    classes: int | None = None
    image_shape: Sequence[int] | None = None

    @nn.compact
    def __call__(self, inputs: jax.Array) -> jax.Array:
        """Return features or logits, with one row per image."""
        hidden = _images(inputs, self.image_shape)
        side = 2 ** len(self.widths)
        _check.that(
            min(hidden.shape[1:3]) >= side,
            f"{len(self.widths)} blocks need images of at least {side} × {side} "
            f"pixels, got {hidden.shape[1:3]}.",
        )
        for width in self.widths:
            hidden = _halved(nn.relu(_conv(width, 3)(hidden)))
        return _head(hidden.reshape(len(hidden), -1), self.classes)


class ResNet(nn.Module):
    """A residual network for small images, with global average pooling.

    By default each image is normalized over its pixels and channels, since the
    statistics of batch normalization differ between nodes with non-IID data.

    Attributes:
        widths: channels of each stage. Every stage but the first halves the resolution.
        blocks: residual blocks per stage; 3 gives the depth of ResNet-20.
        classes: number of logits; None returns the pooled features.
        image_shape: (height, width, channels), if the examples are flat rows.
        batch_norm: normalize each channel over the batch instead, also in the
            shortcuts, and drop the biases of the convolutions. Test batches use their
            own statistics too, so they must be large and shuffled. For sites of
            unequal size, also pass ``batch.mask`` in each call.

    References:
        He, Zhang, Ren and Sun (2016), arXiv:1512.03385, section 4.2.
    """

    widths: Sequence[int] = (16, 32, 64)
    blocks: int = 1
    classes: int | None = None
    image_shape: Sequence[int] | None = None
    batch_norm: bool = dataclasses.field(default=False, kw_only=True)

    @nn.compact
    def __call__(self, inputs: jax.Array, mask: jax.Array | None = None) -> jax.Array:
        """Return features or logits, with one row per image.

        Args:
            inputs: a batch of images.
            mask: a number for each image; batch statistics leave out those with zero.
        """
        images = _images(inputs, self.image_shape)
        mask = None if mask is None else _counted(mask, len(images))
        hidden = nn.relu(_normalized(images, mask, self.batch_norm, self.widths[0], 3))
        for stage, width in enumerate(self.widths):
            for block in range(self.blocks):
                downsample = stage > 0 and block == 0
                hidden = _Block(width, downsample, self.batch_norm)(hidden, mask)
        return _head(hidden.mean((1, 2)), self.classes)


class _Block(nn.Module):
    """Two convolutions beside a shortcut."""

    width: int
    downsample: bool
    batch_norm: bool

    @nn.compact
    def __call__(self, inputs: jax.Array, mask: jax.Array | None) -> jax.Array:
        stride = 2 if self.downsample else 1
        hidden = _normalized(inputs, mask, self.batch_norm, self.width, 3, stride)
        hidden = _normalized(nn.relu(hidden), mask, self.batch_norm, self.width, 3)
        shortcut = inputs
        if self.downsample and self.batch_norm:
            shortcut = _normalized(inputs, mask, True, self.width, 1, stride)
        elif self.downsample:
            shortcut = _conv(self.width, 1, stride)(inputs)
        return nn.relu(hidden + shortcut)


def _conv(width: int, size: int, stride: int = 1, bias: bool = True) -> nn.Conv:
    return nn.Conv(
        width, (size, size), stride, use_bias=bias, conv_general_dilated=conv_by_patches
    )


def _normalized(
    images: jax.Array,
    mask: jax.Array | None,
    batch_norm: bool,
    width: int,
    size: int,
    stride: int = 1,
) -> jax.Array:
    """Convolve, then normalize each channel over the batch, or each image."""
    hidden = _conv(width, size, stride, bias=not batch_norm)(images)
    if not batch_norm:
        return nn.GroupNorm(num_groups=1)(hidden)
    hidden = nn.BatchNorm(use_running_average=False)(hidden, mask=mask)
    # Nothing normalizes the padding, which could grow from layer to layer.
    return hidden if mask is None else jnp.where(mask, hidden, 0)


def _counted(mask: jax.Array, count: int) -> jax.Array:
    """Return which images enter the statistics; all at an empty site, to avoid NaN."""
    mask = jnp.asarray(mask) != 0
    _check.that(
        mask.shape == (count,),
        f"`mask` needs an entry for each of {count} images, got shape {mask.shape}.",
    )
    return (mask | ~mask.any())[:, None, None, None]


def _halved(images: jax.Array) -> jax.Array:
    """Average over 2 × 2 pixels; an odd last row or column is dropped."""
    m, height, width, channels = images.shape
    even = images[:, : height - height % 2, : width - width % 2]
    return even.reshape(m, height // 2, 2, width // 2, 2, channels).mean((2, 4))


def _head(features: jax.Array, classes: int | None) -> jax.Array:
    return features if classes is None else nn.Dense(classes, name="head")(features)


def _images(inputs: jax.Array, shape: Sequence[int] | None) -> jax.Array:
    images = inputs if shape is None else inputs.reshape(len(inputs), *shape)
    _check.that(
        images.ndim == 4,
        f"Images must have the shape (batch, height, width, channels), got "
        f"{images.shape}. For flat rows, pass e.g. `image_shape=(28, 28, 1)`.",
    )
    return images
