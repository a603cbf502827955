"""Run a linen module at the width of its parameters."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax.core import unfreeze

from dbojax._helpers import _check
from dbojax.base import Tree
from dbojax.models import _layers
from dbojax.models._layers import Adapter, Call, Intercept

# Exact types, because a subclass may compute anything.
_ATTENTION = nn.MultiHeadAttention, nn.MultiHeadDotProductAttention
_PER_EXAMPLE = nn.LayerNorm, nn.RMSNorm, nn.InstanceNorm
_CELLS = nn.LSTMCell, nn.OptimizedLSTMCell, nn.GRUCell, nn.MGUCell, nn.SimpleCell


def adapter(
    module: nn.Module, variables: Mapping[str, Any], kwargs: Mapping[str, Any]
) -> Adapter:
    """Return the parameters of a module, and functions of them."""
    state = unfreeze(nn.unbox(dict(variables)))
    _check.that("params" in state, f"The model has no `params`, only {list(state)}.")
    full = state.pop("params")

    def forward(
        params: Tree,
        inputs: tuple,
        key: jax.Array | None = None,
        intercept: Intercept = _layers.unchanged,
    ) -> tuple[Tree, Tree]:
        """Return the outputs, and the batch statistics if a layer has computed any."""
        in_training = []

        def interceptor(method, args, kwargs, context):
            layer, compute = context.module, functools.partial(method, *args, **kwargs)
            if context.method_name == "setup":
                _fit_features(layer)
            if context.method_name != "__call__":
                return compute()
            if key is None and isinstance(layer, nn.Dropout):
                return _layers.first_input(args, kwargs)
            if key is None and isinstance(layer, nn.MultiHeadDotProductAttention):
                _set(layer, dropout_rate=0.0)
            if isinstance(layer, nn.BatchNorm):
                _set(layer, momentum=0.0)
                in_training.append(
                    not _layers.uses_running_average(layer, args, kwargs)
                )
            call = _fitted(layer, _layers.at(full, layer.path), args, kwargs)
            return compute() if call is None else intercept(call, compute)

        # Every stream of random numbers falls back to "params".
        rngs = None if key is None else {"params": key}
        with nn.intercept_methods(interceptor):
            outputs, updated = module.apply(
                merge(params), *inputs, rngs=rngs, mutable=list(state), **kwargs
            )
        return outputs, updated.get("batch_stats") if any(in_training) else None

    def merge(params: Tree, statistics: Tree = None) -> dict[str, Any]:
        given = {} if statistics is None else {"batch_stats": statistics}
        return {"params": params, **state, **given}

    return Adapter(
        full, lambda *args: forward(*args)[0], merge, lambda *args: forward(*args)[1]
    )


def _set(layer: nn.Module, **fields: Any) -> None:
    """Change fields of a layer; it is a copy that lives for one call of `apply`."""
    for name, value in fields.items():
        object.__setattr__(layer, name, value)


def _fit_features(layer: nn.Module) -> None:
    """Give a layer as many output features as its parameters have."""
    name = {nn.Dense: "kernel", nn.Conv: "kernel", nn.Embed: "embedding"}.get(
        type(layer)
    )
    if name and layer.has_variable("params", name):
        _set(layer, features=layer.get_variable("params", name).shape[-1])


def _fitted(layer: Any, full: Tree, args: tuple, kwargs: Mapping) -> Call | None:
    """Adapt a layer to its parameters and input; describe the call if prunable."""
    kind, path, inputs = type(layer), layer.path, _layers.first_input(args, kwargs)
    if kind is nn.Dense or (kind is nn.Conv and layer.feature_group_count == 1):
        _fit_features(layer)
        return _layers.dense(path, inputs)
    if kind is nn.Embed:
        return _layers.embedding(path)
    if kind is nn.RNN and type(layer.cell) in _CELLS:
        cell = layer.cell.variables["params"]
        _set(layer.cell, features=len(_layers.state_kernel(cell)))
        carry = kwargs.get("initial_carry")
        return _layers.recurrent(layer.cell.path, cell, inputs, carry)
    if kind in _ATTENTION:
        heads, size, features = layer.variables["params"]["out"]["kernel"].shape
        _set(layer, num_heads=heads, qkv_features=heads * size, out_features=features)
        return _layers.attention(path, args, kwargs)
    if kind in _PER_EXAMPLE and layer.feature_axes == -1:
        return _layers.normalization(path, inputs)
    if kind is nn.GroupNorm and layer.num_groups == 1:
        return _layers.normalization(path, inputs)
    if kind is nn.GroupNorm and (layer.group_size or full):
        size = (
            layer.group_size or jax.tree.leaves(full)[0].shape[-1] // layer.num_groups
        )
        _set(layer, num_groups=None, group_size=size)
        return _layers.normalization(path, inputs, size)
    if kind is nn.BatchNorm and layer.axis == -1:
        if _layers.uses_running_average(layer, args, kwargs):
            return None  # the stored statistics are those of all channels
        for name in ("mean", "var"):  # they may have the width of another model
            layer.put_variable("batch_stats", name, jnp.zeros(inputs.shape[-1]))
        return _layers.normalization(path, inputs)
    return None
