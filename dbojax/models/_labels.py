"""Sub-model labels: group the axes of a model's parameters that are pruned together."""

import math
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax._helpers import _warnings
from dbojax._systems.rabo.labels import WHOLE, Axis, parse
from dbojax.base import Tree
from dbojax.models._layers import HEADS, IN, OUT, Adapter, at, unchanged
from dbojax.models._wiring import OUTPUTS, Edge, Port, Wiring, trace


class Group(NamedTuple):
    """Units that are pruned together."""

    units: int
    axes: dict[Port, Axis]  # on which they lie


def derive(
    adapter: Adapter, example: tuple[Tree, ...], cut_outputs: bool
) -> tuple[Tree, str]:
    """Return the labels of the parameters, and that of the outputs' last axis."""
    wiring = trace(adapter, example)

    def shapes(params):
        def run(params):
            return adapter.run(params, example, None, unchanged)

        return [leaf.shape for leaf in jax.tree.leaves(jax.eval_shape(run, params))]

    full = shapes(adapter.params)

    def can_be_cut(group: Group) -> bool:
        units, axes = group
        if OUTPUTS in axes and not (cut_outputs and len(full) == 1):
            return False
        labels = _labels(adapter.params, wiring, axes)
        narrow = jax.tree.map(partial(_shorter, units), labels, adapter.params)
        try:
            got = shapes(narrow)
        except Exception:  # any code of the user may insist on the full width
            return False
        return got == full or (OUTPUTS in axes and got[0][:-1] == full[0][:-1])

    groups = [*_channels(wiring), *_heads(adapter.params, wiring)]
    groups = list(filter(can_be_cut, groups))
    if not groups:
        _explain(adapter.params, wiring)
    axes = {
        port: a for g in groups if _is_even(g, wiring) for port, a in g.axes.items()
    }
    return _labels(adapter.params, wiring, axes), str(axes.get(OUTPUTS, WHOLE))


def _is_even(group: Group, wiring: Wiring) -> bool:
    """Return whether any of the units can stand in any place, and warn otherwise."""
    for edge in wiring.edges:
        if edge.target in group.axes and not edge.is_even:
            _warnings.warn(
                f"The units of `{'/'.join(map(str, edge.source))}` stay whole. The "
                "model treats them by their places, as sinusoidal or rotary positions "
                "do, so a sub-model would compute something else."
            )
            return False
    return True


def _explain(params: Tree, wiring: Wiring) -> None:
    """Warn that nothing can be pruned, and name the parameters that are in the way."""
    known = {path + name for path, own in wiring.layers.items() for name in own.axes}
    paths = (
        tuple(k.key for k in keys) for keys, _ in jax.tree.leaves_with_path(params)
    )
    if others := ["/".join(map(str, path)) for path in paths if path not in known]:
        _warnings.warn(
            f"No units can be pruned, since parameters like {others[:4]} have a fixed "
            "width. That holds for tied weights, "
            "for batch normalization with stored statistics (call it "
            "in training mode), for layers in `scan` or `remat` (wrap `model.apply` "
            "in `jax.checkpoint`), and for LoRA and layers of your own (write their "
            'labels by hand, e.g. "_ rank" and "rank _").'
        )
    else:
        _warnings.warn(
            "No units can be pruned, so every client would hold the whole model. It "
            "has no hidden layer, or it splits, concatenates or reshapes their units. "
            'Write such labels by hand, e.g. "_ 2*hidden" and "hidden _" around a gate.'
        )


def _channels(wiring: Wiring) -> Iterator[Group]:
    """Yield a group for each set of layers whose outputs meet, e.g. in a sum."""
    # The one output of a gate is broadcast, and ties nothing together.
    edges = [edge for edge in wiring.edges if wiring.widths[edge.source] > 1]
    for connected in _components(edges):
        sources = list(dict.fromkeys(edge.source for edge in connected))
        width = wiring.widths[sources[0]]
        spans = {edge.target: edge.span or 0 for edge in connected}
        regular = all(edge.span == spans[edge.target] for edge in connected)
        if not regular or any(wiring.widths[path] != width for path in sources):
            continue
        # A unit is as many channels as the normalizations keep together.
        layers = [wiring.layers[path] for path, role in spans if role == IN]
        block = math.lcm(*(layer.block or 1 for layer in layers))
        if width % block or width == block:
            continue
        name = _name(sources[0], width // block)
        axes = {(path, OUT): Axis(name, span=block) for path in sources}
        for port, span in spans.items():
            repeats = wiring.lengths[port] // (width * span)
            axes[port] = Axis(name, repeats, block * span)
        yield Group(width // block, axes)


def _components(edges: list[Edge]) -> Iterator[list[Edge]]:
    """Yield the connected components, each in the order of ``edges``."""
    while edges:
        sources, connected = {edges[0].source}, []
        while True:
            targets = {edge.target for edge in edges if edge.source in sources}
            grown = [edge for edge in edges if edge.target in targets]
            if grown == connected:
                break
            sources, connected = {edge.source for edge in grown}, grown
        yield connected
        edges = [edge for edge in edges if edge.source not in sources]


def _heads(params: Tree, wiring: Wiring) -> Iterator[Group]:
    """Yield a group for the heads of each attention layer."""
    for path, layer in wiring.layers.items():
        weights, roles = next(iter(layer.axes.items()))
        if HEADS in roles:
            heads = at(params, path + weights).shape[roles.index(HEADS)]
            if heads > 1:
                yield Group(heads, {(path, HEADS): Axis(_name((*path, HEADS), heads))})


def _name(path: tuple, units: int) -> str:
    """Name a group. With its size in the name, groups of two models cannot clash."""
    words = "/".join(map(str, path)).replace("*", " ").split()
    return f"{'_'.join(words)}:{units}"


def _labels(params: Tree, wiring: Wiring, axes: dict[Port, Axis]) -> Tree:
    """Return a label for each parameter; all but the given axes are whole."""
    ports = {
        path + name: [(path, role or WHOLE) for role in roles]
        for path, layer in wiring.layers.items()
        for name, roles in layer.axes.items()
    }

    def label(keys, leaf):
        last = ports.get(tuple(key.key for key in keys), [])
        words = [str(axes.get(port, WHOLE)) for port in last]
        return " ".join([WHOLE] * (leaf.ndim - len(words)) + words)

    return jax.tree.map_with_path(label, params)


def _shorter(units: int, label: str, leaf: jax.Array) -> jax.ShapeDtypeStruct:
    """Return the shape of a parameter with one unit less on each labeled axis."""
    shape = [
        length if axis.group == WHOLE else length - length // units
        for axis, length in zip(parse(label), jnp.shape(leaf), strict=True)
    ]
    return jax.ShapeDtypeStruct(shape, leaf.dtype)
