"""The border between functions that take joined variables and those that take trees."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _trees
from dbojax._helpers._staging import staged, stages
from dbojax._helpers._traits import declare, declared
from dbojax._joined.variables import (
    holds_joined,
    is_joined,
    join,
    laid_out,
    layout_of,
    like,
    shapes,
    split,
)
from dbojax._pairings import rules as pairings
from dbojax.base import Algorithm, Oracle, State, Tree


def marked[T](component: T, *parts: Any) -> T:
    """Declare that a component takes joined variables, provided that its parts do.

    A component is a function, or a tuple with functions. Whatever a user replaces or
    wraps loses the mark.
    """
    if accepted(*parts):
        for function in _functions(component):
            if not accepted(function):
                declare(function, flattened=True)
    return component


def accepted(*components: Any) -> bool:
    """Return whether all these components take joined variables."""
    functions = (f for component in components for f in _functions(component))
    return all(declared(f).flattened for f in functions)


def _functions(component: Any) -> list[Callable]:
    """Return a function, or the first two of a contract and a compressor's shortcut."""
    if not isinstance(component, tuple):
        return [component]
    return [*component[:2], *filter(None, [getattr(component, "roundtrip", None)])]


def on_trees(f: Callable[[Tree], Tree]) -> Callable[[Tree], Tree]:
    """Adapt a function from one node's tree to a tree of the same structure."""

    def adapted(v: Tree) -> Tree:
        if not is_joined(v):
            return f(v)
        result = f(split(v))
        shapes = tuple(map(jnp.shape, jax.tree.leaves(result)))
        return laid_out(v.layout._replace(shapes=shapes), result)

    return f if accepted(f) else marked(adapted)


def transform(tx: optax.GradientTransformation) -> Any:
    """Adapt an optax transform, whose state then holds trees."""
    check = pairings.checker(functools.partial(pairings.of_optimizer, tx))

    def init(params: Tree) -> State:
        if all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(params)):
            check(shapes(params), 1, _trees.is_traced(params))  # no placeholder
        return tx.init(split(params))

    def update(updates: Tree, state: State, params: Tree = None, **extra: Any) -> Any:
        own = optax.with_extra_args_support(tx)
        steps, state = own.update(split(updates), state, split(params), **extra)
        return _like_at_node(updates, steps), state

    if accepted(tx):
        return tx
    return marked(optax.GradientTransformationExtraArgs(init, update))


def oracle(given: Oracle) -> Oracle:
    """Adapt an oracle, whose memory then holds trees."""

    def init(x: Tree, y: Tree) -> tuple[Tree, State]:
        z, memory = given.init(*split((x, y)))
        is_like_y = is_joined(y) and layout_of(z, 0) == y.layout
        return like(y, z) if is_like_y else z, memory

    def directions(key, x, y, z, memory, batch, **shared):
        found, memory = given.directions(
            key, *split((x, y, z)), memory, batch, **shared
        )
        return tuple(map(_like_at_node, (x, y, z), found, strict=True)), memory

    if accepted(given):
        return given
    return marked(given._replace(init=init, directions=directions))


def _like_at_node(v: Tree, change: Tree) -> Tree:
    """Join a change of v, whose leaves only need to broadcast against those of v."""
    if not is_joined(v):
        return change
    structure, sizes, _ = v.layout
    leaves = map(jnp.broadcast_to, structure.flatten_up_to(change), sizes, strict=True)
    return like(v, structure.unflatten(leaves))


def algorithm(
    init: Callable,
    step: Callable,
    checked: Callable = _trees.start,
    large: bool = False,
    fitted: Callable[[State, State], State] = lambda template, state: template,
) -> Algorithm:
    """Return a method on trees, given functions that also take joined variables.

    Its functions return the form that they get. So a loop can call `joined_state`
    once, instead of joining and splitting in each step. ``checked`` returns the
    user's x and y as arrays, and ``large`` is that of `join`. If states have several
    forms, ``fitted`` returns the shapes of a first state in the form of a given one.
    """

    def begin(x: Tree, y: Tree) -> State:
        return init(join(x, 1, large), join(y, 1, large))

    def joined(state: State) -> State:
        x, y = getattr(state, "x", ()), getattr(state, "y", ())
        if holds_joined((x, y)) or not (
            layout_of(x, 1, large) or layout_of(y, 1, large)
        ):
            return state
        template = fitted(jax.eval_shape(lambda x, y: begin(x, y), x, y), state)
        # `step` says what is wrong with a state that does not fit.
        return like(template, state) if fits(template, state) else state

    def init_trees(x: Tree, y: Tree) -> State:
        if holds_joined((x, y)):
            return init(x, y)
        return split(begin(*checked(x, y)))

    @staged
    def step_trees(key: jax.Array, state: State, batch: Tree, *mask: Any, **named: Any):
        new, metrics = yield from stages(
            step, key, joined(state), batch, *mask, **named
        )
        return new if holds_joined(state) else split(new), metrics

    vars(step_trees)["__signature__"] = inspect.signature(step)
    declare(step_trees, joined_state=joined)
    return Algorithm(init_trees, step_trees)


def fits(template: State, state: State) -> bool:
    """Return whether a state has the structure and shapes of the split template.

    Either may have one more leading axis, as a server's state in chunks does.
    """
    ours, structure = jax.tree.flatten(split(template))
    leaves, other = jax.tree.flatten(state)
    return structure == other and all(
        a.shape in (shape, shape[1:]) or a.shape[1:] == shape
        for a, shape in zip(ours, map(np.shape, leaves), strict=True)
    )


def joined_state(step: Callable, state: State) -> State:
    """Return a state in the form in which ``step`` computes."""
    joined = declared(step).joined_state
    return state if joined is None else joined(state)
