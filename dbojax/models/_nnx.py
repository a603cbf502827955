"""Run an nnx module at the width of its parameters."""

import functools
import inspect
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
    *(nnx.BatchNorm, nnx.GroupNorm, nnx.SpectralNorm, *_PER_EXAMPLE),
)
_STREAMS = nnx.Rngs, nnx.RngStream


def adapter(module: Any, kwargs: Mapping[str, Any]) -> Adapter:
    """Return the parameters of a module, and functions of them."""
    if not isinstance(module, nnx.Module):
        got = type(module).__name__
        raise TypeError(f"`module` must be a linen or an nnx module, got {got}.")
    graph, trained, others = nnx.split(nnx.clone(module), nnx.Param, ...)
    kwargs = _with_own_streams(kwargs)

    def merge(params: Tree, statistics: Tree = None) -> Any:
        state = jax.tree.map(lambda leaf: leaf, trained)  # new variables
        nnx.replace_by_pure_dict(state, params)
        model = nnx.merge(graph, state, others, copy=True)
        nnx.update(model, statistics or {})
        return model

    def run(
        params: Tree, inputs: tuple, key: jax.Array | None, intercept: Intercept
    ) -> Tree:
        return forward(merge(params), params, inputs, key, intercept)

    def update(params: Tree, inputs: tuple, statistics: Tree) -> Tree:
        model = merge(params, statistics)
        forward(model, params, inputs, None, _layers.unchanged)
        return nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))

    def forward(
        model: Any,
        params: Tree,
        inputs: tuple,
        key: jax.Array | None,
        intercept: Intercept,
    ) -> Tree:
        keywords = _with_own_streams(kwargs)
        if key is not None and _expects_rngs(model, inputs):
            keywords.setdefault("rngs", nnx.Rngs(0))
        streams = [value for value in keywords.values() if isinstance(value, _STREAMS)]
        nodes = [*nnx.iter_graph(model), *nnx.iter_graph(streams)]
        for number, (path, node) in enumerate(nodes):
            if key is None:
                _make_deterministic(node)
            elif isinstance(node, nnx.RngKey):
                keys = jax.random.split(jax.random.fold_in(key, number), node.shape)
                node.set_value(keys)
            if type(node) in _CELLS and (cell := _layers.at(params, path)):
                node.hidden_features = len(_layers.state_kernel(cell))
            if type(node) in _LAYERS:
                node.intercept = functools.partial(_call, type(node), path, intercept)
                node.__class__ = _intercepted(type(node))
        return model(*inputs, **keywords)

    return Adapter(
        nnx.to_pure_dict(trained),
        run,
        merge,
        nnx.to_pure_dict(nnx.filter_state(others, nnx.BatchStat)),
        update,
        nnx.find_duplicates(module),
    )


def _with_own_streams(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the streams among keyword arguments, since a call advances them."""
    return {
        name: nnx.clone(value) if isinstance(value, _STREAMS) else value
        for name, value in kwargs.items()
    }


def _expects_rngs(model: Any, inputs: tuple) -> bool:
    """Return whether a dropout has no stream, and the call can take ``rngs``."""
    names = _arguments(model)[len(inputs) :]
    return ("rngs" in names or type(model) is nnx.Sequential) and any(
        node.rngs is None
        for _, node in nnx.iter_modules(model)
        if isinstance(node, nnx.Dropout)
        or (isinstance(node, nnx.MultiHeadAttention) and node.dropout_rate)
    )


def _make_deterministic(node: Any) -> None:
    """Set ``deterministic`` as ``eval()`` and ``nnx.view`` do, but no other mode."""
    if not isinstance(node, nnx.Module):
        return
    if isinstance(node, nnx.Dropout):  # a call may override `deterministic`
        node.rate = 0.0
    elif isinstance(node, nnx.MultiHeadAttention):
        node.dropout_rate = 0.0
    set_view: Any = getattr(node, "set_view", None)
    has_flag = hasattr(node, "deterministic")
    has_view = "deterministic" in _arguments(set_view)
    # Without a stream, the flag can only select the mode of other layers.
    if (has_flag or has_view) and (
        any(isinstance(value, _STREAMS) for value in vars(node).values())
        or "rngs" in _arguments(node)
        or not nnx.state(node, nnx.BatchStat)
    ):
        if has_flag:
            _set(node, deterministic=True)
        if has_view:
            set_view(deterministic=True)


def _arguments(function: Any) -> list[str]:
    return list(inspect.signature(function).parameters) if callable(function) else []


@functools.cache
def _intercepted(kind: type) -> type:
    """Return the subclass of a layer whose calls go to its attribute ``intercept``.

    nnx has no counterpart of ``linen.intercept_methods``.
    """

    @functools.wraps(kind.__call__)  # `nnx.Sequential` reads the signature
    def call(self, *args, **kwargs):
        return self.intercept(self, args, kwargs)

    return type(kind)(kind.__name__, (kind,), {"__call__": call})


def _call(
    kind: Any, path: Path, intercept: Intercept, layer: Any, args: tuple, kwargs: dict
) -> jax.Array:
    if kind is nnx.SpectralNorm:
        given = args[1] if len(args) > 1 else kwargs.get("update_stats")
        update = not layer.use_running_average if given is None else given
        # A copy with the same variables, since a scan forbids changing its layers.
        layer = nnx.clone(layer, variables=False)
        layer.n_steps = _layers.power_iterations(layer, update)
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
            value = jnp.resize(average[...], inputs.shape[-1:])
            average.set_value(value.astype(jnp.result_type(value, inputs)))
        return _layers.normalization(path, inputs)
    return None
