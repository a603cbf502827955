"""The rounds of a `Phase`, for methods whose state is a `BilevelState`."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from dbojax import _joined, nodes
from dbojax._compose import tie as _tie
from dbojax._helpers import _check, _trees
from dbojax._helpers._staging import Stages, finish, staged, stages, together
from dbojax._helpers._traits import declared
from dbojax._strategies.parts import is_common
from dbojax.base import (
    InnerBatches,
    Participation,
    Problem,
    State,
    Traffic,
    Tree,
    Variables,
    by_level,
    has_lower,
)
from dbojax.hypergradients._common import check_objective
from dbojax.nodes import _participants
from dbojax.nodes._summaries import sketch
from dbojax.nodes.axis import repeated
from dbojax.oracles import Estimated


def at_all_nodes(local: Callable, common: Sequence[str]) -> Callable:
    """Map a node's function, e.g. its directions, over stacked arguments.

    Variables that are ``common`` to all nodes enter once. So whatever depends on them
    alone is computed once, and the nodes' products with them are one product.
    """

    def at_device(inputs: tuple, keywords: dict[str, Tree]) -> Tree:
        keys, *variables, memory, batch = inputs
        own: dict[str, Tree] = dict(zip(Variables._fields, variables, strict=True))
        shared = {name: jax.tree.map(lambda a: a[0], own.pop(name)) for name in common}

        def at_node(key, own, memory, batch, keywords):
            x, y, z = map((own | shared).get, Variables._fields)
            return local(key, x, y, z, memory, batch, **keywords)

        return _trees.by_row(at_node, keys, own, memory, batch, keywords)

    return nodes.on_blocks(at_device)


@staged
def run_phase(
    directions: Callable,
    phase: Any,
    key: jax.Array,
    state: State,
    batch: Tree,
    mask: Participation | None,
    tie: Any = None,
    is_measured: bool = True,
) -> Stages[tuple[State, Traffic, Tree]]:
    """Run all rounds of a phase.

    Return the state, the traffic of one round, and the ``direction`` of `measured`
    (None if the phase does not move x).
    """
    if phase.restart:
        fresh = {name: _restarted(state.strategies[name]) for name in phase.moves}
        state = state._replace(strategies=state.strategies | fresh)
    inner = None
    if isinstance(batch, InnerBatches):
        # An estimator of hypergradients gives the inner batches to its own solver.
        if phase.times == 1 and Estimated.within(state.memory):
            batch = by_node(batch)
            return (yield from _round(directions, phase, key, state, batch, mask, tie))
        inner = jax.tree.map(lambda leaf: leaf[: phase.times], batch.inner)
        batch = batch.outer
    if phase.times == 1:
        return (yield from _round(directions, phase, key, state, batch, mask, tie))

    def one_round(state, per_round):
        key, samples = per_round
        samples = batch if samples is None else samples
        one = _round(directions, phase, key, state, samples, mask, tie)
        state, traffic, along = finish(one)
        if along is None or not is_measured:  # the mean would cross the links
            return state, (traffic, None)
        return state, (traffic, _trees.norm(nodes.node_mean(sketch(along))))

    keys = jax.random.split(key, phase.times)
    state, (traffic, norms) = jax.lax.scan(one_round, state, (keys, inner))
    if norms is None:
        return state, traffic, None
    return state, traffic, repeated(state.y, value=norms[-1])


def by_node(batch: InnerBatches) -> InnerBatches:
    """Move the node axis of inner batches to axis 0, so that `vmap` maps over it."""
    inner = jax.tree.map(lambda leaf: jnp.moveaxis(leaf, 1, 0), batch.inner)
    return batch._replace(inner=inner)


def _round(directions, phase, key, state, batch, mask, tie):
    """Compute directions at the current point and move all variables of the phase."""
    key_oracle, *key_moves = numbered_keys(key, 1 + len(phase.moves))
    along, of_all, memory = _directions(
        directions, phase, key_oracle, state, batch, mask
    )
    masked = {} if mask is None else {"mask": mask}  # not every strategy takes one
    moved = {}
    strategies = dict(state.strategies)
    traffic = Traffic()
    results = yield from together(
        stages(s.update, key, getattr(state, n), along[n], strategies[n], **masked)
        for (n, s), key in zip(phase.moves.items(), key_moves, strict=True)
    )
    for name, result in zip(phase.moves, results, strict=True):
        moved[name], strategies[name], sent = result
        traffic |= sent  # all variables of a phase share their packets
    if "y" in moved:
        moved["y"] = _tie.moved(tie, moved["y"], state.y, state.z)
    state = state._replace(memory=memory, strategies=strategies, **moved)
    return state, traffic, of_all["x"] if "x" in phase.moves else None


def _directions(
    directions: Callable,
    phase: Any,
    key: jax.Array,
    state: State,
    batch: Tree,
    mask: Participation | None,
) -> tuple[dict[str, Tree], dict[str, Tree], State]:
    """Return the directions for the strategies and for the metrics, and the memory."""
    keys, point = nodes.keys(key, state.y), (state.x, state.y, state.z)

    def work(memory, keys, point, batch):
        keywords = {}
        if len(state.shared):
            keywords["shared"] = jnp.broadcast_to(state.shared[0], len(keys))
        found, memory = directions((keys, *point, memory, batch), keywords)
        return dict(zip(Variables._fields, found, strict=True)), memory

    if is_personal(phase):
        along, memory = _participants.at_present(
            work, mask, state.memory, keys, point, batch
        )
        return along, along, memory
    along, memory, at_all = _participants.with_all(
        work, mask, state.memory, keys, point, batch
    )
    of_all = at_all()  # a user's strategy may move absent nodes
    unknown = {n: of_all[n] for n, own in phase.moves.items() if not is_common(own)}
    return along | unknown, of_all, memory


def is_personal(phase: Any) -> bool:
    """Return whether x moves beside a y that goes out of date at absent nodes."""
    return phase.x is not None and declared(getattr(phase.y, "update", None)).local


def numbered_keys(key: jax.Array, count: int) -> list[jax.Array]:
    """Return keys that do not depend on how many follow them."""
    return [jax.random.fold_in(key, index) for index in range(count)]


def _restarted(memory: State) -> State:
    """Reset the trackers of a strategy, and of those that it wraps, to zero."""

    def names(part: State) -> set[str]:
        return {"tracker", "direction"} & set(getattr(part, "_fields", ()))

    def tracks(part: State) -> bool:
        return part is not memory and len(names(part)) == 2

    new = jax.tree.map(
        lambda a: _restarted(a) if tracks(a) else a, memory, is_leaf=tracks
    )
    zeros = {name: nodes.zeros(getattr(new, name)) for name in names(new)}
    return new._replace(**zeros) if zeros else new


def delayed(queue: jax.Array, newest: jax.Array, step: jax.Array) -> jax.Array:
    """Append to a queue whose first row is in use; step 0 fills all its rows."""
    newest = newest.astype(queue.dtype)  # float64 may have been enabled since `init`
    return jnp.where(
        step == 0, newest[None], jnp.concatenate([queue[1:], newest[None]])
    )


def check_batch(problem: Problem, state: State, batch: Tree, rounds: int = 1) -> None:
    """Check that a batch fits the nodes, the objectives and the longest phase."""
    n = _check.stacked(state.y, "y")
    outer = batch
    if isinstance(batch, InnerBatches):
        _check.stacked(batch.inner, "batch.inner", n, axis=1)
        got = min((len(leaf) for leaf in jax.tree.leaves(batch.inner)), default=rounds)
        if got < rounds:
            raise ValueError(
                f"`InnerBatches.inner` needs a batch for each of {rounds} rounds on "
                f"axis 0; got {got}. Use "
                f"`dbo.data.samplers.fresh_rounds(sampler, {rounds})`."
            )
        outer = batch.outer
    _check.stacked(outer, "batch", n)
    upper, lower = by_level(outer)
    is_estimated = Estimated.within(getattr(state, "memory", ()))
    if outer is not batch and is_estimated:
        # The inner solver of the estimator gets the inner batches.
        lower = by_level(nodes.one(batch.inner))[1]
    x, y = _joined.split(nodes.one((state.x, state.y)))
    check_objective(problem.upper, "upper", x, y, nodes.one(upper))
    if has_lower(problem):
        check_objective(problem.lower, "lower", x, y, nodes.one(lower))
    else:
        message = "This method needs `problem.lower`; `personal` and `fg2u` do without."
        _check.that(is_estimated, message)
