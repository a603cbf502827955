"""Several runs in one program: a ``vmap`` over their inputs, spread over devices."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from dbojax import nodes
from dbojax._helpers import _trees
from dbojax.base import Tree
from dbojax.bench.engine import executables


class Call(NamedTuple):
    """A jitted function, its inputs, and the shapes of its further arguments."""

    jitted: Any
    stack: Stack
    arguments: tuple

    def compiled(self) -> jax.stages.Compiled:
        """Return the executable, which is compiled once."""
        return executables.compiled(self.jitted, self.stack.inputs, *self.arguments)

    def results(self) -> Tree:
        """Return the shapes of the results, and the devices that they lie on."""
        return self.compiled().out_info

    def bound(self) -> Callable:
        """Return the executable as a function of the further arguments."""
        return functools.partial(self.compiled(), self.stack.inputs)

    def lowered(self, platforms: Sequence[str]) -> jax.stages.Lowered:
        """Return the program for platforms that this machine need not have."""
        traced = self.jitted.trace(self.stack.inputs, *self.arguments)
        return traced.lower(lowering_platforms=tuple(platforms))


class Stack:
    """The inputs of runs with equal programs. An array that all have is not copied.

    Args:
        rows: the inputs of each run. Those of a single run stay as they are.
        spread: divide the runs among the devices; the last run fills the last device.
    """

    def __init__(self, rows: Sequence[Tree], spread: bool):
        self.count, self.mesh, self.own, self.inputs = len(rows), None, None, rows[0]
        if len(rows) == 1:
            return
        each = _trees.ceil_div(len(rows), jax.device_count() if spread else 1)
        devices = jax.devices()[: _trees.ceil_div(len(rows), each)]
        rows = [*rows, *rows[-1:] * (each * len(devices) - len(rows))]
        self.mesh = Mesh(devices, "runs") if len(devices) > 1 else None
        self.width = len(rows)
        columns = list(zip(*map(jax.tree.leaves, rows), strict=True))
        self.own = tuple(any(a is not column[0] for a in column) for column in columns)
        leaves = map(self._stacked, columns, self.own, strict=True)
        self.inputs = jax.tree.structure(rows[0]).unflatten(leaves)

    def _stacked(self, column: Sequence[Any], own: bool) -> jax.Array:
        array = jnp.stack(column) if own else column[0]
        if self.mesh is None:
            return array
        return jax.device_put(array, jax.NamedSharding(self.mesh, _spec(own)))

    def call(self, f: Callable, *arguments: Tree, carried: bool = False) -> Call:
        """Return ``f(inputs, *arguments)`` for all runs.

        Each run has its own row of all arguments but the scalars. If the first is
        ``carried``, the first result replaces it, in the same memory.
        """
        placement = None
        if carried:
            placement = tuple(leaf.sharding for leaf in jax.tree.leaves(arguments[0]))
        width = self.own and self.width // (self.mesh.size if self.mesh else 1)
        jitted = _jitted(f, self.own, width, self.mesh, placement)
        return Call(jitted, self, arguments)

    def shapes(self, types: Tree) -> Tree:
        """Return the shapes of all runs' results for the scores, given those of one."""
        axis = () if self.own is None else (self.width,)
        sharding = self.mesh and jax.NamedSharding(self.mesh, _spec(True))
        shape = functools.partial(jax.ShapeDtypeStruct, sharding=sharding)
        return self.beside(
            jax.tree.map(lambda a: shape(axis + a.shape, a.dtype), types)
        )

    def beside(self, results: Tree) -> Tree:
        """Move results of the runs to the devices that score them."""
        return results if self.mesh else on_one_device(results)

    def rows(self, results: Tree) -> list[Tree]:
        """Return the results of each run, on the host."""
        # Unlike a conversion, this wait can be interrupted.
        results = jax.tree.map(np.asarray, jax.block_until_ready(results))
        if self.own is None:
            return [results]
        return [jax.tree.map(lambda a, i=i: a[i], results) for i in range(self.count)]


def on_one_device(tree: Tree) -> Tree:
    """Move arrays, or their shapes, to the device that scores."""
    there = jax.sharding.make_single_device_sharding(jax.devices()[0])

    def moved(leaf: Any) -> Any:
        if isinstance(leaf, jax.ShapeDtypeStruct):
            return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=there)
        is_there = getattr(leaf, "sharding", None) == there
        return leaf if is_there else jax.device_put(leaf, there)

    return jax.tree.map(moved, tree)


def _spec(own: bool) -> jax.P:
    return jax.P("runs") if own else jax.P()


@functools.lru_cache(256)
def _jitted(
    f: Callable,
    own: tuple[bool, ...] | None,
    width: int | None,
    mesh: Mesh | None,
    placement: tuple | None,
) -> Any:
    def of_all(inputs: Tree, *arguments: Tree) -> Tree:
        if own is None:
            return f(inputs, *arguments)
        leaves, structure = jax.tree.flatten(inputs)
        mapped = list(own), *jax.tree.map(lambda a: a.ndim > 0, arguments)
        each = jax.vmap(
            lambda leaves, *arguments: f(structure.unflatten(leaves), *arguments),
            jax.tree.map(lambda own: 0 if own else None, mapped),
            axis_size=width,
        )
        if mesh is not None:
            specs = {"in_specs": jax.tree.map(_spec, mapped), "out_specs": _spec(True)}
            each = jax.shard_map(each, mesh=mesh, check_vma=False, **specs)
            each = nodes.along(None)(each)
        return each(leaves, *arguments)

    def placed(*arguments: Tree) -> Tree:
        state, others = of_all(*arguments)
        leaves, structure = jax.tree.flatten(state)
        if any(len(sharding.device_set) > 1 for sharding in placement or ()):
            leaves = jax.lax.with_sharding_constraint(leaves, list(placement or ()))
        return structure.unflatten(leaves), others

    of_all.__name__ = placed.__name__ = f.__name__  # for profiles
    return jax.jit(of_all) if placement is None else jax.jit(placed, donate_argnums=1)
