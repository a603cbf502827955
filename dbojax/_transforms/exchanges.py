"""The exchanges of ``local_updates``: when a fragment is sent, and how it is used."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import nodes as node_axis
from dbojax._helpers import _check, _trees
from dbojax._transforms import absences
from dbojax._transforms.absences import counted, leave_out, unless_empty, unless_void
from dbojax._transforms.places import dense_mean
from dbojax._transforms.workers import map_workers
from dbojax.base import Channel, Tree
from dbojax.channels import _corrections


class Rule(NamedTuple):
    """Options of the exchanges."""

    channel: Channel
    outer: optax.GradientTransformationExtraArgs
    every: int
    delay: int
    keep: float
    keep_unsent: float
    samples: np.ndarray | None  # (n,) of each worker; None: all count the same
    corrects: bool = False  # with control variates, whose state wraps the channel's
    unforced: Any = None  # for these: stacked parameters -> `_drift.unforced` of each


class _Outer(NamedTuple):
    """The part of the state that an exchange of one fragment changes."""

    anchor: Tree
    optimizer: Any  # state of `outer`
    channel: Any


class _Fragment(NamedTuple):
    """A group of leaves that are sent together."""

    number: int
    of: int  # number of fragments
    labels: Tree  # for each leaf, the number of its fragment

    def take(self, tree: Tree) -> Tree:
        """Return the tree with None in place of the leaves of other fragments."""
        return jax.tree.map(
            lambda label, leaf: leaf if label == self.number else None,
            self.labels,
            tree,
        )


def split(params, fragments):
    """Return the fragments that have at least one leaf.

    A number of fragments splits the leaves, in their order, into groups of about the
    same size.
    """
    leaves, structure = jax.tree.flatten(params)
    if isinstance(fragments, int):
        sizes = np.array([leaf.size for leaf in leaves])
        middles = np.cumsum(sizes) - sizes / 2
        labels, count = fragments * middles // sizes.sum(), fragments
    else:
        labels = jax.tree.leaves(fragments)
        count = 1 + max(labels)
    tree = structure.unflatten(map(int, labels))
    return [_Fragment(f, count, tree) for f in sorted(set(jax.tree.leaves(tree)))]


def _joined(parts):
    """Undo `_Fragment.take`, given the trees of all fragments."""

    def present(*leaves):
        return next((leaf for leaf in leaves if leaf is not None), None)

    return jax.tree.map(present, *parts, is_leaf=lambda leaf: leaf is None)


def outer_step(rule, parts, state, params, updates, mask, sync, void):
    """Send the fragments that are due, and use the results that are due."""
    updates = optax.tree.cast_like(updates, _trees.wide_shapes(params))
    done, surplus, failures = [], state.surplus, state.failures
    for i, part in enumerate(parts):
        values, change = part.take(params), part.take(updates)
        held = _Outer(part.take(state.anchor), state.outer[i], state.channel[i])
        send_now = _is_due(rule, part, state.step, sync)
        if send_now is not False:
            send_now = unless_void(void, send_now, False)
        key = exchange_key(jax.random.wrap_key_data(state.key), state.step, i)
        record, missed = absences.attended(failures, mask)
        broken = absences.is_broken(state.failures)
        exchange = functools.partial(
            _exchange, rule, key, mask, broken, missed // len(parts)
        )
        held = _when(send_now, exchange, held, optax.apply_updates(values, change))
        held = _keep_placed(rule, held, len(state.skipped))
        failures = jnp.where(send_now, record, failures)
        beyond = jnp.float32(send_now) - (state.step % state.every == 0)
        beyond = unless_void(void, beyond, 0)
        surplus += beyond * (_trees.size(values) / _trees.size(params))
        sent = jnp.where(send_now, state.step, state.sent[i])
        use_now = send_now
        if rule.delay:
            use_now = unless_void(void, sent + rule.delay == state.step, False)
        use = functools.partial(_use, rule)
        unsent = held.channel.workers if rule.keep_unsent else ()
        change = _when(use_now, use, (change, unsent), values, held.anchor)
        change, unsent = _on_workers(change)
        if rule.keep_unsent:
            held = held._replace(channel=held.channel._replace(workers=unsent))
        done.append((change, *held, sent))
    updates, anchor, outer, memory, sent = zip(*done, strict=True)
    return _joined(updates), state._replace(
        anchor=_joined(anchor),
        outer=outer,
        channel=memory,
        sent=jnp.stack(sent),
        surplus=surplus,
        failures=failures,
    )


def exchange_key(key, step, fragment):
    """Return the key with which a fragment is sent after this step."""
    return jax.random.fold_in(jax.random.fold_in(key, step), fragment)


def _is_due(rule, part, step, sync):
    """Return whether a fragment is sent now; a Python bool if ``sync`` decides."""
    if sync is None:
        turn = (part.number + 1) * rule.every // part.of
        return step % rule.every == turn % rule.every
    whole = isinstance(sync, bool | np.bool_)
    _check.that(
        whole or (isinstance(sync, int | np.integer) and 0 <= sync < part.of),
        f"`sync` must be True, False or a fragment below {part.of}, known when the "
        f"program is traced: `jax.jit(step, static_argnames='sync')`; got {sync}.",
    )
    return bool(sync if whole else sync == part.number)


def _when(due, f, value, *others):
    """Return ``f(value, *others)`` if it is due, else ``value``."""
    if isinstance(due, bool):
        return f(value, *others) if due else value
    return jax.lax.cond(due, f, lambda value, *others: value, value, *others)


def _on_workers(tree):
    """Keep the row of each worker on its device.

    XLA does not know where the results of a condition lie, and would gather all rows.
    """
    return jax.tree.map(node_axis.on_blocks(lambda rows: rows), tree)


def _keep_placed(rule, held, n):
    """Apply `_on_workers` to what has rows: anchor, and states of outer and channel."""
    if rule.channel.kind == "server" and not rule.corrects:
        channel = map_workers(lambda own: _on_workers(own.rows), held.channel)
        return held._replace(channel=channel)
    placed = functools.partial(
        jax.tree.map, lambda a: _on_workers(a) if a.shape[:1] == (n,) else a
    )
    return (
        held._replace(channel=placed(held.channel)) if rule.corrects else placed(held)
    )


def _exchange(rule, key, mask, broken, missed, held, params):
    """Exchange the changes of the parameters, and apply ``outer`` to the anchor."""
    anchor, outer, memory = held
    wide = optax.tree.cast_like(params, _trees.wide_shapes(params))
    # A worker that has stopped learning must not pass for one that has converged.
    weighs = True if rule.samples is None else own_samples(rule, params) > 0
    if rule.channel.kind == "server" or not absences.tolerates_failures(mask):
        wide, _ = leave_out(wide, ~(weighs & broken), None)
    if rule.channel.kind == "server":
        change = _trees.difference(as_held(anchor, params), wide)
        if rule.corrects:
            message = _corrections.message(memory, change, rule.unforced(params))
            stand_ins = _corrections.stand_ins(memory, message)
        else:
            message, stand_ins = change, absences.mean_variate(memory)
        finite = node_axis.vmap(_trees.finite)(change)
        message, finite, mask = absences.with_stand_ins(
            message, finite, mask, missed, stand_ins
        )
        mean_of = functools.partial(_server_mean, rule, key, finite, mask, message)
        if rule.corrects:
            sums, kept = mean_of(memory.channel)
            gradient, memory = _corrections.received(
                memory._replace(channel=kept),
                message[0],
                sums,
                counted(finite, mask)[0],
            )
            common = unless_empty(mask, memory.common, held.channel.common)
            memory = memory._replace(common=common)
        else:
            gradient, memory = mean_of(memory)
    else:
        mixed, memory, _ = rule.channel.send(key, wide, memory)
        gradient = _trees.difference(anchor, mixed)
    updates, outer = rule.outer.update(gradient, outer, anchor)
    moved = optax.apply_updates(anchor, updates), outer
    anchor, outer = unless_empty(mask, moved, (anchor, held.optimizer))
    return _Outer(anchor, outer, memory)


def _server_mean(
    rule: Rule, key: jax.Array, finite: jax.Array, mask: Any, rows: Tree, memory: Any
) -> tuple[Tree, Any]:
    """Return the weighted mean of the workers that count, and the channel's state."""
    if rule.samples is None:
        rows, present = leave_out(rows, finite, mask)
    else:
        both = rows, own_samples(rule, rows)
        (rows, own), present = leave_out(both, finite, mask)
        # With control variates, a weight must not depend on who else is present.
        usual = rule.samples.mean() if rule.corrects else dense_mean(own, present)[0]
        # If only workers without samples take part, their mean change is zero.
        weights = jnp.where(own == 0, 0, own / usual)
        rows = node_axis.scale(weights, rows)
    mean, memory, _ = rule.channel.send(key, rows, memory, mask=present)
    return _trees.first(mean), memory


def own_samples(rule, rows):
    """Return the numbers of samples of the workers in ``rows``."""
    n = node_axis.count(rows)
    got = len(rule.samples)
    _check.that(got == n, f"`samples` needs {n} numbers, one per worker; got {got}.")
    return node_axis.own(rule.samples, rows)


def _use(rule, change, params, anchor):
    """Return the updates that move the workers to the anchor.

    With ``keep_unsent`` they add what they did not send, and forget it in their buffer:
    their next change contains it.
    """
    updates, unsent = change
    if rule.keep_unsent:
        anchor = with_unsent(rule, jax.tree.map(lambda a: a[None], anchor), unsent)

    def move(a, p, u):
        target = a if rule.keep == 0 else rule.keep * (p + u) + (1 - rule.keep) * a
        return _trees.difference(target, p)

    updates = jax.tree.map(move, as_held(anchor, params), params, updates)
    return updates, jax.tree.map(jnp.zeros_like, unsent)


def with_unsent(rule, anchor, unsent):
    """Add the fraction ``keep_unsent`` of the unsent changes to the anchor."""
    return jax.tree.map(lambda a, m: a + rule.keep_unsent * m, anchor, unsent)


def as_held(anchor, params):
    """Return the anchor for all workers, rounded to the dtypes of their parameters."""

    def rounded(a, p):
        a = a if a.ndim == p.ndim else a[None]
        if a.dtype == p.dtype:
            return a
        # Without the barrier, XLA would remove the conversion there and back.
        return jax.lax.optimization_barrier(a.astype(p.dtype)).astype(a.dtype)

    return jax.tree.map(rounded, anchor, params)
