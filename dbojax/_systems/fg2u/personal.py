"""A shared x for nodes that each have their own y."""

import functools
from collections.abc import Callable
from typing import Any, Literal

import optax

from dbojax import _joined, channels, nodes, oracles, strategies
from dbojax._compose.compose import Phase, compose, local_update
from dbojax._compose.settings import Step
from dbojax._compose.single_loop import Rule
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, lower_level, solving
from dbojax._helpers._traits import declare, declared
from dbojax._strategies.parts import has_replicas
from dbojax._systems.cd_adam.plus import cd_adam_plus
from dbojax.base import (
    Algorithm,
    Channel,
    Compressor,
    Hypergradient,
    Problem,
    State,
    Tree,
    has_lower,
)
from dbojax.channels._links import with_leaves_apart
from dbojax.hypergradients._bounds import Bounds, check_pair, clip
from dbojax.hypergradients._solved import solved


@_printing.as_call
def personal(
    problem: Problem,
    *,
    channel: Channel | None = None,
    upper_step: Step,
    hyper: Hypergradient | None = None,
    upper_rule: Rule | None = None,
    bounds: Bounds | None = None,
    participants: int | None = None,
    compressor: Compressor | Literal["blockwise"] | None = None,
) -> Algorithm:
    r"""Optimize a shared x for nodes that each fit their own y, e.g. a head.

    .. math:: \min_x \tfrac1n \textstyle\sum_i f_i(x, y_i^*(x)), \quad
        y_i^*(x) = \arg\min_y g_i(x, y)

    In each step, a node finds its y and its hypergradient with the Newton-CG solver of
    :func:`dbojax.minimize`, in at most ten Newton steps from its last solution. So g
    must be smooth and strongly convex in y. Only x or its direction is sent.

    y minimizes g on the step's batch. If x is a network, draw a new episode in each
    step. If x is a prior or a regularization strength, pass all lower rows: minibatches
    would tune it for smaller sites. For the same reason, y fits the single dropout mask
    of the batch's key, and not the mean over masks. To train y on minibatches or with
    dropout, pass a ``hyper``, whose inner steps each get their own batch and key.

    Args:
        problem: objectives of one node.
        channel: sends x, with a server or over a graph; by default with a server.
        upper_step: step size of x, a schedule, or an optax transform. With a server,
            that may be :func:`dbojax.optim.cd_adam_plus`. It compresses its own
            messages, and refuses a ``compressor`` or a compressing ``channel``.
        hyper: replaces the solver, e.g. if y is a network: any estimator of
            ``dbo.hypergradients`` that has an inner solver. To train y with an
            optimizer, as MAML does, give the estimator a
            :func:`~dbojax.hypergradients.descent` with that optimizer.
        upper_rule: function that makes the strategy of x from a channel and an optax
            transform. By default it is ``allreduce`` with a server, and otherwise
            ``gradient_tracking``.
        bounds: ``(low, high)`` of x; each is None, a number, or a tree or prefix like
            x. The start is clipped to them.
        participants: number of nodes in each step, drawn at random; it needs a server.
            The others keep their y, and the losses are those of the participants. The
            ``upper_rule`` must be ``allreduce``, since the other rules need all nodes.
        compressor: instead of ``channel``. ``"blockwise"`` compresses both ways, by
            :func:`dbojax.optim.cd_adam_plus` around ``upper_step``. A ``Compressor``
            applies only to the messages to the server, with
            :func:`~dbojax.channels.ef14` if it is a biased contraction. Passing
            ``channel`` as well is an error, and ``"blockwise"`` needs ``allreduce`` as
            the ``upper_rule``.

    Returns:
        An algorithm whose ``y`` has a row for each node. That belongs to the x and the
        batch of the node's last step. To fit it to other data, take a few steps with
        ``upper_step=optax.set_to_zero()``. ``calls`` counts the solver as one solve,
        and leaves out its gradients and Hessian-vector products. With ``hyper``,
        ``dbo.run`` draws a minibatch for each step of a
        :func:`~dbojax.hypergradients.descent` without a ``start``.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: (y - b) ** 2, lambda x, y, b: (y - x) ** 2)
        >>> method = personal(p, upper_step=0.2)
        >>> state = method.init(jnp.zeros(2), jnp.zeros(2))
        >>> state, _ = dbo.run(method, jax.random.key(0), state, jnp.array([1.0, 5.0]),
        ...                    60)
        >>> bool(jnp.allclose(state.x, 3.0, atol=1e-4))
        True
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    check_pair(bounds)
    _check.that(
        channel is None or compressor is None,
        "`channel` replaces `compressor`. Pass one or the other.",
    )
    optimizer = as_optimizer(upper_step)
    _check.that(
        compressor is None or not declared(optimizer.update).strategy,
        "`cd_adam_plus` compresses its own messages. Omit `compressor`.",
    )
    both_ways = _check.is_blockwise(compressor)
    if both_ways:
        optimizer = cd_adam_plus(_within(bounds, optimizer))
    if channel is None or declared(optimizer.update).strategy:
        upper_rule = upper_rule or strategies.allreduce
    if channel is None:
        channel = channels.server() if both_ways else _uplink(compressor)
    is_served = getattr(channel, "kind", None) == "server"
    _check.that(
        is_served or participants is None,
        "`participants` needs a `channel` with a server, e.g. `dbo.channels.server()`.",
    )
    if upper_rule is None:
        upper_rule = strategies.allreduce if is_served else strategies.gradient_tracking
    x = upper_rule(with_leaves_apart(channel), optimizer)
    project = functools.partial(clip, bounds)
    _check.that(
        not both_ways or has_replicas(x),
        "This `compressor` needs `dbo.strategies.allreduce`. Omit `upper_rule`.",
    )
    if bounds is not None:
        x = strategies.projected(x, project)
    _check_solver(problem, hyper)
    oracle = oracles.from_hypergradient(hyper or solved(problem))
    level = lower_level(oracle) if hyper else LowerLevel(counted=False)  # g defines y
    level = level._replace(personal=lambda _: True, bounds=bounds)
    phase = Phase(x=x, y=local_update(), z=local_update())
    method = compose(problem, oracle, phase, participants=participants)
    method = solving(method, level, problem)
    return method if bounds is None else _from_projected_start(method, project)


def _within(
    bounds: Bounds | None, optimizer: optax.GradientTransformation
) -> optax.GradientTransformation:
    """Shorten the steps before they are sent, so their noise vanishes at a bound."""

    def shortened(steps: Tree, x: Tree) -> Tree:
        moved = optax.tree.add(_trees.widened(x), steps)
        excess = optax.tree.sub(moved, clip(bounds, moved))
        return optax.tree.cast_like(optax.tree.sub(steps, excess), steps)

    if bounds is None:
        return optimizer
    return optax.chain(optimizer, optax.stateless(shortened))


def _uplink(compressor: Any) -> Channel:
    """Return a server channel, with error feedback for a biased contraction."""
    if compressor is not None:
        _check.kind(compressor, Compressor, "compressor", "dbo.compressors.blockwise()")
        if compressor.delta and compressor.omega is None:
            return channels.ef14(compressor)
    return channels.server(compressor)


def _check_solver(problem: Problem, hyper: Hypergradient | None) -> None:
    if hyper is None:
        _check.that(has_lower(problem), "`personal` needs `problem.lower` or `hyper`.")
        return
    _check.that(
        hyper.calls.solves or not any(hyper.calls),
        "`hyper` has no inner solver, so y would not move. Omit `hyper`, or pass e.g. "
        "`dbo.hypergradients.cg(problem, inner=inner)`.",
    )


def _from_projected_start(method: Algorithm, project: Callable) -> Algorithm:
    """Return a method that projects x before its first step."""
    project = _joined.on_trees(project)

    def init(x: Tree, y: Tree) -> State:
        x, y = _trees.start(x, y)
        return method.init(nodes.vmap(project)(x), y)

    declare(init, **vars(declared(method.init)))
    if plain := declared(init).on_clients:

        def on_clients(x: Tree, *others: Any) -> Any:
            return plain(x if _trees.is_abstract(x) else project(x), *others)

        declare(init, method.step, on_clients=on_clients)
    return method._replace(init=init)
