"""The server's optimizer on a mesh, where each worker runs it for one chunk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax import nodes
from dbojax._tracing.entrywise import is_entrywise
from dbojax.base import State, Tree
from dbojax.nodes import axis
from dbojax.nodes._served import MOMENTS


def _parameters(state: State) -> list[tuple | None]:
    """Return for each leaf of a state the path of its parameter, if it is a moment."""

    def after_moment(path: tuple) -> tuple | None:
        names = (getattr(key, "name", None) for key in path)
        return next((path[i + 1 :] for i, n in enumerate(names) if n in MOMENTS), None)

    return [after_moment(path) for path, _ in jax.tree.leaves_with_path(state)]


def _mapped(of_moment: Callable, of_other: Callable, state: State) -> State:
    leaves, structure = jax.tree.flatten(state)
    return structure.unflatten(
        of_other(leaf) if path is None else of_moment(path, leaf)
        for path, leaf in zip(_parameters(state), leaves, strict=True)
    )


def fits(optimizer: optax.GradientTransformation, params: Tree, **extra: Any) -> bool:
    """Return whether an optimizer treats each entry by itself, and has only moments.

    Other states that follow the gradients, such as averaged parameters, are there to
    be read, so they must stay whole.
    """
    like = jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape, a.dtype), params)
    shapes = {path: a.shape for path, a in jax.tree.leaves_with_path(like)}
    state = jax.eval_shape(optimizer.init, like)
    paths = _parameters(state)
    for path, leaf in zip(paths, jax.tree.leaves(state), strict=True):
        if path is not None and shapes.get(path) != leaf.shape:
            return False
    try:
        program = jax.make_jaxpr(lambda *a: optimizer.update(*a, **extra))
        jaxpr = program(like, state, like).jaxpr
    except (
        Exception
    ):  # it needs further arguments, or its update will say what is wrong
        return False
    return is_entrywise(jaxpr, [*shapes, *paths, *shapes], [*shapes, *paths])


def with_rows(state: State, stacked: Tree) -> State:
    """Give each worker of a stacked tree its own moments."""
    rows = iter(axis.repeated(stacked, value=_moments(state)))
    return _mapped(lambda path, leaf: next(rows), lambda leaf: leaf, state)


def _moments(state: State) -> list[jax.Array]:
    pairs = zip(_parameters(state), jax.tree.leaves(state), strict=True)
    return [leaf for path, leaf in pairs if path is not None]


def confined(optimizer: Any, own: Tree) -> optax.GradientTransformationExtraArgs:
    """Return an optimizer whose moments are zero where ``own`` is."""
    masks = dict(jax.tree.leaves_with_path(own))

    def update(*args: Tree, **extra: Any) -> Any:
        steps, state = optimizer.update(*args, **extra)
        return steps, _mapped(
            lambda path, a: jnp.where(masks[path], a, 0), lambda a: a, state
        )

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def at_workers(update: Callable, state: State, *stacked: Tree) -> tuple[Tree, State]:
    """Call ``update(state, *rows)`` at each worker, with its row of the moments."""

    def at_worker(moments: list[jax.Array], *rows: Tree) -> tuple[Tree, State]:
        own = iter(moments)
        return update(_mapped(lambda path, a: next(own), lambda a: a, state), *rows)

    steps, new = nodes.vmap(at_worker)(_moments(state), *stacked)
    return steps, _mapped(lambda path, a: a, axis.first, new)
