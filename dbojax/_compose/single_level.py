"""An optax optimizer as a method that trains y at a fixed x."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import channels, nodes
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, solving
from dbojax._helpers._traits import declare, for_clients
from dbojax._rounds.protocols import checked_clients, of_exchange, with_ending
from dbojax._transforms.communicate import communicate
from dbojax._transforms.protocol import of_sides
from dbojax._transforms.sides import chain, sides_of
from dbojax.base import (
    Algorithm,
    Calls,
    InnerBatches,
    Problem,
    RoundProtocol,
    Traffic,
    Tree,
    Variables,
    by_level,
)
from dbojax.hypergradients._common import check_objective
from dbojax.nodes._summaries import counted_mean, is_remote, pooled
from dbojax.nodes.axis import first

_SHARED = (
    "`optimizer` must update one y that all workers share, from their gradients alone. "
    "Optimizers with parameters for each node (`local_updates`, gossip channels) and "
    "line searches are not supported."
)


class SingleLevelState(NamedTuple):
    """State of :func:`single_level`."""

    x: Tree  # (1, ...), never changed
    y: Tree  # (1, ...), shared by the workers
    optimizer: optax.OptState

    _repr_pretty_ = _printing.shapes


@_printing.as_call
def single_level(problem: Problem, optimizer: Step) -> Algorithm:
    r"""Minimize the mean lower objective over y with an optax optimizer; x is fixed.

    .. math:: \min_y \tfrac1n \textstyle\sum_i g_i(x, y)

    Args:
        problem: objectives of one worker; the upper one is not called.
        optimizer: an optax transform, a step size or a schedule. A transform that
            communicates, e.g. :func:`dbojax.optim.cd_adam` or a chain with
            :func:`dbojax.optim.communicate`, gets the workers' stacked gradients and
            the step's key. Any other gets their mean, which is sent through
            ``dbo.channels.server()``. Both get the mean loss as ``value``.

    Returns:
        An algorithm. ``init`` takes stacked variables, and x may be ``()``. ``x`` and
        ``y`` of the state have one row. The metrics are a dictionary with ``lower``,
        the mean loss before the step, ``traffic`` and ``calls``. For an optimizer with
        an uncompressed warm-up, ``extra_bytes``, ``(2,)``, holds the step's bytes
        beyond ``traffic.message`` and ``traffic.total``. The mean leaves out a loss
        that is not finite if the optimizer skips that worker, whom
        ``history.problems()`` then names.

    Raises:
        ValueError: in ``init``, if the optimizer is for another number of workers, has
            parameters for each node, or needs a line search.

    Examples:
        >>> def loss(x, y, target):
        ...     return jnp.sum((y - target) ** 2)
        >>> method = single_level(dbo.Problem(loss, loss), optax.sgd(0.25))
        >>> state, targets = method.init((), jnp.zeros((2, 1))), jnp.array([1.0, 5.0])
        >>> state, history = dbo.run(method, jax.random.key(0), state, targets, 30)
        >>> state.y.round(3).tolist()
        [[3.0]]
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    tx = optax.with_extra_args_support(as_optimizer(optimizer))

    def init(x, y):
        x, y = nodes.common(_trees.start(x, y))
        _check_optimizer(tx, y)
        rows = _trees.as_row((first if is_remote(y) else _trees.first)((x, y)))
        # As in `compose`: a donated state must not share arrays or have weak types.
        x, y = jax.tree.map(lambda a: jnp.array(a, a.dtype, copy=True), rows)
        return SingleLevelState(x, y, jax.tree.map(jnp.copy, tx.init(_trees.first(y))))

    @nodes.on_blocks
    def at_workers(samples, *, x, y):
        each = jax.vmap(jax.value_and_grad(problem.lower, 1), (None, None, 0))
        return each(x, y, samples)

    def step(key, state, batch) -> Any:
        _check.key(key)
        _check.kind(state, SingleLevelState, "state", "method.init(x, y)")
        samples = _samples(batch)
        _check.stacked(samples, "batch")
        x, y = _trees.first((state.x, state.y))
        check_objective(problem.lower, "lower", x, y, nodes.one(samples))
        losses, gradients = at_workers(samples, x=x, y=y)
        skips = _skips(state.optimizer)
        loss = counted_mean(pooled(losses), None if skips is None else False)
        updates, memory, sent = _update(tx, key, gradients, state.optimizer, y, loss)
        if skips is not None:  # only the loss of a skipped worker may be left out
            fault = jnp.where(_skips(memory) > skips, jnp.nan, jnp.inf)
            losses = pooled(jnp.where(jnp.isfinite(losses), losses, fault))
            loss = counted_mean(losses, jnp.isinf(losses))
        y = _trees.as_row(optax.apply_updates(y, updates))
        metrics = {"lower": loss, "calls": Calls(gradients=1), **sent}
        return SingleLevelState(state.x, y, memory), metrics

    on_clients = functools.partial(_on_clients, problem, optimizer)
    declare(init, step, replicas=("x", "y"), on_clients=on_clients)
    used = Problem(
        lambda *_: jnp.zeros(()),
        lambda x, y, b: problem.lower(jax.lax.stop_gradient(x), y, b),
    )
    return solving(Algorithm(init, step), LowerLevel(other="does not move x"), used)


def _samples(batch: Tree) -> Tree:
    return by_level(batch.outer if isinstance(batch, InnerBatches) else batch)[1]


def _skips(state: optax.OptState) -> Any:
    """Return how often each worker was skipped; None if the optimizer skips none."""
    counts = [own.skipped for own in _trees.senders(state) if hasattr(own, "skipped")]
    return sum(counts) if counts else None


def _update(
    tx: optax.GradientTransformationExtraArgs,
    key: jax.Array,
    gradients: Tree,
    state: optax.OptState,
    y: Tree,
    loss: Any,
) -> tuple[Tree, optax.OptState, dict[str, Any]]:
    """Return the updates, the optimizer's state, and the metrics of the bytes."""
    if not _trees.senders(state):
        server = channels.server()
        means, _, traffic = server.send(key, gradients, server.init(gradients))
        return *tx.update(_trees.first(means), state, y, value=loss), {
            "traffic": traffic
        }

    # The length of a warm-up is not in the state, so the optimizer reports it.
    beyond = []

    def on_traffic(warm: jax.Array, warmup: Traffic, usual: Traffic) -> None:
        more = warmup.message - usual.message, warmup.total - usual.total
        beyond.append(warm * jnp.array([float(size) for size in more]))

    extra: dict[str, Any] = {"key": key, "value": loss}
    if any(hasattr(sender, "warmup_traffic") for sender in _trees.senders(state)):
        extra["on_traffic"] = on_traffic
    updates, state = tx.update(gradients, state, y, **extra)
    traffic = Traffic()
    for sender in _trees.senders(state):  # one for each group of `optax.partition`
        traffic |= sender.traffic
    warm_up = {"extra_bytes": sum(beyond)} if beyond else {}
    return updates, state, {"traffic": traffic, **warm_up}


def _check_optimizer(tx: optax.GradientTransformationExtraArgs, y: Tree) -> None:
    """Trace one update, with the stacked y in place of the workers' gradients."""

    def trial(rows):
        one = _trees.first(rows)
        state = tx.init(one)
        updates, _, _ = _update(tx, jax.random.key(0), rows, state, one, 0.0)
        _check.like(updates, one, "updates", "y", dtypes=False)

    try:
        jax.eval_shape(trial, y)
    except (ValueError, TypeError, IndexError) as error:
        advice = f"One that communicates needs `nodes={nodes.count(y)}`."
        raise ValueError(f"{_SHARED} {advice} A trial step failed: {error}") from error


def _on_clients(
    problem: Problem,
    optimizer: Step,
    x: Tree,
    y: Tree,
    clients: int | None,
    views: bool,
) -> RoundProtocol:
    """Return the round of real clients, whose optimizer gets the step's key."""
    n, tx = checked_clients(clients, x, y), as_optimizer(optimizer)
    if not _trees.senders(jax.eval_shape(tx.init, y)):
        tx = chain(communicate(channels.server(), nodes=n, axis_name=None), tx)
    _check.that(
        for_clients("the optimizer", *tx).sides,
        "On real clients, `single_level` takes `cd_adam`, `cd_adam_plus`, `ef21_sgdm` "
        "or a plain optimizer. In place of `optax.chain(communicate(...), tx)`, write "
        "`dbo.optim.protocol([communicate(...), tx], loss, params)`.",
    )
    sides = sides_of(tx)
    message = f"`clients` is {n}, but the optimizer has `nodes={sides.workers}`."
    _check.that(sides.workers in (None, n), message)
    made = of_sides(sides, lambda y, batch: problem.lower(x, y, _samples(batch)), y)
    made = made._replace(key=lambda key, t: key, model=lambda y: Variables(x, y))
    return with_ending(
        of_exchange(made, n, y, views), lambda: Variables(x, y), "y", None
    )
