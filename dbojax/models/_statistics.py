"""The batch statistics to which flax's own updates converge on one batch."""

from __future__ import annotations

import jax
import jax.numpy as jnp
from flax.traverse_util import flatten_dict, unflatten_dict

from dbojax._helpers import _check
from dbojax.base import Tree
from dbojax.models._layers import Adapter, Path

Flat = dict[Path, Tree]


def converged(adapter: Adapter, params: Tree, inputs: tuple, example: tuple) -> Tree:
    """Return the statistics for ``params``; None if calls leave the stored ones.

    A call maps a running average s to ``decay * s + offset``, however often it uses
    the layer. So two calls give the fixed point, ``offset / (1 - decay)``.
    """
    stored: Flat = flatten_dict(adapter.statistics)

    def update(params: Tree, inputs: tuple, start: Flat) -> Flat:
        return flatten_dict(
            adapter.update(params, inputs, unflatten_dict(stored | start))
        )

    if not stored:
        return None
    with jax.ensure_compile_time_eval():  # `merge` may be jitted
        # The stored values may be the example's fixed point, or in half precision.
        start = {
            path: jnp.float32(1) + 2 * abs(value)
            for path, value in stored.items()
            if jnp.issubdtype(jnp.result_type(value), jnp.floating)
        }
        end = update(adapter.params, example, start)
        changed = [
            path
            for path in start
            if not jnp.array_equal(start[path], end[path], equal_nan=True)
        ]
    if not changed:
        return None
    averages = [path for path in changed if path[-1] in ("mean", "var")]
    vectors = [path for path in changed if _is_spectral(path)]
    if others := [path for path in changed if path not in averages + vectors]:
        raise ValueError(
            f"The model updates `{'/'.join(map(str, others[0]))}`, which training does "
            "not keep and `merge` cannot compute. Pass `statistics`."
        )
    _check.that(
        inputs or not averages,
        "The running averages of batch normalization are untrained. Write "
        "`model.merge(params, inputs)` with a large batch of training data, or "
        "pass `statistics`.",
    )
    zeros = {path: jnp.zeros_like(start[path]) for path in averages}
    offsets = update(params, inputs or example, zeros)
    found = {path: offsets[path] for path in vectors}
    if averages:
        start = {path: 1 + abs(offsets[path]) for path in averages}  # survives rounding
        end = update(params, inputs, start)
        for path in averages:
            decay = (end[path] - offsets[path]) / start[path]
            found[path] = offsets[path] / (1 - decay)
    return unflatten_dict(stored | found)


def _is_spectral(path: Path) -> bool:
    """Return whether ``SpectralNorm`` names a variable so: a path in a single key."""
    parts = path[-1] if isinstance(path[-1], tuple) else str(path[-1]).split("/")
    return len(parts) > 1 and parts[-1] in ("u", "sigma")
