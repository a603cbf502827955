"""Local training on each worker, with an exchange every few steps."""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax import nodes as node_axis
from dbojax._helpers import _check, _printing, _trees, _warnings
from dbojax._helpers._traits import declared
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import optimizer_states
from dbojax._tracing import cache as programs
from dbojax._tracing.in_place import if_unlikely
from dbojax._transforms import absences
from dbojax._transforms import exchanges as _exchanges
from dbojax._transforms.conventions import as_in_optax
from dbojax._transforms.corrections import like_params, unforced
from dbojax._transforms.inner import inner_step, inner_steps
from dbojax._transforms.per_node import per_node
from dbojax._transforms.places import (
    check_copies,
    dense_mean,
    find_mesh,
    is_apart,
    numbers,
    unless_copied,
)
from dbojax._transforms.sides import Sides, with_sides
from dbojax._transforms.states import (
    is_placeholder,
    memory_like,
    register_with_flax,
    state_like,
)
from dbojax._transforms.workers import _LocalState
from dbojax.base import BiasWarning, Channel, Traffic, Tree
from dbojax.channels import _corrections, _momentum
from dbojax.channels._links import with_leaves_apart
from dbojax.channels.server import ErrorFeedback
from dbojax.nodes._summaries import is_remote, unless_equal
from dbojax.nodes.axis import first, is_mapped

# Without error feedback, messages this many times shorter than the changes lose much:
# those of one bit per number, and the largest few percent of the entries.
_FORGETFUL = 25
_NAME = "`local_updates`"


@_printing.as_call
def local_updates(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    channel: Channel,
    every: int,
    *,
    fragments: int | Tree = 1,
    delay: int = 0,
    keep: float = 0.0,
    keep_unsent: float = 0.0,
    nodes: int | None = None,
    seed: int | jax.Array = 0,
    mesh: jax.sharding.Mesh | None = None,
    axis_name: str | None = "nodes",
    samples: Sequence[float] | np.ndarray | jax.Array | None = None,
    control_variates: bool = False,
) -> optax.GradientTransformationExtraArgs:
    r"""Train on each worker, and exchange compressed changes every few steps (DiLoCo).

    Each worker i has its own parameters :math:`\theta_i`, and applies ``inner`` to its
    own gradient in every step. In every H-th step, the workers also exchange the change
    since the last exchange. ``outer`` applies it to the anchor :math:`\varphi`, the
    parameters on which the workers agreed last, and they continue from the new anchor:

    .. math::
        \varphi \leftarrow \varphi + \mathrm{outer}(G), \quad
        G = \mathrm{channel}(\varphi - \theta_i), \quad \theta_i \leftarrow \varphi

    Over a graph, each worker has its own anchor, and
    :math:`G_i = \varphi_i - \mathrm{channel}(\theta)_i`. On non-IID data, an ``inner``
    Adam converges to a wrong point, however often the workers exchange. With
    ``every=1`` on a graph, ``init`` gives a ``dbo.BiasWarning``, since
    :func:`communicate` with gradient tracking does the same without that bias.

    The first ``update`` takes the anchor from its parameters, whose rows must be equal.
    So you may load weights after ``init``. If you replace them later, e.g. to merge an
    adapter, call ``init`` again. The next exchange would otherwise take the difference
    for progress, and ``outer`` would move the model by it.

    A worker skips steps in which its gradient is not finite; ``skipped`` in the state
    counts them. Above ten, less one per 100 steps, the next exchange gives NaN, unless
    a ``mask`` leaves that worker out. On a graph, ``mask=dbo.Participation(None, n)``
    lifts that limit. A real client is absent from a round that ends with over ten such
    steps, or has no other.

    Inside your own ``pmap`` or ``shard_map``, all workers skip such a step, so a loss
    scaler may undo it on one device. That takes eight bytes in each step, unless you
    pass ``sync=False``. Over 256 such steps in a row give NaN. So does an exchange with
    a server that a device undoes while a ``mask`` leaves it out; that takes eight more.

    An ``inner`` Adam or Muon erases a weight in a worker's loss. Weight the workers
    with ``samples``, or learn weights with :func:`dbojax.algorithms.source_weighting`.

    ``server()`` is an all-reduce, which needs no further host. Batch statistics are not
    exchanged, so give the trained model their mean. Return one loss for each worker
    from your step, since their mean would be sent in every step. With error feedback
    and a decaying learning rate, give the channel ``decay=0.95``, because old residuals
    are in units of the old rate. Its ``per_sender=True`` helps if the workers send the
    same entries, as on text, and can diverge otherwise.

    Unlike Flower's clients, workers keep their optimizer's state between rounds. Weight
    them by ``samples``, not by ``dbo.shards(by_size=True)``, which scales the local
    steps instead of the mean.

    To average the gradients of k batches per step, pass
    ``inner=optax.MultiSteps(tx, k).gradient_transformation()``. ``optax.MultiSteps``
    around this transform gives the same parameters, but exchanges k times as often.

    Args:
        inner: optimizer of each worker, e.g. ``optax.adamw(1e-3)``. To clip gradients
            by their norm, chain the clipping here.
        outer: optimizer of the anchor, e.g. ``optax.sgd(1.0)``, which averages the
            parameters.
        channel: e.g. ``dbo.channels.server()``. Directed graphs are not supported.
            Biased compressors, e.g. ``top_k``, need error feedback:
            ``dbo.channels.ef14(compressor)``.
        every: H, number of steps from one exchange to the next.
        fragments: number of groups of leaves that are sent at different steps; or a
            tree like the parameters of one worker, with the number of each leaf's
            group.
        delay: number of steps from an exchange to the use of its result, less than
            ``every``.
        keep: fraction in [0, 1) of its own parameters that a worker keeps when it takes
            over the anchor.
        keep_unsent: fraction in [0, 1] of its unsent changes that a worker keeps in its
            parameters, instead of in the buffer of ``dbo.channels.ef14``. With very
            strong compression this lowers the loss: try 0.95.
        nodes: number of workers; required if all parameters start at zero. Their rows
            could otherwise be those of a single model.
        seed: seed of random compressors.
        mesh: ``dbo.mesh(n)``; required if the workers are on several devices.
        axis_name: mesh axis of the workers; None if every device holds all workers.
            Inside your own ``jax.shard_map`` over this axis, call ``init`` and
            ``update`` with the parameters of one worker, and set ``check_vma=False``.
        samples: number of samples of each worker, (n,). Their changes then count in
            proportion, as in federated averaging; by default all count the same. A
            worker without samples has weight 0. Needs a channel with a server, and
            sends one number more.
        control_variates: correct each worker's gradients by an estimate of their
            difference from the mean gradient, as SCAFFOLD does. Workers with non-IID
            data then converge to the minimum of the mean loss. A message has two more
            numbers for each leaf and a count, and a worker two more copies of the
            parameters. The channel must lose nothing: use an uncompressed ``server()``,
            or ``ef14`` without ``decay``, ``per_sender`` and ``chunks``. Control
            variates do not run on real clients, and cannot be combined with
            ``fragments``, ``delay``, ``keep`` and ``keep_unsent``.

    Returns:
        An optax transform on stacked parameters, ``(n, ...)``. In its state, ``anchor``
        is the trained model, and ``traffic`` has the bytes of one exchange of all
        workers, also under a ``mask``.

        The updates are at least float32, so that workers with bfloat16 parameters all
        round to the same anchor. ``optax.apply_updates`` keeps the dtype of the
        parameters. ``equinox.apply_updates`` does not: cast its result back.

        ``update`` has these extra arguments:

        - ``sync``: False sends nothing, True sends all fragments, and an integer
          sends that fragment. By default, the number of the step decides. A program
          with ``sync=False`` has no communication. Under a ``vmap`` over training runs,
          pass it, or every step pays for an exchange.
        - ``mask=dbo.participation(...)``: workers that take part in the exchange. The
          others are not counted in the mean, and continue from the new anchor. If
          nobody takes part, the anchor stays.
        - Arguments of ``inner``, e.g. ``value=`` for ``optax.polyak_sgd``. Arrays with
          n rows, such as the losses of the workers, are split. All others are shared.

    Raises:
        ValueError: if an argument is out of range, or the parameters have no worker
            axis.

    Examples:
        >>> tx = local_updates(
        ...     optax.sgd(0.5), optax.sgd(1.0), dbo.channels.server(), every=5, nodes=2)
        >>> params, targets = jnp.zeros((2, 1)), jnp.array([[1.0], [3.0]])
        >>> state = tx.init(params)
        >>> for _ in range(20):
        ...     updates, state = tx.update(params - targets, state, params)
        ...     params = optax.apply_updates(params, updates)
        >>> bool(jnp.allclose(params, 2.0)), state.traffic.message == params[0].nbytes
        (True, True)

        Set a learning rate by hand, for all workers or one for each:

        >>> by_hand = optax.inject_hyperparams(optax.sgd)(learning_rate=0.5)
        >>> tx = local_updates(
        ...     by_hand, optax.sgd(1.0), dbo.channels.server(), every=5, nodes=2)
        >>> state = optax.tree.set(tx.init(params), learning_rate=0.25)
        >>> tx.update(jnp.ones((2, 1)), state, params)[0].tolist()
        [[-0.25], [-0.25]]

    References:
        McMahan et al. (2017), arXiv:1602.05629, federated averaging; Douillard et al.
        (2023), arXiv:2311.08105, DiLoCo; (2025), arXiv:2501.18512, its fragments.
        Karimireddy et al. (2020), arXiv:1910.06378, SCAFFOLD's control variates.
    """
    _check_settings(channel, every, fragments, delay, keep, keep_unsent)
    if samples is not None:
        samples = _checked_samples(samples, channel)
    if control_variates:
        _check.that(
            fragments == 1 and not (delay or keep or keep_unsent),
            "`control_variates` cannot be used with `fragments`, `delay`, `keep` or "
            "`keep_unsent`.",
        )
    register_with_flax()
    inner = optax.with_extra_args_support(inner)
    outer = optax.with_extra_args_support(outer)
    if channel.kind != "server":
        outer = per_node(outer)
    channel = with_leaves_apart(channel)
    rule = _exchanges.Rule(channel, outer, every, delay, keep, keep_unsent, samples)
    if control_variates:
        rule = rule._replace(
            channel=_corrections.channel_of(channel, "control_variates"), corrects=True
        )

    judge = pairings.checker(
        functools.partial(pairings.of_local_updates, channel, inner)
    )

    def along(*trees):
        return node_axis.along(axis_name, find_mesh(axis_name, mesh, trees))

    def rows(tree):
        """Add the worker axis inside the user's `shard_map`."""
        return jax.tree.map(lambda a: a[None], tree) if is_apart(axis_name) else tree

    def init(params):
        if is_placeholder(params):
            return _like(inner, rule, fragments, params)
        if not is_apart(axis_name):
            _check_start(params, nodes)
        return tx.init(params)

    @programs.initializer
    def begin(params):
        params = rows(_trees.floating(params, "params"))
        with along(params):
            check_copies(_NAME, params)
            if every == 1:  # otherwise the bias is the known price of local steps
                judge(node_axis.one(params), node_axis.count(params), True)
            parts = _exchanges.split(params, fragments)
            return _start(inner, rule, jax.random.key(seed), parts, params)

    def update(updates, state, params=None, *, mask=None, sync=None, **extra) -> Any:
        _check.that(params is not None, "Write `tx.update(gradients, state, params)`.")
        with along(params, updates, state):
            if state.every is None:  # an earlier pickle
                state = state._replace(**_counters(every, state.skipped))
            params, gradients = rows(params), rows(updates)
            check_copies(_NAME, (params, gradients), len(state.skipped))
            void, split, record = False, False, state.failures
            if is_apart(axis_name) and sync is not False:
                state, void, split = _agreed(rule, state, gradients, mask, axis_name)
            # A program with `sync` sends only what it names.
            state = _anchored(rule, state, params, may_send=sync is None)
            # Inside `shard_map`, the extra arguments are those of one worker.
            n = None if is_apart(axis_name) else len(state.skipped)
            step = functools.partial(inner_steps, inner, extra, n, void)
            if rule.corrects:
                step = functools.partial(_corrected, step)
            changes, state = step(gradients, state, params)
            parts = _exchanges.split(params, fragments)
            idle = functools.partial(unforced, inner, extra, n, state.inner)
            own = rule._replace(unforced=idle)
            changes, state = _exchanges.outer_step(
                own, parts, state, params, changes, mask, sync, void
            )
            if not is_apart(axis_name):
                return changes, state
            record, stalls = absences.with_void_steps(void, state.failures, record)
            changes = absences.nan_if(split | stalls, changes)
            state = state._replace(failures=record)
            # Error feedback forgets copied residuals, but control variates do not.
            forgets = isinstance(channel, ErrorFeedback) and not rule.corrects
            if sync is not False and not forgets and jax.tree.leaves(state.channel):
                moved = optax.tree.add(params, changes)
                state = _after_exchange(rule, axis_name, parts, state, moved)
            return _trees.first(changes), state

    unchecked = optax.GradientTransformation(lambda params: begin(params), update)
    tx = as_in_optax(unchecked, axis_name, mesh, stacked=True)
    sides = functools.partial(_sides, inner, rule, fragments, nodes, seed)
    return with_sides(tx._replace(init=init), sides)


def _agreed(
    rule: _exchanges.Rule, state: _LocalState, gradients: Tree, mask: Any, axis: Any
) -> tuple[_LocalState, jax.Array, jax.Array | bool]:
    """Return the state with the devices' common step, `is_void` and `have_split`.

    A device that has undone a step would otherwise miss the others' exchanges.
    """
    finite = node_axis.vmap(_trees.finite)(gradients)
    failed = absences.has_failed(finite | absences.is_broken(state.failures), mask)
    step, void = jax.lax.pmax(jnp.stack([state.step, jnp.int32(failed)]), axis)
    has_server = rule.channel.kind == "server"
    split = has_server and absences.have_split(state.sent.max(), finite, mask, axis)
    record = absences.without_void_steps(state.failures)
    return state._replace(step=step, failures=record), void > 0, split


def _anchored(
    rule: _exchanges.Rule, state: _LocalState, params: Tree, may_send: bool
) -> _LocalState:
    """Take the anchor again in the first step: weights may be loaded after `init`."""

    def precise(anchor: jax.Array, held: jax.Array, own: jax.Array) -> jax.Array:
        # Parameters in half precision may be the rounded anchor, whose digits stay.
        return jnp.where(held == own, anchor.reshape(held.shape), own)

    def taken(anchor: Tree) -> Tree:
        is_silent = rule.channel.kind == "server" and not may_send
        own = _trees.as_row(first(params)) if is_silent else params  # all are equal
        held = _exchanges.as_held(anchor, own)
        rows = jax.tree.map(precise, anchor, held, _trees.wide(own))
        new = _trees.first(rows) if is_silent else _anchor(rule, rows)
        return optax.tree.cast_like(new, anchor)

    if not may_send:
        return state._replace(anchor=if_unlikely(state.step == 0, taken, state.anchor))
    # `wire` cannot count the messages of a loop.
    anchor = jax.lax.cond(state.step == 0, taken, lambda same: same, state.anchor)
    return state._replace(anchor=anchor)


def _anchor(rule: _exchanges.Rule, params: Tree) -> Tree:
    """Return the anchor of the workers' first parameters."""
    wide = _trees.wide(params)
    if rule.channel.kind != "server":
        return wide
    return unless_equal(node_axis.mean, first, wide)


def _after_exchange(
    rule: _exchanges.Rule, axis: Any, parts: list, state: _LocalState, params: Tree
) -> _LocalState:
    """Apply `unless_copied`, but only in a step that communicates anyway."""

    def start() -> tuple:
        return _start(optax.identity(), rule, jax.random.key(0), parts, params).channel

    own = state.worker, state.channel
    worker, memory = jax.lax.cond(
        state.sent.max() == state.step,
        lambda: unless_copied(state.worker, axis, state.channel, start),
        lambda: own,
    )
    return state._replace(worker=worker, channel=memory)


def _corrected(
    step: Callable, gradients: Tree, state: _LocalState, params: Tree
) -> tuple[Tree, _LocalState]:
    """Take the workers' inner ``step`` along their corrected gradients."""
    gradients = _corrections.corrected(state.channel[0], gradients)
    changes, new = step(gradients, state, params)
    taken = (new.skipped == state.skipped) & (new.step != state.step)
    memory = _corrections.after_step(state.channel[0], gradients, taken)
    return changes, new._replace(channel=(memory,))


def _sides(inner, rule, fragments, nodes, seed) -> Sides:
    """Return the sides of :func:`local_updates`; a round has ``every`` steps."""
    _check.that(
        fragments == 1
        and not (rule.delay or rule.keep or rule.corrects)
        and rule.samples is None,
        "On separate clients, `local_updates` does not support `fragments`, `delay`, "
        "`keep`, `samples` and `control_variates`.",
    )

    def key(params, t):
        del params
        return _exchanges.exchange_key(jax.random.key(seed), (t + 1) * rule.every, 0)

    def update(rows, gradient, state, params):
        del rows
        return inner.update(gradient, state, params)

    def work(gradient, like, anchor, state, channel_state):
        def step(number, carry):
            params, state, failures = carry
            updates, state, finite = inner_step(
                update, (), gradient(number, params), state, params
            )
            failures = jnp.where(finite, 0, failures + 1)
            return optax.apply_updates(params, updates), state, failures

        params = anchor
        if rule.keep_unsent:
            params = _exchanges.with_unsent(rule, anchor, channel_state)
            channel_state = jax.tree.map(jnp.zeros_like, channel_state)
        params = optax.tree.cast_like(params, like)
        params, state, failures = jax.lax.fori_loop(
            0, rule.every, step, (params, state, 0)
        )
        change = _trees.difference(
            _exchanges.as_held(anchor, params), _trees.widened(params)
        )
        is_stuck = failures >= min(rule.every, absences.PATIENCE + 1)
        change = jax.tree.map(lambda a: jnp.where(is_stuck, jnp.nan, a), change)
        return change, state, channel_state

    def init(params):
        return _trees.wide(params), inner.init(params)

    return Sides(nodes, rule.channel, key, init, work, (rule.outer,))


def _start(inner, rule, key, parts, params):
    """Return the state before the first step, for stacked parameters."""
    wide, shared = _trees.wide(params), rule.channel.kind == "server"
    anchor = _anchor(rule, params)
    # Workers send differences to the anchor to a server, which are zero at first. To
    # their neighbors they send parameters.
    known = node_axis.zeros(wide) if shared else wide
    memories, traffic = [], Traffic()
    keeps_whole = shared and is_remote(wide) and not (rule.corrects or is_mapped())
    for part in parts:
        values = part.take(known)
        corrections = _corrections.first(values) if rule.corrects else None
        values = _corrections.message(corrections, values) if corrections else values
        # A worker may be lost, so none holds only a chunk of the server's state.
        with node_axis.along(None) if keeps_whole else contextlib.nullcontext():
            memory = _momentum.refuse(rule.channel.init(values), "`local_updates`")
        sent = jax.eval_shape(rule.channel.exchange, key, values, memory)[2]
        _warn_of_losses(rule.channel, values, memory, sent)
        memories.append(corrections._replace(channel=memory) if corrections else memory)
        if rule.samples is not None and not rule.corrects:
            own = _exchanges.own_samples(rule, params)
            sent |= jax.eval_shape(dense_mean, own)[1]
        traffic += sent
    finite = node_axis.vmap(_trees.finite)(node_axis.zeros(wide))
    return _LocalState(
        step=jnp.int32(0),
        inner=optimizer_states(inner, params),
        anchor=anchor,
        outer=tuple(rule.outer.init(part.take(anchor)) for part in parts),
        channel=tuple(memories),
        sent=jnp.full(len(parts), -rule.every, jnp.int32),
        key=jax.random.key_data(key),
        skipped=jnp.int32(~finite),
        traffic=traffic,
        **_counters(rule.every, jnp.int32(~finite)),
    )


def _counters(every: int, skipped: jax.Array) -> dict[str, jax.Array]:
    """Return the first values of the last fields of the state."""
    return {
        "failures": node_axis.zeros(skipped),
        "worker": numbers(skipped),
        "every": jnp.int32(every),
        "surplus": jnp.float32(0),
    }


def _warn_of_losses(channel, values, memory, traffic):
    """Warn if a server gets a small part of the changes, and the rest is forgotten."""
    whole = _trees.nbytes(node_axis.one(values))
    if channel.kind != "server" or jax.tree.leaves(memory):
        return
    if traffic.message < whole / _FORGETFUL:
        _warnings.warn(
            f"Each message holds {100 * traffic.message / whole:.2g} % of the bytes of "
            "the changes, and the workers forget the rest. Write "
            "`dbo.channels.ef14(compressor)`, which adds it to the next message.",
            BiasWarning,
        )


def _like(inner, rule, fragments, placeholder) -> Any:
    """Return the state that `optax.tree.map_params` compares with; see `state_like`."""
    count = fragments
    if not isinstance(fragments, int):
        count = len(set(jax.tree.leaves(fragments)))
    like = like_params if rule.corrects else memory_like
    return state_like(
        _LocalState,
        inner=inner.init(placeholder),
        anchor=placeholder,
        outer=(rule.outer.init(placeholder),) * count,
        channel=(like(rule.channel, placeholder),) * count,
    )


def _check_start(params, n):
    """Check that the rows are copies of one model, and not its own rows."""
    leaves = jax.tree.leaves(params)
    if n is not None:
        check_copies(_NAME, params, n)
    unknown = Tracer | jax.ShapeDtypeStruct
    if any(isinstance(leaf, unknown) or not np.ndim(leaf) for leaf in leaves):
        return
    unequal = jax.jit(
        lambda leaves: jnp.array([(a.min(0) != a.max(0)).any() for a in leaves])
    )
    with jax.ensure_compile_time_eval():  # `jit` may close over a concrete start
        differ, nonzero = bool(unequal(leaves).any()), any(map(jnp.any, leaves))
    _check.that(
        not differ,
        "`local_updates` starts from one copy of the parameters per worker, all equal; "
        "got rows that differ. Write `dbo.replicate(params, n)` for n workers.",
    )
    _check.that(
        n is not None or nonzero,
        "All parameters are zero, so their rows may be those of one model. Give the "
        "number of workers: `local_updates(..., nodes=n)`.",
    )


def _check_settings(channel, every, fragments, delay, keep, keep_unsent):
    """Check the options of the exchanges."""
    _check.kind(channel, Channel, "channel", "dbo.channels.ef14(compressor)")
    _check.that(
        channel.kind != "directed",
        "`local_updates` needs symmetric weights: over a directed graph the workers "
        "would not agree. Write `dbo.topology.metropolis(a + a.T)`.",
    )
    _check.that(
        not declared(channel.exchange).shares_state,
        "`local_updates` can lose workers, so each needs the server's whole state. "
        "Omit `chunks=True` from a channel with error feedback.",
    )
    _check.count(every, "every", "steps")
    numbers = list(range(fragments)) if isinstance(fragments, int) else fragments
    used = set(jax.tree.leaves(numbers))
    needs = "`local_updates` needs"
    _check.that(
        0 <= delay < every,
        f"{needs} 0 <= delay < every, got delay={delay}, every={every}.",
    )
    _check.that(0 <= keep < 1, f"{needs} 0 <= keep < 1, got keep={keep}.")
    _check.that(
        0 <= keep_unsent <= 1, f"{needs} 0 <= keep_unsent <= 1, got {keep_unsent}."
    )
    _check.that(
        keep_unsent == 0 or isinstance(channel, ErrorFeedback),
        "`keep_unsent` needs a channel whose workers remember what they did not send: "
        "`dbo.channels.ef14(compressor)`.",
    )
    _check.that(
        used and used <= set(range(every)),
        f"{needs} 1 to `every` fragments with numbers from 0, got "
        f"fragments={fragments}, every={every}.",
    )


def _checked_samples(samples, channel):
    """Return the numbers of samples as an array."""
    samples = jnp.asarray(samples, float)
    good = samples.ndim == 1 and bool(((samples >= 0) & jnp.isfinite(samples)).all())
    message = "`samples` needs one number >= 0 per worker, not all 0"
    _check.that(good and samples.any(), f"{message}; got {samples}.")
    _check.that(channel.kind == "server", "Only channels with a server take `samples`.")
    return np.asarray(samples)  # under `jax.set_mesh`, an array would have its mesh
