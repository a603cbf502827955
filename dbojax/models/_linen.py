"""Run a linen module at the width of its parameters."""

import functools
import inspect
import zlib
from collections.abc import Callable, Mapping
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


class _NewStream(Exception):
    """A layer draws from a stream that the call did not supply."""


def adapter(
    module: nn.Module, variables: Mapping[str, Any], kwargs: Mapping[str, Any]
) -> Adapter:
    """Return the parameters of a module, and functions of them."""
    state = unfreeze(nn.unbox(dict(variables)))
    _check.that("params" in state, f"The model has no `params`, only {list(state)}.")
    full = state.pop("params")
    streams = {"params"}  # besides "dropout"; linen cannot list those of a module

    def forward(
        variables: Tree,
        inputs: tuple,
        rngs: dict[str, jax.Array],
        intercept: Intercept,
    ) -> tuple[Tree, Tree]:
        """Return the outputs and the state. Dropout is off unless it has its stream."""
        is_random = "dropout" in rngs

        def make_rng(layer: nn.Module, name: str = "params") -> jax.Array:
            _check.that(
                rngs,
                f"`{'/'.join(layer.path) or type(layer).__name__}` draws random "
                "numbers and cannot be switched off. Pass `key`, or call `from_flax` "
                "with the module's arguments for inference.",
            )
            # linen would draw from "params", which a scan over time does not split.
            if is_random and name not in rngs:
                raise _NewStream(name)
            return type(layer).make_rng(layer, name)

        def interceptor(method, args, kwargs, context):
            layer = context.module
            _set(layer, make_rng=functools.partial(make_rng, layer))
            if context.method_name == "setup":
                _fit_features(layer)
            if context.method_name != "__call__":
                return method(*args, **kwargs)
            if not is_random:
                if isinstance(layer, nn.Dropout):
                    return _layers.first_input(args, kwargs)
                args, kwargs = _make_deterministic(layer, method, args, kwargs)
            if isinstance(layer, nn.SpectralNorm):
                update = kwargs.get("update_stats", False)
                _set(layer, n_steps=_layers.power_iterations(layer, update))
            compute = functools.partial(method, *args, **kwargs)
            call = _fitted(layer, _layers.at(full, layer.path), args, kwargs)
            return compute() if call is None else intercept(call, compute)

        with nn.intercept_methods(interceptor):
            return module.apply(
                variables, *inputs, rngs=rngs, mutable=list(state), **kwargs
            )

    def run(
        params: Tree, inputs: tuple, key: jax.Array | None, intercept: Intercept
    ) -> Tree:
        rngs = {}
        if key is not None:
            rngs["dropout"] = key
            for name in streams:
                rngs[name] = jax.random.fold_in(key, zlib.crc32(name.encode()))
        try:
            return forward(merge(params), inputs, rngs, intercept)[0]
        except _NewStream as stream:
            streams.update(stream.args)
        return run(params, inputs, key, intercept)

    def update(params: Tree, inputs: tuple, statistics: Tree) -> Tree:
        rngs = {"params": jax.random.key(0)}  # for layers that cannot be switched off
        variables = merge(params, statistics)
        return forward(variables, inputs, rngs, _layers.unchanged)[1]["batch_stats"]

    def merge(params: Tree, statistics: Tree = None) -> dict[str, Any]:
        given = {} if statistics is None else {"batch_stats": statistics}
        return {"params": params, **state, **given}

    return Adapter(full, run, merge, state.get("batch_stats", {}), update)


def _make_deterministic(
    layer: nn.Module, method: Callable, args: tuple, kwargs: dict[str, Any]
) -> tuple[tuple, dict[str, Any]]:
    """Set ``deterministic`` in a layer and in the arguments, which are returned."""
    if isinstance(layer, nn.MultiHeadDotProductAttention):
        _set(layer, dropout_rate=0.0)
    if getattr(layer, "deterministic", None) is False and _may_switch(layer):
        _set(layer, deterministic=True)
    signature = inspect.signature(method)
    if "deterministic" in signature.parameters and _may_switch(layer):
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        if bound.arguments["deterministic"] is False:
            bound.arguments["deterministic"] = True
            return bound.args, bound.kwargs
    return args, kwargs


def _may_switch(layer: nn.Module) -> bool:
    """Return False if ``deterministic`` may also select a normalization's mode."""
    # The variables of a shared layer lie with its owner.
    parts = jax.tree.leaves([layer, *vars(layer).values()])
    return not any(
        isinstance(part, nn.Module) and part.scope and part.variables.get("batch_stats")
        for part in parts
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
            if len(layer.get_variable("batch_stats", name, ())) != inputs.shape[-1]:
                layer.put_variable("batch_stats", name, jnp.zeros(inputs.shape[-1]))
        return _layers.normalization(path, inputs)
    return None
