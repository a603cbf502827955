"""Backbones for representation learning: networks whose outputs are features."""

import dataclasses
import functools
import inspect
import itertools
import math
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import models
from dbojax._helpers import _check, _warnings
from dbojax._helpers._check import require
from dbojax._tracing import jaxprs
from dbojax.base import Tree
from dbojax.models import Model, from_flax

__all__ = ["Backbone", "mlp"]


class Backbone(NamedTuple):
    """A network with a name for each group of its units.

    ``features`` reads the widths of the layers off the parameters, so it also computes
    sub-models. ``x`` and ``y`` name the group of units on each axis of each leaf, as
    ``dbo.federated.layout`` takes them; "_" marks an axis that is never cut.
    """

    init: Callable[[jax.Array], Tree]  # key -> parameters
    features: Callable[[Tree, jax.Array], jax.Array]  # (x, (m, d)) -> (m, features)
    x: Tree  # labels, in the structure of the parameters
    y: Tree  # labels of a linear head {"kernel", "bias"}


def dense(d: int, widths: tuple[int, ...] = (64, 32)) -> Backbone:
    r"""Dense layers with ReLU, in plain JAX.

    .. math:: a_l = \max\{a_{l-1} W_l + b_l, 0\}

    Args:
        d: number of input features. Images with d entries are flattened.
        widths: of the layers. The units of layer l are the group ``h<l>``.

    Returns:
        A backbone. Weights have variance ``1 / inputs of the layer``, biases are zero.

    Examples:
        A sub-model without the second unit returns the first feature alone:

        >>> backbone = dense(3, (2,))
        >>> [layer], inputs = backbone.init(jax.random.key(0)), jnp.ones((5, 3))
        >>> smaller = [{"kernel": layer["kernel"][:, :1], "bias": layer["bias"][:1]}]
        >>> whole = backbone.features([layer], inputs)
        >>> bool((backbone.features(smaller, inputs) == whole[:, :1]).all())
        True
        >>> backbone.x, backbone.y
        ([{'kernel': '_ h0', 'bias': 'h0'}], {'kernel': 'h0 _', 'bias': '_'})
    """

    def init(key):
        keys = jax.random.split(key, len(widths))
        return list(map(dense_layer, keys, [d, *widths], widths, strict=False))

    def features(x, inputs):
        inputs = _as_rows(inputs, d)
        for layer in x:
            inputs = jax.nn.relu(affine(layer, inputs))
        return inputs

    groups = ["_", *(f"h{layer}" for layer in range(len(widths)))]
    labels = [
        {"kernel": f"{before} {own}", "bias": own}
        for before, own in itertools.pairwise(groups)
    ]
    return Backbone(init, features, labels, _head_labels(groups[-1]))


def _head_labels(features: str) -> Tree:
    return {"kernel": f"{features} _", "bias": "_"}


def dense_layer(key: jax.Array, d: int, width: int) -> Tree:
    """Draw a kernel ``(d, width)`` of variance ``1 / d``; the bias is zero."""
    kernel = jax.nn.initializers.lecun_normal()(key, (d, width), jnp.result_type(float))
    return {"kernel": kernel, "bias": jnp.zeros(width)}


def affine(layer: Tree, inputs: jax.Array) -> jax.Array:
    """Compute ``inputs @ kernel + bias`` along the last axis."""
    bias = layer["bias"].reshape((1,) * (inputs.ndim - 1) + (-1,))
    return inputs @ layer["kernel"] + bias


def mlp(widths: tuple[int, ...] = (64, 32)) -> Any:
    """Dense layers with ReLU, as a flax (linen) module.

    Examples:
        >>> backbone = mlp((8, 4))
        >>> variables = backbone.init(jax.random.key(0), jnp.ones((1, 3)))
        >>> backbone.apply(variables, jnp.ones((5, 3))).shape
        (5, 4)
    """
    linen = require("flax.linen", "A backbone")
    layers = [part for width in widths for part in (linen.Dense(width), linen.relu)]
    return linen.Sequential(layers)


def as_backbone(module: Any, d: int | tuple[int, ...]) -> Backbone:
    """Turn a flax module, linen or nnx, into a backbone with derived sub-model labels.

    Args:
        module: maps a batch of examples to (m, features); or a function
            ``rngs -> nnx module``. Dropout and batch statistics are treated as in
            :func:`dbojax.models.from_flax`, and ``features`` takes its ``key``.
        d: number of input features, or the shape of one example. The module gets flat
            rows in that shape.

    Returns:
        A backbone. For an nnx module that is already built, ``init`` returns the
        parameters that it holds.

    Examples:
        >>> as_backbone(dbo.models.CNN((4,)), (8, 8, 1)).y
        {'kernel': '16*Conv_0:4 _', 'bias': '_'}
    """
    model = _model(module, d, jax.random.key(0))
    labels, features = model.backbone_labels()
    head = _head_labels(features)
    return Backbone(
        lambda key: _floats(_model(module, d, key).params),
        _features(module, model, d),
        labels,
        head,
    )


def start(backbone: Any, d: int | tuple[int, ...], seed: int) -> tuple[Tree, Callable]:
    """Initialize a :class:`Backbone` or a flax module, linen or nnx.

    Returns:
        The parameters, and ``features(parameters, inputs)``.
    """
    if isinstance(backbone, Backbone):
        params, features = backbone.init(jax.random.key(seed)), backbone.features
    else:
        model = _model(backbone, d, jax.random.key(seed))
        params, features = _floats(model.params), _features(backbone, model, d)
    # New parameters in place of its own would destroy a pretrained network.
    if seed and isinstance(features, _Features) and features.is_built:
        _warnings.warn(
            "An nnx module holds its parameters, so every `seed` starts from them. "
            "Pass its class or a function with the argument `rngs`, e.g. `lambda rngs: "
            "Net(rngs)`. For pretrained parameters, write `lambda rngs: net`."
        )
    return params, features


@dataclasses.dataclass(frozen=True, eq=False)
class _Features:
    """The forward pass of a flax module."""

    model: Model
    d: int | tuple[int, ...]
    takes_mask: bool
    is_built: bool  # an nnx module, whose parameters no key changes

    @functools.cached_property
    def is_random(self) -> bool:
        """True if the module draws random numbers, as dropout does."""
        given = self.model.params, _example(self.d)
        program = jax.make_jaxpr(self.model.apply)(*given, key=jax.random.key(0))
        return jaxprs.contains(program.jaxpr, "random_bits")

    def __call__(
        self, params: Tree, inputs: jax.Array, *more: Tree, key: jax.Array | None = None
    ) -> jax.Array:
        return self.model.apply(params, _as_rows(inputs, self.d), *more, key=key)


def _features(module: Any, model: Model, d: int | tuple[int, ...]) -> _Features:
    takes_mask = type(module) is models.ResNet and module.batch_norm
    return _Features(model, d, takes_mask, _is_nnx(module))


def without_padding(
    features: Callable,
    params: Tree,
    inputs: jax.Array,
    mask: jax.Array | None,
    key: jax.Array | None = None,
) -> jax.Array:
    """Compute features, and keep padding out of the batch statistics of our ResNet."""
    if not isinstance(features, _Features):
        return features(params, inputs)
    return features(params, inputs, *[mask] * features.takes_mask, key=key)


def has_dropout(features: Callable | None) -> bool:
    """Return whether the features of a backbone depend on a key."""
    return isinstance(features, _Features) and features.is_random


def is_mlp(backbone: Any) -> bool:
    """Return whether a backbone is an :func:`mlp`, which reads only the last axis."""
    if isinstance(backbone, Backbone):
        return False
    linen = require("flax.linen", "A backbone")
    return isinstance(backbone, linen.Sequential) and all(
        layer is linen.relu or type(layer) is linen.Dense for layer in backbone.layers
    )


def _as_rows(inputs: jax.Array, d: int | tuple[int, ...]) -> jax.Array:
    """Flatten images for a network of d features, or give flat rows the shape d."""
    shape = np.atleast_1d(d).tolist()
    if np.ndim(d):
        is_flat = inputs.shape[1:] == (math.prod(shape),)
        return inputs.reshape(len(inputs), *shape) if is_flat else inputs
    is_image = inputs.ndim > 2 and math.prod(inputs.shape[1:]) == d != inputs.shape[-1]
    return inputs.reshape(len(inputs), -1) if is_image else inputs


def _example(d: int | tuple[int, ...]) -> jax.Array:
    return jnp.zeros((1, *np.atleast_1d(d)))


def _is_nnx(module: Any) -> bool:
    nnx = sys.modules.get("flax.nnx")  # its import is slow, and linen needs none
    return nnx is not None and isinstance(module, nnx.Module)


def _model(module: Any, d: int | tuple[int, ...], key: jax.Array) -> Model:
    if isinstance(module, require("flax.linen", "A backbone").Module):
        return from_flax(module, _example(d), key=key)
    if callable(module) and not _is_nnx(module):
        names = inspect.signature(module).parameters
        _check.that(
            "rngs" in names or "kwargs" in names,  # an nnx class shows only the latter
            "`backbone` must be a flax module, or a function with the argument `rngs` "
            f"that builds an nnx module; got {module!r}.",
        )
        module = module(rngs=require("flax.nnx", "A backbone").Rngs(key))
    return from_flax(module, _example(d))


def _floats(params: Tree) -> Tree:
    return jax.tree.map(lambda leaf: leaf.astype(jnp.result_type(float)), params)
