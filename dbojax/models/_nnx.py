"""Run an nnx module at the width of its parameters."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from dbojax.base import Tree
from dbojax.models import _layers
from dbojax.models._layers import Adapter, Call, Intercept, Path

# Exact types, because a subclass may compute anything.
_PER_EXAMPLE = nnx.LayerNorm, nnx.RMSNorm, nnx.InstanceNorm
_CELLS = nnx.LSTMCell, nnx.OptimizedLSTMCell, nnx.GRUCell, nnx.SimpleCell
_LAYERS = (
    *(nnx.Linear, nnx.Conv, nnx.Embed, nnx.MultiHeadAttention, nnx.RNN),
    *(nnx.BatchNorm, nnx.GroupNorm, *_PER_EXAMPLE),
)


def adapter(module: Any, kwargs: Mapping[str, Any]) -> Adapter:
    """Return the parameters of a module, and functions of them."""
    if not isinstance(module, nnx.Module):
        got = type(module).__name__
        raise TypeError(f"`module` must be a linen or an nnx module, got {got}.")
    graph, trained, others = nnx.split(nnx.clone(module), nnx.Param, ...)

    def merge(params: Tree, statistics: Tree = None) -> Any:
        state = jax.tree.map(lambda leaf: leaf, trained)  # new variables
        nnx.replace_by_pure_dict(state, params)
        model = nnx.merge(graph, state, others, copy=True)
        nnx.update(model, statistics or {})
        return model

    def forward(
        params: Tree,
        inputs: tuple,
        key: jax.Array | None = None,
        intercept: Intercept = _layers.unchanged,
    ) -> tuple[Tree, Tree]:
        """Return the outputs, and the batch statistics if a layer has computed any."""
        model, in_training = merge(params), []
        for number, (path, node) in enumerate(list(nnx.iter_graph(model))):
            if key is None:
                _disable_dropout(node)
            elif isinstance(node, nnx.RngKey):
                keys = jax.random.split(jax.random.fold_in(key, number), node.shape)
                node.set_value(keys)
            if type(node) in _CELLS and (cell := _layers.at(params, path)):
                node.hidden_features = len(_layers.state_kernel(cell))
            if type(node) in _LAYERS:
                node.intercept = functools.partial(
                    _call, type(node), path, intercept, in_training
                )
                node.__class__ = _intercepted(type(node))
            if isinstance(node, nnx.BatchNorm):
                node.momentum = 0.0
                is_own = not hasattr(node, "intercept")  # its calls are not seen
                in_training.append(is_own and not node.use_running_average)
        outputs = model(*inputs, **kwargs)
        return outputs, nnx.state(model, nnx.BatchStat) if any(in_training) else None

    return Adapter(
        nnx.to_pure_dict(trained),
        lambda *args: forward(*args)[0],
        merge,
        lambda *args: forward(*args)[1],
        nnx.find_duplicates(module),
    )


def _disable_dropout(node: Any) -> None:
    if isinstance(node, nnx.Dropout):
        node.rate = 0.0
    elif isinstance(node, nnx.MultiHeadAttention):
        node.dropout_rate = 0.0
    else:
        return
    node.deterministic = True


@functools.cache
def _intercepted(kind: type) -> type:
    """Return the subclass of a layer whose calls go to its attribute ``intercept``.

    nnx has no counterpart of ``linen.intercept_methods``.
    """

    def call(self, *args, **kwargs):
        return self.intercept(self, args, kwargs)

    return type(kind)(kind.__name__, (kind,), {"__call__": call})


def _call(
    kind: Any,
    path: Path,
    intercept: Intercept,
    in_training: list[bool],
    layer: Any,
    args: tuple,
    kwargs: dict,
) -> jax.Array:
    if kind is nnx.BatchNorm:
        in_training.append(not _layers.uses_running_average(layer, args, kwargs))
    call = _fitted(layer, kind, path, args, kwargs)
    compute = functools.partial(kind.__call__, layer, *args, **kwargs)
    return compute() if call is None else intercept(call, compute)


def _set(layer: Any, **fields: Any) -> None:
    """Change fields of a layer, which nnx forbids inside of JAX's own transforms."""
    for name, value in fields.items():
        if getattr(layer, name) != value:
            setattr(layer, name, value)


def _fitted(
    layer: Any, kind: type, path: Path, args: tuple, kwargs: Mapping
) -> Call | None:
    """Adapt a layer to its parameters and input; describe the call if prunable."""
    inputs = _layers.first_input(args, kwargs)
    if kind is nnx.Linear or (kind is nnx.Conv and layer.feature_group_count == 1):
        return _layers.dense(path, inputs)
    if kind is nnx.Embed:
        return _layers.embedding(path)
    if kind is nnx.RNN and type(layer.cell) in _CELLS:
        cell = nnx.to_pure_dict(nnx.state(layer.cell, nnx.Param))
        carry = kwargs.get("initial_carry")
        return _layers.recurrent((*path, "cell"), cell, inputs, carry)
    if kind is nnx.MultiHeadAttention and layer.num_kv_heads == layer.num_heads:
        _set(layer, in_features=layer.query.kernel.shape[0])
        for part in (layer.query, layer.key, layer.value):
            _set(part, out_features=part.kernel.shape[1:])
        _set(layer.out, out_features=layer.out.kernel.shape[2:])
        return _layers.attention(path, args, kwargs)
    if kind in _PER_EXAMPLE and layer.feature_axes == -1:
        return _layers.normalization(path, inputs)
    if kind is nnx.GroupNorm and layer.num_groups == 1:
        _set(layer, group_size=inputs.shape[-1])
        return _layers.normalization(path, inputs)
    if kind is nnx.GroupNorm:
        _set(layer, num_groups=inputs.shape[-1] // layer.group_size)
        return _layers.normalization(path, inputs, layer.group_size)
    if kind is nnx.BatchNorm and layer.axis == -1:
        if _layers.uses_running_average(layer, args, kwargs):
            return None  # the stored statistics are those of all channels
        for average in (layer.mean, layer.var):  # they may have another model's width
            average.set_value(jnp.zeros(inputs.shape[-1]))
        return _layers.normalization(path, inputs)
    return None
