"""Layers whose widths can be pruned, common to linen and nnx."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from dbojax.base import Tree

Path = tuple[Any, ...]  # keys in nested dictionaries

# Roles of an axis: the layer's output units, its attention heads, or the last axis of
# one of its inputs, by the name in `Call.inputs`. None: the axis is never pruned.
OUT, HEADS, IN = "out", "heads", "in"
CARRY, GATES = "carry", "gates"  # rows and columns of a recurrent kernel


class Call(NamedTuple):
    """One call of a layer."""

    path: Path  # of the layer's parameters
    # Roles of the last axes of each parameter, by its path within the layer.
    axes: Mapping[Path, tuple[str | None, ...]]
    inputs: Mapping[str, Tree]
    # For normalizations, which have no units of their own: the number of consecutive
    # input channels that must stay together. None for all other layers.
    block: int | None = None
    # For recurrent layers: the axes that repeat the layer's own units, and how often.
    repeats: Mapping[str, int] = {}


# (call, function that computes the layer) -> the output that the model continues with
Intercept = Callable[[Call, Callable[[], Tree]], Tree]


class Adapter(NamedTuple):
    """A model of linen or nnx."""

    params: dict[str, Any]
    run: Callable[[Tree, tuple, jax.Array | None, Intercept], Tree]  # of inputs, a key
    merge: Callable[[Tree, Tree], Any]  # of batch statistics; None for the stored ones
    statistics: dict[Any, Any]  # the stored batch statistics, as nested dictionaries
    # (params, inputs, batch statistics) -> the batch statistics after that call
    update: Callable[[Tree, tuple, Tree], Tree]
    # The paths of each shared layer or parameter, of which `params` has only one.
    shared: Sequence[Sequence[Path]] = ()


def unchanged(call: Call, compute: Callable[[], Tree]) -> Tree:
    """Compute the layer."""
    del call
    return compute()


def first_input(args: tuple, kwargs: Mapping[str, Any]) -> jax.Array:
    """Return the input of a layer, which flax names ``inputs`` or ``x``."""
    return args[0] if args else kwargs.get("inputs", kwargs.get("x"))


def dense(path: Path, inputs: jax.Array) -> Call:
    """Describe a dense or convolutional layer."""
    return Call(path, {("kernel",): (IN, OUT), ("bias",): (OUT,)}, {IN: inputs})


def embedding(path: Path) -> Call:
    """Describe an embedding table."""
    return Call(path, {("embedding",): (OUT,)}, {})


def normalization(path: Path, inputs: jax.Array, block: int = 1) -> Call:
    """Describe a normalization with a scale and a bias for each channel."""
    return Call(path, {("scale",): (IN,), ("bias",): (IN,)}, {IN: inputs}, block)


def attention(path: Path, args: tuple, kwargs: Mapping[str, Any]) -> Call:
    """Describe multi-head attention; keys default to queries, and values to keys."""
    given = dict(zip(("inputs_q", "inputs_k", "inputs_v"), args, strict=False))
    given = {name: a for name, a in {**given, **kwargs}.items() if a is not None}
    keys = given.get("inputs_k", given.get("inputs_kv", given["inputs_q"]))
    values = given.get("inputs_v", keys)
    inputs = {"query": given["inputs_q"], "key": keys, "value": values}
    axes: dict = {("out", "kernel"): (HEADS, None, OUT), ("out", "bias"): (OUT,)}
    for name in inputs:
        axes |= {(name, "kernel"): (name, HEADS, None), (name, "bias"): (HEADS, None)}
    return Call(path, axes, inputs)


def recurrent(path: Path, cell: Tree, inputs: jax.Array, carry: Tree) -> Call:
    """Describe a recurrent layer by the parameters of its cell, which lie at ``path``.

    A unit is an entry of the state, with its column in each gate.
    """
    axes: dict = {}
    for name in cell:
        rows = CARRY if _reads_state(name) else IN
        axes |= {(name, "kernel"): (rows, GATES), (name, "bias"): (GATES,)}
    units, columns = state_kernel(cell).shape
    repeats = {CARRY: 1, GATES: columns // units}
    return Call(path, axes, {IN: inputs, CARRY: carry}, repeats=repeats)


def state_kernel(cell: Tree) -> jax.Array:
    """Return a kernel ``(units, gates * units)`` among the parameters of a cell."""
    return cell[next(filter(_reads_state, cell))]["kernel"]


def _reads_state(name: str) -> bool:
    return name.removeprefix("dense_").startswith("h")  # as in all cells of flax


def uses_running_average(layer: Any, args: tuple, kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call of a batch normalization is in inference mode."""
    given = args[1] if len(args) > 1 else kwargs.get("use_running_average")
    return layer.use_running_average if given is None else given


def power_iterations(layer: Any, update_stats: bool) -> int:
    """Return the iterations of a spectral normalization that restarts in each call.

    flax's training continues the iteration from call to call. Zero disables the layer.
    """
    return max(layer.n_steps, 30) if update_stats and layer.n_steps else layer.n_steps


def at(tree: Tree, path: Path) -> Any:
    """Return the part of nested dictionaries at a path, or None if there is none."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, Mapping) else None
    return tree
