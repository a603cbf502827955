"""Communication between workers as a transform in an optax chain."""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypedDict

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax import nodes as node_axis
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._memory import needs_buckets
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import checked
from dbojax._tracing import cache as programs
from dbojax._transforms import absences
from dbojax._transforms.absences import leave_out
from dbojax._transforms.conventions import as_in_optax, row_specs
from dbojax._transforms.freezing import check_other_groups
from dbojax._transforms.meter import is_stacked
from dbojax._transforms.places import (
    ONE_PER_DEVICE,
    find_mesh,
    is_apart,
    numbers,
    own_key,
    unless_copied,
)
from dbojax._transforms.sides import Sides, with_sides
from dbojax._transforms.states import (
    for_nnx,
    is_placeholder,
    memory_like,
    register_with_flax,
    state_like,
)
from dbojax._transforms.strategy import moving
from dbojax.base import Channel, State, Strategy, Traffic, Tree, _static_traffic
from dbojax.channels._codec import ServerState
from dbojax.nodes.axis import is_mapped

_IN_A_METHOD = (
    "In a bilevel method, pass a plain optimizer instead. With "
    "`dbo.strategies.allreduce`, as in `personal` and `fg2u_plus`, it may also be "
    "`cd_adam_plus`, with any other transforms chained inside it."
)


class _CommunicateState(NamedTuple):
    """State of :func:`communicate`."""

    key: jax.Array  # (2,) uint32, data of the random key for the next exchange
    channel: State
    # (n,) int32, number of updates per worker that were not finite. It is negative
    # while a mask leaves out a worker with a control variate; see `_with_departed`.
    skipped: jax.Array
    traffic: Traffic  # static; one exchange of all workers


class _MappedState(NamedTuple):
    """`_CommunicateState` of one device under ``pmap``."""

    key: jax.Array
    channel: State
    skipped: jax.Array
    traffic: Traffic
    worker: jax.Array  # (1,) int32; see `unless_copied`


@_printing.as_call
def communicate(
    channel: Channel | Strategy,
    *,
    nodes: int | None = None,
    mesh: jax.sharding.Mesh | None = None,
    seed: int | jax.Array = 0,
    axis_name: str | None = "nodes",
    place: Place | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Exchange updates over a channel, as one transform in an optax chain.

    With a server channel, all workers share the parameters. ``update`` takes one update
    per worker, ``(n, ...)``, and returns their mean.

    For decentralized training, pass a strategy in place of the channel, such as
    :func:`~dbojax.strategies.gradient_tracking` with any optax optimizer. Each node has
    its own parameters, ``(n, ...)``, and the updates move them as the strategy does.
    It is the whole optimizer, so chain other transforms inside the strategy's: clipping
    or Adam in front of it or after it moves the solution, without a warning. Gradient
    tracking passes further keywords of ``update`` to its optimizer, as :func:`per_node`
    does; ``value`` is the only one that the optimizer may require.

    Over a gossip channel, ``update`` returns one mixed update per node; wrap the
    transforms that follow in :func:`per_node`. Nothing mixes the parameters, so on
    non-IID data they drift apart, and ``init`` gives a ``dbo.BiasWarning``.

    If one update is not finite, the mean is NaN, and ``skipped`` in the state counts
    it for that worker. The channel's state stays finite, so ``optax.apply_if_finite``
    around the transforms that follow can ignore such steps. Over a gossip channel, only
    that node's result is NaN. With a strategy, such an update counts as zero;
    ``skipped`` counts those, less one per 100 steps, and above ten the parameters
    become NaN. On a graph, ``mask=dbo.Participation(None, n)`` lifts that limit.

    Inside your own ``pmap`` or ``shard_map``, such an update voids the step on all
    devices, so a loss scaler may undo it on one. That takes four bytes in each step.
    The optimizers of :mod:`dbojax.optim` and strategies give NaN after 256 such steps
    in a row. A device that a ``mask`` leaves out voids nothing, and must not undo its
    step. With a server, eight more bytes check that, and the updates are otherwise NaN.
    If a ``mask`` names no worker, the updates are zero. Over a bare channel, the
    transforms that follow still run: they get those zeros, or NaN in a void step. An
    optimizer inside :func:`~dbojax.strategies.allreduce` skips both kinds of step.

    Biased compressors, e.g. ``top_k`` and ``sign``, need error feedback: use the
    channels ``ef14`` or ``ef21``. Without it, ``init`` gives a ``dbo.BiasWarning``.

    How to combine it with other transforms:

    - Clip the gradient of each worker with
      ``per_node(optax.clip_by_global_norm(1.0), nodes=n)`` before this transform.
      Without ``per_node``, it would clip the gradients of all workers jointly.
    - In ``optax.partition`` and ``optax.masked``, freeze the other parameters with
      :func:`dbojax.optim.frozen`. Other transforms would return the updates of all
      workers, and the parameters would get a worker axis.
    - ``optax.MultiSteps`` and ``optax.apply_if_finite`` around this transform do not
      work with a server channel. Average the gradients of several batches before
      ``update``.
    - ``optax.tree.map_params`` also maps the workers' memories, which have one more
      axis than the parameters, and no array of a strategy. For partition specs, use
      :func:`dbojax.optim.specs`.

    Args:
        channel: a channel, e.g. ``dbo.channels.ef21(compressor)``, or a strategy.
        nodes: number of workers; required with a server channel.
        mesh: from ``jax.make_mesh`` or ``dbo.mesh(n)``; required if the workers are on
            several devices, unless ``jax.set_mesh`` has set it. On explicit axes,
            ``update`` keeps the sharding of its state, so place a restored state like
            a new one. The transform cannot close over arrays of such a mesh. So put
            ``optax.inject_hyperparams`` around the inner optimizer only. If its
            learning rate is a JAX array, build that optimizer outside ``jax.set_mesh``.
        seed: seed of random compressors.
        axis_name: mesh axis of the workers; None if every device holds all workers.
            Inside your own ``jax.shard_map`` over this axis, pass the updates of one
            worker, ``(...)``, and set ``check_vma=False``. :func:`dbojax.optim.specs`
            returns the partition specs of the state. Inside ``jax.pmap``, also call
            ``init`` there. If you restore copies of one device's state, the memories
            of the channel restart; four bytes in each step tell the devices that.
        place: dictionary with ``nodes``, ``mesh``, ``seed`` and ``axis_name``; used by
            ``optax.inject_hyperparams``.

    Returns:
        An optax transform. ``update`` also takes ``key=``, a random key for this
        exchange, and with a server channel ``mask=dbo.participation(...)``. With
        ``mask=dbo.Participation(None, n)``, the mean is over the finite updates.

    Examples:
        >>> channel = dbo.channels.ef21(dbo.compressors.top_k(1))
        >>> tx = optax.chain(communicate(channel, nodes=4), optax.adam(1e-3))
        >>> params, gradients = jnp.ones(3), jnp.ones((4, 3))
        >>> updates, state = tx.update(gradients, tx.init(params), params)
        >>> updates.shape, state[0].traffic.message, state[0].traffic.down
        ((3,), 12, 24)

        Adam on a ring, where the nodes find the mean of their targets:

        >>> ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> adam = optax.adam(optax.cosine_decay_schedule(0.1, 300))
        >>> tracking = dbo.strategies.gradient_tracking(dbo.channels.exact(ring), adam)
        >>> tx = communicate(tracking, axis_name=None)
        >>> params, targets = jnp.zeros(4), jnp.arange(4.0)
        >>> state, update = tx.init(params), jax.jit(tx.update)
        >>> for _ in range(300):
        ...     updates, state = update(params - targets, state, params)
        ...     params = optax.apply_updates(params, updates)
        >>> params.round(3).tolist()
        [1.5, 1.5, 1.5, 1.5]
    """
    if place is None:
        place = Place(nodes=nodes, mesh=mesh, seed=seed, axis_name=axis_name)
    if isinstance(channel, Strategy):
        return moving(channel, **place)
    example = "dbo.channels.server()`, or a strategy such as `gradient_tracking(...)"
    _check.kind(channel, Channel, "communicate(channel)", example)
    shared = channel.kind == "server"

    def step(rows, state, finite, mask, key=None, serve=None, **extra):
        del extra
        key, state = next_key(state, key)
        options: dict[str, Any] = {}
        if shared:
            _check.takes_mask(channel, "communicate")
            rows, options["mask"] = leave_out(rows, finite, mask)
        else:  # the copies of gossip must stay finite
            _check.that(mask is None, "Only channels with a server take a `mask`.")
            rows = _trees.where(finite, rows, optax.tree.zeros_like(rows))
        if serve is not None:  # see `over_server`
            options["serve"] = _joined.on_trees(serve)
        received, memory, _ = channel.send(key, rows, state.channel, **options)
        received = (
            _trees.first(received) if shared else leave_out(received, finite, None)[0]
        )
        return received, state._replace(channel=memory)

    rule = functools.partial(pairings.of_updates, channel)
    own = channel._replace(init=checked(channel.init, rule))
    tx = for_users(door_of(own, place).transform(step), place, shared)
    return with_sides(tx, functools.partial(channel_sides, own, place))


def for_users(
    tx: optax.GradientTransformation, place: Place, shared: bool = True
) -> optax.GradientTransformationExtraArgs:
    """Let a transform take what those of optax take: NNX states and explicit meshes."""
    given: Any = place.get("place") or place  # `optax.inject_hyperparams` nests it
    name, mesh = given.get("axis_name", "nodes"), given.get("mesh")
    return as_in_optax(for_nnx(tx.init, tx.update), name, mesh, stacked=not shared)


class Door(NamedTuple):
    """What a transform does around its step: checks, the mesh, and joined vectors."""

    init: Callable[[Tree], Any]
    # `with opened(updates, state, params, mask) as (rows, finite, mask, state, void,
    # split)` checks and joins the arguments, and sets the mesh. With `as_trees=True`, a
    # large model and its state stay trees. See `counted`, `is_void` and `have_split`.
    opened: Callable[..., contextlib.AbstractContextManager]
    # Puts `step(rows, state, finite, mask, **extra) -> (updates, state)` into that
    # block. The outermost transform still needs `for_users`.
    transform: Callable[[Callable], optax.GradientTransformationExtraArgs]


def door_of(channel: Channel, place: Place) -> Door:
    """Return the door of a transform with the state of :func:`communicate`."""

    def start(key, zeros):
        memory = channel.init(zeros)
        traffic = jax.eval_shape(channel.exchange, key, zeros, memory)[2]
        return _CommunicateState(
            key=jax.random.key_data(key),
            channel=memory,
            skipped=jnp.array(0),
            traffic=_static_traffic(traffic),
        )

    def like(placeholder) -> Any:
        memory = memory_like(channel, placeholder)
        return state_like(_CommunicateState, channel=memory)

    shared, joins = channel.kind == "server", _joined.accepted(channel)
    return _door(start, like, shared, joins, **place)


def next_key(state: _CommunicateState, given: Any) -> tuple[Any, _CommunicateState]:
    """Return the key of an exchange, unless the user has given one, and the state."""
    following, drawn = jax.random.split(jax.random.wrap_key_data(state.key))
    state = state._replace(key=jax.random.key_data(following))
    return drawn if given is None else given, state


def channel_sides(channel: Channel, place: Place) -> Sides:
    """Return the sides of :func:`communicate`: a worker sends its gradient."""

    def key(params, t):  # what `next_key` draws after t earlier steps
        first = own_key(place.get("seed", 0), params)
        now = jax.lax.fori_loop(0, t, lambda _, key: jax.random.split(key)[0], first)
        return jax.random.split(now)[1]

    def work(gradient, like, params, state, channel_state):
        return optax.tree.cast_like(gradient(0, params), like), state, channel_state

    return Sides(place.get("nodes"), channel, key, lambda params: (params, ()), work)


class _FrozenState(NamedTuple):
    """State of a transform without parameters to train."""


class Place(TypedDict, total=False):
    """Keywords of :func:`communicate` that all optimizers take."""

    nodes: int | None
    mesh: jax.sharding.Mesh | None
    seed: int | jax.Array
    axis_name: str | None


def over_workers(
    start: Callable[[jax.Array, Tree], Any],
    step: Callable[..., tuple[Tree, Any]],
    like: Callable[[Any], Any],
    shared: bool = True,
    *,
    nodes: int | None = None,
    mesh: jax.sharding.Mesh | None = None,
    seed: int | jax.Array = 0,
    axis_name: str | None = "nodes",
    place: Place | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Return an optax transform, given functions of the updates of all workers.

    Args:
        start: ``(key, zeros) -> state``, with zeros like the stacked updates. The state
            is a named tuple with the fields ``skipped``, which is set here, and
            ``steps``, the number of updates.
        step: ``(rows, state, mask, **extra) -> (updates, state)``. Rows of workers that
            are left out are NaN.
        like: ``placeholder -> state``, for ``optax.tree.map_params``; see
            :func:`state_like`.
        shared: whether the workers share their parameters.
        nodes: this and the other keywords are those of :func:`communicate`.
        mesh: see ``nodes``.
        seed: see ``nodes``.
        axis_name: see ``nodes``.
        place: see ``nodes``.
    """

    def of_present(rows, state, finite, mask, **extra):
        rows, present = leave_out(rows, finite, mask)
        return step(rows, state, present, **extra)

    if place is None:
        place = Place(nodes=nodes, mesh=mesh, seed=seed, axis_name=axis_name)
    door = _door(start, like, shared, _joined.accepted(start, step), **place)
    return for_users(door.transform(of_present), place, shared)


def _door(
    start: Callable[[jax.Array, Tree], Any],
    like: Callable[[Any], Any],
    shared: bool,
    joins: bool,
    nodes: int | None = None,
    mesh: jax.sharding.Mesh | None = None,
    seed: int | jax.Array = 0,
    axis_name: str | None = "nodes",
    place: Place | None = None,
) -> Door:
    """Return a door; with ``joins``, the state and the rows are joined behind it."""
    if place is not None:
        return _door(start, like, shared, joins, **place)
    if "flax" in sys.modules:  # otherwise `init` imports it, which real clients skip
        register_with_flax()

    def joined(tree: Tree, axes: int) -> Tree:
        return _joined.join(tree, axes, large=True) if joins else tree

    def init(params) -> Any:
        register_with_flax()
        return like(params) if is_placeholder(params) else _joined.split(begin(params))

    @programs.initializer  # otherwise one device would hold the rows of all workers
    def begin(params):
        if not _trees.size(params):
            return _FrozenState()
        _trees.floating(params, "params")
        with node_axis.along(axis_name, find_mesh(axis_name, mesh, params)):
            apart = is_apart(axis_name)
            zeros = _zeros(
                joined(params, 0 if shared or apart else 1), nodes, shared, apart
            )
            state = start(own_key(seed, params), zeros)
            # Computed from `zeros`, the counter lies on the mesh. A constant would not,
            # and `update` would be compiled a second time.
            finite = node_axis.vmap(_trees.finite)(zeros)
            state = state._replace(skipped=jnp.int32(~finite))
            may_copy = apart and shared and isinstance(state, _CommunicateState)
            if may_copy and jax.tree.leaves(state.channel):
                return _MappedState(**state._asdict(), worker=numbers(finite))
            return state

    @contextlib.contextmanager
    def opened(
        updates: Tree, state: State, params: Tree, mask: Any, as_trees: bool = False
    ) -> Iterator[tuple[Tree, jax.Array, Any, State, Any, Any]]:
        updates, params = jax.tree.map(jnp.asarray, (updates, params))
        apart = is_apart(axis_name)
        _check_updates(updates, params, state, shared, apart)
        placement = find_mesh(axis_name, mesh, updates, params, state)
        with node_axis.along(axis_name, placement):
            trees = updates if params is None else optax.tree.cast_like(updates, params)
            trees = _trees.as_row(trees) if apart else trees
            rows = joined(trees, 1)
            form = _fitting(state, start, rows, updates)
            if isinstance(state, _MappedState):
                first = functools.partial(_without_variates, state.channel)
                worker, memory = unless_copied(
                    state.worker, axis_name, state.channel, first
                )
                state = state._replace(worker=worker, channel=memory)
            if not as_trees or rows is trees or not needs_buckets(node_axis.one(rows)):
                finite = node_axis.vmap(_trees.finite)(rows)
                state = _joined.like(form, state)
            else:
                finite, rows = node_axis.vmap(_is_finite)(trees), trees
            void = absences.is_void(finite, mask, axis_name)
            clock = state.key[0] if hasattr(state, "key") else state.steps
            split = absences.have_split(clock, finite, mask, axis_name)
            yield *_with_departed(rows, finite, mask, state, void), void, split

    def transform(step: Callable) -> optax.GradientTransformationExtraArgs:
        def update(updates, state, params=None, *, mask=None, **extra) -> Any:
            updates, apart = jax.tree.map(jnp.asarray, updates), is_apart(axis_name)
            if not state and not _trees.size(updates):
                return _trees.first(updates) if shared and not apart else updates, state
            with opened(updates, state, params, mask) as given:
                rows, finite, mask, state, void, split = given
                out, new = step(rows, state, finite, mask, **extra)
                lost = optax.tree.full_like(out, jnp.nan)
                out, state = absences.unless_void(void, (out, new), (lost, state))
                out = absences.unless_empty(mask, out, optax.tree.zeros_like(out))
                out = absences.nan_if(split, out)
                out = _trees.first(out) if apart and not shared else out
                return _joined.split((out, state))

        return optax.GradientTransformationExtraArgs(init, update)

    return Door(init, opened, transform)


def _with_departed(
    rows: Tree, finite: jax.Array, mask: Any, state: Any, void: Any
) -> tuple:
    """Return the arguments with stand-ins for the workers that have left.

    The new ``skipped`` counts the steps of an absence downward from zero.
    """
    skipped = jnp.maximum(state.skipped, 0) + ~finite
    mean = absences.mean_variate(state)
    if absences.names_workers(mask) and jax.tree.leaves(mean):
        chosen = node_axis.present(mask.mask, finite)
        skipped = jnp.where(chosen, skipped, jnp.minimum(state.skipped, 0) - 1)
    counting = absences.with_stand_ins(rows, finite, mask, -skipped, mean)
    skipped = absences.only_failures(void, skipped, state.skipped)
    return *counting, state._replace(skipped=skipped)


def _without_variates(memory: State) -> State:
    """Return a server channel's state with its first control variates and residuals."""

    def is_server(node: Any) -> bool:
        return isinstance(node, ServerState)

    return jax.tree.map(
        lambda a: optax.tree.zeros_like(a) if is_server(a) else a,
        memory,
        is_leaf=is_server,
    )


def _is_finite(update: Tree) -> jax.Array:
    """Return `_trees.finite` in few kernels, without a copy of the large leaves."""
    leaves = jax.tree.leaves(update)
    small = _joined.join([a for a in leaves if not needs_buckets(a)], large=True)
    parts = small, *filter(needs_buckets, leaves)
    return jnp.stack(list(map(_trees.finite, parts))).all()


def _zeros(params, nodes, shared, apart):
    """Return zeros like the stacked updates; in `shard_map` those of one worker."""
    zeros = node_axis.zeros(params)
    if apart:
        zeros = jax.tree.map(lambda a: a[None], zeros)
    elif shared:
        _check.that(
            nodes is not None,
            f"Give the number of workers, e.g. `nodes=8`. {_IN_A_METHOD}",
        )
        zeros = node_axis.replicate(zeros, nodes)
    return node_axis.on_blocks(lambda rows: rows)(zeros)


def _check_updates(updates, params, state, shared, apart):
    """Check that there is one update for each worker of the state."""
    _check.that(state and _trees.size(updates), _misfit(state, updates))
    _check.that(
        params is None or jax.tree.structure(params) == jax.tree.structure(updates),
        "`params` must have the tree structure of the gradients. With "
        "`optax.lookahead`, pass this optimizer to it as `fast_optimizer`.",
    )
    n = len(state.skipped)
    _check.that(
        not apart or n == 1,
        f"Each device got the state of {n} workers. {ONE_PER_DEVICE}",
    )
    if apart or not shared:
        return
    check_other_groups(updates, params)
    shapes = _shapes(params)
    one = shapes[0] if shapes else ()
    _check.that(
        shapes != _shapes(updates),
        f"The optimizer needs one update per worker, {(n, *one)}; got {one}. "
        "Write `jax.vmap(jax.grad(loss), (None, 0))(params, batch)`. Average the "
        "gradients of several batches on each worker: `optax.MultiSteps` around "
        f"this optimizer is not supported. {_IN_A_METHOD}",
    )


def _fitting(state, start, rows, updates):
    """Return the shapes of a state in the form of the rows, if it fits them."""
    wanted = jax.eval_shape(start, jax.random.key(0), rows)
    wanted = wanted._replace(skipped=state.skipped)
    if isinstance(state, _MappedState):
        wanted = _MappedState(*wanted, worker=state.worker)
    same = _own_shapes(_joined.split(wanted)) == _own_shapes(state)
    advice = _misfit(state, updates)
    if same and getattr(state, "traffic", None) != getattr(wanted, "traffic", None):
        advice = (
            "The state counts other bytes. If it is of another compressor, continue "
            f"with `dbo.migrate(state, tx.init(params))`. Otherwise: {advice}"
        )
    if is_mapped():
        advice = f"{ONE_PER_DEVICE} Otherwise: {advice}"
    _check.that(same and _joined.fits(wanted, state), advice)
    return wanted


def _own_shapes(state: State) -> list[tuple[int, ...]]:
    """Return the shapes of a state without those of a server, which may have rows."""
    parts = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, ServerState))
    return _shapes([a.workers if isinstance(a, ServerState) else a for a in parts])


def _misfit(state, updates):
    """Return the message for a state and updates that do not fit each other."""
    n = len(state.skipped) if state else 0
    return (
        f"The state of {n} workers does not fit updates with shapes {_shapes(updates)},"
        " or their dtypes. `nodes` must be the length of the updates' first axis. Pass "
        "`params` to `update`. Give `optax.partition` and `optax.masked` a tree of "
        "labels, since a function would get the updates of all workers."
    )


def _shapes(tree):
    return list(map(jnp.shape, jax.tree.leaves(tree)))


def specs(
    tx: optax.GradientTransformation, params: Tree, axis_name: str = "nodes"
) -> Tree:
    """Return the partition specs of the state, for your own ``jax.shard_map``.

    Call ``tx.init(params)`` outside of ``jax.shard_map``: inside, it returns the state
    of one worker, and a checkpoint would lack the states of the others.

    Args:
        tx: a chain with :func:`communicate` over a server channel or with a strategy,
            or an optimizer of this module.
        params: as ``init`` gets them; shapes and dtypes are enough. Between processes
            or with ``chunks=True``, ``tx`` then needs its ``mesh``.
        axis_name: mesh axis of the workers.

    Returns:
        A tree like ``tx.init(params)``. If each worker has its own parameters, pass
        them to ``update`` without their axis of length 1, and the state as it arrives.
        With a gossip channel in :func:`communicate`, call ``init`` inside, and return
        ``jax.tree.map(lambda a: a[None], state)`` with ``jax.P(axis_name)``.

    Examples:
        >>> mesh, params = dbo.mesh(8), jnp.zeros(3)
        >>> tx = dbo.optim.ef21_sgdm(0.1, dbo.compressors.top_k(1), nodes=8, mesh=mesh)
        >>> split = specs(tx, params)
        >>> def step(params, state, target):  # of one worker
        ...     updates, state = tx.update(params - target[0], state, params)
        ...     return optax.apply_updates(params, updates), state
        >>> step = jax.jit(jax.shard_map(
        ...     step, mesh=mesh, in_specs=(jax.P(), split, jax.P("nodes")),
        ...     out_specs=(jax.P(), split), check_vma=False))
        >>> params, state = step(params, tx.init(params), jnp.ones((8, 3)))

        Restore a checkpoint to the same devices with
        ``orbax.checkpoint.args.StandardRestore(like)``:

        >>> shardings = jax.tree.map(lambda spec: jax.NamedSharding(mesh, spec), split)
        >>> like = jax.device_put(tx.init(params), shardings)
    """
    all_workers = jax.eval_shape(tx.init, params)  # which may depend on their mesh
    return row_specs(tx.init, params, all_workers, axis_name, is_stacked(all_workers))


def frozen() -> optax.GradientTransformation:
    """Freeze parameters next to :func:`communicate`, without sending anything.

    Use it in ``optax.partition`` instead of ``optax.set_to_zero``, which would return
    zeros for all workers, ``(n, ...)``. This transform returns zeros like the shared
    parameters.

    Examples:
        >>> tx = frozen()
        >>> tx.update(jnp.ones((4, 2)), tx.init(jnp.ones(2)), jnp.ones(2))[0].tolist()
        [0.0, 0.0]
    """

    def update(updates, state, params=None) -> Any:
        del updates
        return jax.tree.map(jnp.zeros_like, params), state

    return optax.GradientTransformation(lambda params: _FrozenState(), update)
