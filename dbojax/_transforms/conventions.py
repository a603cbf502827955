"""What optax's transforms accept: explicit meshes, shapes, and static parameters.

Collectives and flattened vectors need mesh axes of type Auto. On explicit axes, a
transform therefore runs inside ``jax.sharding.auto_axes``, which must be told the
sharding of each result.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import Tracer

from dbojax import nodes
from dbojax._helpers import _trees
from dbojax._tracing import cache as programs
from dbojax.base import State, Tree

_CLOSURE = (
    "A dbojax transform cannot close over arrays of a mesh with explicit axes. Build "
    "the inner optimizer outside `jax.set_mesh`, and put `optax.inject_hyperparams` "
    "around that optimizer only. Or use automatic axes, as those of `dbo.mesh(n)`."
)


def as_in_optax(
    tx: optax.GradientTransformation, axis: str | None, mesh: Any, stacked: bool
) -> optax.GradientTransformationExtraArgs:
    """Return a transform with the conventions of optax.

    Args:
        tx: a transform that communicates.
        axis: mesh axis of the workers.
        mesh: the mesh, if the user names it.
        stacked: whether the parameters have a worker axis.
    """

    def found(*trees: Tree) -> Any:
        own = explicit_mesh(trees, mesh)
        is_divided = own and axis in own.explicit_axes + own.auto_axes
        return own if is_divided else None

    def init(params: Tree) -> State:
        params = zeros_for_shapes(params)
        if not (_trees.size(params) and (own := found(params))):
            return tx.init(params)
        if isinstance(own, jax.sharding.Mesh):  # `jit` finds its devices in the arrays
            params = jax.tree.map(functools.partial(_placed, own), params)
        state = jax.eval_shape(_automatic(tx.init, own, jax.P()), params)
        rows = row_specs(tx.init, params, state, axis, stacked)
        specs = _with_those_of(params, stacked, state, rows, own)
        return _automatic(tx.init, own, specs)(params)

    @functools.wraps(tx.update)
    def update(updates: Tree, state: State, params: Tree = None, **extra: Any) -> Any:
        params = differentiated(params, updates)
        if not (own := found(updates, state, params)):
            return tx.update(updates, state, params, **extra)
        like = updates if stacked else params
        if like is None:
            like = jax.tree.map(lambda a: jax.P(*_spec(a)[1:]), updates)
        # Only the arguments of `auto_axes` get its mesh, not the arrays of a closure.
        leaves, structure = jax.tree.flatten(extra)
        arrays = {i: a for i, a in enumerate(leaves) if isinstance(a, jax.Array)}

        def run(arrays: dict, *trees: Tree) -> Any:
            given = (arrays.get(i, leaf) for i, leaf in enumerate(leaves))
            return tx.update(*trees, **structure.unflatten(given))

        return keeping_specs(run, own, (like, state))(arrays, updates, state, params)

    return optax.GradientTransformationExtraArgs(init, update)


def zeros_for_shapes(params: Tree) -> Tree:
    """Replace each ``jax.ShapeDtypeStruct`` by zeros."""
    return jax.tree.map(
        lambda a: jnp.zeros_like(a) if isinstance(a, jax.ShapeDtypeStruct) else a,
        params,
    )


def differentiated(params: Tree, updates: Tree) -> Tree:
    """Put None where the updates have it, as for the functions in an equinox model."""

    def is_none(node: Any) -> bool:
        return node is None

    if params is None or not any(map(is_none, jax.tree.leaves(updates, is_none))):
        return params
    return jax.tree.map(
        lambda update, own: None if update is None else own,
        updates,
        params,
        is_leaf=is_none,
    )


def explicit_mesh(tree: Tree, given: Any = None) -> Any:
    """Return the mesh of the context, the arrays or the user, if it is explicit."""
    context = jax.sharding.get_abstract_mesh()
    arrays = (a for a in jax.tree.leaves(tree) if isinstance(a, jax.Array))
    shardings = (
        (jax.typeof(a) if isinstance(a, Tracer) else a).sharding for a in arrays
    )
    meshes = context, *(getattr(own, "mesh", None) for own in shardings), given
    mesh = next((mesh for mesh in meshes if mesh and not mesh.empty), context)
    return mesh if mesh.explicit_axes else None


def keeping_specs(f: Callable, mesh: Any, like: Tree) -> Callable:
    """Run f on automatic axes; its results are sharded like these arrays or specs."""
    specs = jax.tree.map(lambda a: a if isinstance(a, jax.P) else _spec(a), like)
    return _automatic(f, mesh, specs)


def _automatic(f: Callable, mesh: Any, specs: Tree) -> Callable:
    out = jax.tree.map(functools.partial(jax.NamedSharding, mesh), specs)
    run = jax.sharding.auto_axes(f, axes=mesh.explicit_axes, out_sharding=out)

    def call(*args: Tree) -> Tree:
        try:  # outside `jit`, JAX knows no devices for the automatic axes
            return (run if _trees.is_traced(args) else programs.jit(run))(*args)
        except (ValueError, NotImplementedError) as error:
            if "Explicit" in str(error):
                error.add_note(_CLOSURE)
            raise

    return call


def _placed(mesh: jax.sharding.Mesh, leaf: Any) -> jax.Array:
    return jax.device_put(leaf, jax.NamedSharding(mesh, _spec(leaf)))


def _spec(leaf: Any) -> jax.P:
    return jax.typeof(leaf).sharding.spec


def row_specs(
    init: Callable, params: Tree, state: State, axis: Any, stacked: bool
) -> Tree:
    """Return the specs of a state: what differs from one worker's has their rows.

    Args:
        init: of the transform.
        params: its argument.
        state: of all workers.
        axis: mesh axis of the workers.
        stacked: whether the parameters have a worker axis.
    """
    n = max((len(own.skipped) for own in _trees.senders(state)), default=1)
    params = nodes.one(params) if stacked else params
    shapes = jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape, a.dtype), params)
    start_alone = jax.shard_map(
        lambda params: init(params),
        mesh=jax.sharding.AbstractMesh((n,), (axis,)),
        in_specs=jax.P(),
        out_specs=jax.P(),
        check_vma=False,
    )
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
        one_worker = jax.eval_shape(start_alone, shapes)
    # The structures differ, e.g. in the traffic, which depends on the workers' number.
    own = dict(jax.tree.leaves_with_path(one_worker))
    return jax.tree.map_with_path(
        lambda path, a: jax.P() if a.shape == own[path].shape else jax.P(axis), state
    )


def _with_those_of(
    params: Tree, stacked: bool, state: State, rows: Tree, mesh: Any
) -> Tree:
    """Shard each array that has a parameter's path and shape like that parameter."""
    known = {
        (path, jnp.shape(a)[stacked:]): _spec(a)[stacked:]
        for path, a in jax.tree.leaves_with_path(params)
    }

    def spec(path: tuple, leaf: Any, row: jax.P) -> jax.P:
        names = ((path[k:], leaf.shape[len(row) :]) for k in range(len(path) + 1))
        own = next((known[name] for name in names if name in known), ())
        return jax.P(
            *(a if a in mesh.explicit_axes else None for a in row),
            *(None if set(row) & set(jax.tree.leaves(a)) else a for a in own),
        )

    return jax.tree.map_with_path(spec, state, rows)
