"""The batch statistics to which flax's own updates converge on one batch."""

from collections.abc import Iterable

import jax
import jax.core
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

    def filled(paths: Iterable[Path], value: float) -> Flat:
        """Return statistics in at least single precision, since `decay` is near 1."""
        return {
            path: jnp.float32(value) + jnp.zeros_like(stored[path]) for path in paths
        }

    floats = [
        p for p in stored if jnp.issubdtype(jnp.result_type(stored[p]), jnp.floating)
    ]
    if not floats:
        return None
    changed = set()
    with jax.ensure_compile_time_eval():  # `merge` may be jitted
        initial, small = jax.tree.map(_concrete, (adapter.params, example))
        for start in filled(floats, 1), filled(floats, 9):  # one may be the fixed point
            end = update(initial, small, start)
            changed |= {p for p in floats if not jnp.array_equal(start[p], end[p])}
    if not changed:
        return None
    averages = [path for path in changed if path[-1] in ("mean", "var")]
    vectors = [path for path in changed if _is_spectral(path)]
    if others := sorted(changed - {*averages, *vectors}, key=str):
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
    offsets = update(params, inputs or example, filled(averages, 0))
    found = {path: offsets[path] for path in vectors}
    if averages:
        start = {path: 1 + abs(offsets[path]) for path in averages}  # survives rounding
        end = update(params, inputs, start)
        for path in averages:
            decay = (end[path] - offsets[path]) / start[path]
            found[path] = offsets[path] / (1 - decay)
    return unflatten_dict(stored | found)


def _concrete(leaf: Tree) -> Tree:
    """Replace a tracer by ones; which statistics change does not depend on values."""
    is_traced = isinstance(leaf, jax.core.Tracer)
    return jnp.ones(leaf.shape, leaf.dtype) if is_traced else leaf


def _is_spectral(path: Path) -> bool:
    """Return whether ``SpectralNorm`` names a variable so: a path in a single key."""
    parts = path[-1] if isinstance(path[-1], tuple) else str(path[-1]).split("/")
    return len(parts) > 1 and parts[-1] in ("u", "sigma")
