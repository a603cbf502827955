"""A strategy, such as gradient tracking, as an optax transform."""

import contextlib
import inspect
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax import nodes as node_axis
from dbojax._helpers import _check, _trees
from dbojax._strategies.parts import has_replicas
from dbojax._tracing import cache as programs
from dbojax._transforms import absences
from dbojax._transforms.conventions import as_in_optax
from dbojax._transforms.places import (
    ONE_PER_DEVICE,
    check_copies,
    find_mesh,
    is_apart,
    numbers,
    own_key,
    unless_copied,
)
from dbojax._transforms.states import is_placeholder, register_with_flax, state_like
from dbojax.base import Participation, State, Strategy, Traffic, Tree, _static_traffic
from dbojax.channels.gossip import leaves_apart

_NAME = "`communicate(strategy)`"
_STACK = (
    "Write `params = dbo.replicate(params, n)` and "
    "`jax.vmap(jax.grad(loss))(params, batch)`."
)
_UNSTACK = "A device holds one node here, so pass both without the node axis."


class _StrategyState(NamedTuple):
    """State of :func:`communicate` with a strategy."""

    step: jax.Array  # (), int32, number of updates
    key: jax.Array  # (2,) uint32, data of a random key
    strategy: State
    skipped: jax.Array  # (n,) int32, each node's record of `failures` and absences
    traffic: Traffic  # static; one update of all nodes


class _MappedStrategyState(NamedTuple):
    """`_StrategyState` of one device under ``pmap``."""

    step: jax.Array
    key: jax.Array
    strategy: State
    skipped: jax.Array
    traffic: Traffic
    worker: jax.Array  # (1,) int32; see `unless_copied`


def moving(
    strategy: Strategy,
    nodes: int | None = None,
    mesh: jax.sharding.Mesh | None = None,
    seed: int | jax.Array = 0,
    axis_name: str | None = "nodes",
) -> optax.GradientTransformationExtraArgs:
    """Return the transform whose updates move the parameters as the strategy does."""
    register_with_flax()
    has_server = has_replicas(strategy)
    arguments = inspect.signature(strategy.update).parameters.values()
    takes_extra = not has_server and any(a.kind == a.VAR_KEYWORD for a in arguments)

    @contextlib.contextmanager
    def along(*trees: Tree) -> Iterator[None]:
        placement = find_mesh(axis_name, mesh, *trees)
        with node_axis.along(axis_name, placement), leaves_apart():
            yield

    def rows(tree: Tree, n: int | None) -> Tree:
        if is_apart(axis_name):
            _check.that(n == 1, ONE_PER_DEVICE)
            tree = _trees.as_row(tree)
        check_copies(_NAME, tree, n)
        return _joined.join(tree, 1) if _joined.accepted(strategy) else tree

    def init(params: Tree) -> Any:
        if is_placeholder(params):
            return state_like(_StrategyState)
        if has_server and not is_apart(axis_name):
            node_axis.common(params)
        return begin(params)

    @programs.initializer
    def begin(params: Tree) -> State:
        with along(params):
            n = 1 if is_apart(axis_name) else nodes
            v, key = rows(_trees.floating(params, "params"), n), own_key(seed, params)
            v = node_axis.on_blocks(lambda rows: rows)(v)
            memory = strategy.init(v)
            loss = {"value": 0.0} if takes_extra else {}  # some optimizers need it
            traffic = jax.eval_shape(strategy.update, key, v, v, memory, **loss)[2]
            finite = node_axis.vmap(_trees.finite)(node_axis.zeros(v))
            state = _StrategyState(
                jnp.int32(0),
                jax.random.key_data(key),
                _joined.split(memory),
                jnp.int32(~finite),
                _static_traffic(traffic),
            )
            if is_apart(axis_name):
                return _MappedStrategyState(*state, worker=numbers(finite))
            return state

    def update(
        updates: Tree,
        state: Any,
        params: Tree = None,
        *,
        mask: Any = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> Any:
        _check.that(params is not None, "Write `tx.update(gradients, state, params)`.")
        is_patient = not has_server and absences.tolerates_failures(mask)
        if mask is not None and has_server:
            _check.kind(mask, Participation, "mask", "dbo.participation(key, n, count)")
        extra = extra if takes_extra else {}
        if key is None:
            key = jax.random.fold_in(jax.random.wrap_key_data(state.key), state.step)
        updates, params = jax.tree.map(jnp.asarray, (updates, params))
        own, given = (jax.tree.map(jnp.shape, tree) for tree in (params, updates))
        _check.that(
            own == given,
            f"{_NAME} needs each node's parameters and gradient, in equal shapes; got "
            f"{own} and {given}. {_UNSTACK if is_apart(axis_name) else _STACK}",
        )
        with along(params, updates, state):
            n, updates = len(state.skipped), optax.tree.cast_like(updates, params)
            v, directions = rows(params, n), rows(updates, n)
            finite = node_axis.vmap(_trees.finite)(directions)
            record = absences.without_void_steps(state.skipped)
            skipped = absences.failures(record, finite, state.step)
            is_broken = absences.is_broken(skipped)
            void = absences.is_void(finite | is_broken, mask, axis_name)
            split = has_server and absences.have_split(
                state.step, finite, mask, axis_name
            )
            filler = jnp.where(is_broken, 0 if is_patient else jnp.nan, 0)
            fillers = node_axis.scale(filler, node_axis.zeros(directions))
            directions = _trees.where(finite, directions, fillers)
            memory = _joined.like(jax.eval_shape(strategy.init, v), state.strategy)
            if isinstance(state, _MappedStrategyState):
                worker, memory = unless_copied(
                    state.worker, axis_name, memory, lambda: strategy.init(v)
                )
                state = state._replace(worker=worker)
            if has_server:
                if mask is not None and mask.mask is None:
                    mask = Participation(node_axis.gather(finite), mask.count)
                skipped, missed = absences.attended(skipped, mask)
                directions, _, mask = absences.with_stand_ins(
                    directions, finite, mask, missed, absences.mean_variate(memory)
                )
                extra = {} if mask is None else {"mask": mask}
            moved, new, _ = strategy.update(key, v, directions, memory, **extra)
            after, before = (moved, new), (v, memory)
            after = absences.unless_empty(mask, after, before)
            moved, memory = absences.unless_void(void, after, before)
            changes, memory = _joined.split((optax.tree.sub(moved, v), memory))
            step = optax.safe_increment(state.step)
            step = absences.unless_void(void, step, state.step)
            skipped = absences.only_failures(void, skipped, record)
            skipped, stalls = absences.with_void_steps(void, skipped, state.skipped)
            changes = absences.nan_if(split | stalls, changes)
            state = state._replace(step=step, strategy=memory, skipped=skipped)
            return _trees.first(changes) if is_apart(axis_name) else changes, state

    tx = optax.GradientTransformationExtraArgs(init, update)
    return as_in_optax(tx, axis_name, mesh, stacked=True)
