"""Find out which units of one layer reach which inputs of another.

The output of every layer is replaced by a constant, so only the code between the layers
is left: activations, pooling, reshapes, residual sums. Then some units of one layer are
set to NaN, and the inputs that turn NaN are those that depend on them. With equal
units, an input that is uneven tells them apart, as a table of positions does.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax.core.tracers import current_trace

from dbojax.base import Tree
from dbojax.models._layers import Adapter, Call, Path, at

Port = tuple[Path, str]  # a layer, and the role of one of its axes
OUTPUTS: Port = (), "outputs"  # of the model
_FIRST, _LAST, _ALL = _PROBES = range(3)  # the units that are set to NaN
_EQUAL = np.int32(-1)  # the probe in which all units are equal


class Edge(NamedTuple):
    """The output units of a layer reach the last axis of an input."""

    source: Path
    target: Port
    # The axis is (repeats, units, span), flattened. None: it has no such form, e.g.
    # after a concatenation or a softmax.
    span: int | None
    is_even: bool = True  # whether the code on the way treats all units alike


class Wiring(NamedTuple):
    """The layers of a model and their connections."""

    layers: dict[Path, Call]  # in the order of their first calls, without inputs
    widths: dict[Path, int]  # number of output units; normalizations have none
    lengths: dict[Port, int]  # of the last axis of each input
    edges: list[Edge]


def trace(adapter: Adapter, example: tuple[Tree, ...]) -> Wiring:
    """Probe every layer of a model."""
    wiring = Wiring({}, {}, {}, [])
    ports: list[Port] = []  # one for each input of each call

    def reached(params, probe):
        """Return for each of the ports the largest values along its last axis."""
        source, units = jnp.divmod(probe, len(_PROBES))
        marks, level, inside = [], current_trace(), False
        ports.clear()

        def record(port: Port, value: jax.Array) -> None:
            value = jnp.atleast_1d(value).astype(float)
            rows = value.reshape(-1, value.shape[-1])
            ports.append(port)
            marks.append(jnp.where(jnp.isnan(rows).any(0), jnp.nan, rows.max(0)))

        def intercept(call: Call, compute: Callable[[], Tree]) -> Tree:
            nonlocal inside
            # Values cannot be read out of a transform such as `scan` or `remat`.
            if inside or current_trace() != level or not _owns_weights(params, call):
                return compute()
            wiring.layers[call.path] = call._replace(inputs={})
            for role, value in call.inputs.items():
                for leaf in jax.tree.leaves(value):
                    record((call.path, role), leaf)
            if call.block is not None:
                return next(iter(call.inputs.values()))
            inside = True
            like = compute()  # only its shape is used, so the compiler removes it
            inside = False
            wiring.widths[call.path] = jax.tree.leaves(like)[0].shape[-1]
            number = list(wiring.widths).index(call.path)
            made = jax.tree.map(lambda a: _constant(a, source == number, units), like)
            return jax.tree.map(lambda a: jnp.where(probe == _EQUAL, 1, a), made)

        for leaf in jax.tree.leaves(adapter.run(params, example, None, intercept)):
            record(OUTPUTS, leaf)
        return marks

    with jax.debug_nans(False):
        probe = jax.jit(reached).lower(adapter.params, np.int32(0)).compile()
        levels = jax.device_get(probe(adapter.params, _EQUAL))
        for number, (path, width) in enumerate(wiring.widths.items()):
            repeats = wiring.layers[path].repeats
            probes = [np.int32(number * len(_PROBES) + units) for units in _PROBES]
            marks = jax.device_get([probe(adapter.params, each) for each in probes])
            marks = jax.tree.map(np.isnan, marks)
            for port, level, first, last, every in zip(
                ports, levels, *marks, strict=True
            ):
                wiring.lengths[port] = len(every)
                if every.any():
                    if repeats and _fills_blocks(every, width):  # as if bidirectional
                        level, first, last = level[every], first[every], last[every]
                    span = _span(first, last, width)
                    is_even = not span or _is_even(level.reshape(-1, width, span))
                    wiring.edges.append(Edge(path, port, span, is_even))
            for role, count in repeats.items():
                wiring.lengths[path, role] = count * width
                wiring.edges.append(Edge(path, (path, role), 1))
    return wiring


def _owns_weights(params: Tree, call: Call) -> bool:
    """Return False for a layer whose weights are tied to those of an earlier one."""
    weights = next(iter(call.axes))
    return call.block is not None or at(params, call.path + weights) is not None


def _constant(like: jax.Array, probed: jax.Array, units: jax.Array) -> jax.Array:
    """Return distinct positive numbers; if ``probed``, with NaN in these units."""
    width = like.shape[-1]
    unit = jax.lax.broadcasted_iota(jnp.int32, like.shape, like.ndim - 1)
    chosen = (units == _ALL) | (unit == jnp.where(units == _FIRST, 0, width - 1))
    numbers = jnp.linspace(1, 2, like.size, dtype=like.dtype).reshape(like.shape)
    return jnp.where(probed & chosen, jnp.nan, numbers)


def _is_even(values: np.ndarray) -> bool:
    return np.allclose(values, values[:, :1], 1e-4, 1e-6, equal_nan=True)


def _fills_blocks(reached: np.ndarray, width: int) -> bool:
    """Return whether units reach whole blocks of a concatenation of equal widths."""
    blocks = np.resize(reached, (len(reached) // width, width))
    return blocks.size == len(reached) and bool((blocks == blocks[:, :1]).all())


def _span(first: np.ndarray, last: np.ndarray, width: int) -> int | None:
    """Return how many consecutive entries each unit fills, from the two outer units."""
    span = int(np.argmin(first))
    if not span or len(first) % (width * span):
        return None
    unit = np.arange(len(first)) // span % width
    regular = (first == (unit == 0)).all() and (last == (unit == width - 1)).all()
    return span if regular else None
