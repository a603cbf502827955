"""(FG)²U (arXiv:2406.14095), for nodes that share x but solve separate lower levels.

Nodes send only scalars, the derivatives along random directions. Receivers recompute
these directions from the random key.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined, channels, mixing, nodes
from dbojax._compose.metrics import measured
from dbojax._compose.phases import by_node
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, solving
from dbojax._helpers._traits import declare
from dbojax._rounds.protocols import with_server_step
from dbojax._rounds.steps import ServerStep, Signals
from dbojax.base import (
    Algorithm,
    Channel,
    InnerBatches,
    Problem,
    State,
    Tree,
    Variables,
)
from dbojax.hypergradients.forward_gradient import ForwardGradient, forward_scalars
from dbojax.hypergradients.inner import Solver, descent
from dbojax.mixing import Mix
from dbojax.nodes._padded import for_personal


class ScalarState(NamedTuple):
    """State of `fg2u`; all leaves are stacked."""

    x: Tree
    y: Tree
    channel: State
    optimizer: optax.OptState

    _repr_pretty_ = _printing.shapes


@_printing.as_call
def fg2u(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step | None = None,
    inner_steps: int = 10,
    directions: int = 32,
    hyper: ForwardGradient | None = None,
    channel: Channel | Mix | None = None,
    shared: bool = True,
    inner: Solver | None = None,
    chunk: int = 8,
) -> Algorithm:
    r"""(FG)²U over a network: send b numbers per node and step, for x of any length.

    Node k computes the derivatives :math:`w_{k,i} = \langle \nabla h_k(x), v_i \rangle`
    of its own objective :math:`h_k` along b random directions. N is the length of x,
    and n the number of nodes. If all nodes share the directions, the estimate is

    .. math::
        \hat g = \frac1b \sum_{i=1}^b \Big(\frac1n \sum_k w_{k,i}\Big) v_i, \quad
        \text{with error } \frac{N-1}{b} \Big|\frac1n \sum_k \nabla h_k\Big|^2,

    which vanishes at a solution. If each node draws its own directions, it is

    .. math::
        \hat g = \frac1n \sum_k \frac1b \sum_{i=1}^b w_{k,i} v_{k,i}, \quad
        \text{with error } \frac{N-1}{nb} \frac1n \sum_k |\nabla h_k|^2.

    This error is smaller than the first one while the nodes' gradients agree. Near a
    solution it is larger, if the nodes' objectives differ. Because x is never sent, all
    nodes need the same estimate.

    Args:
        problem: objectives of one node.
        upper_step: step size of x, a schedule, or an optax transform.
        lower_step: the same for the inner solver, which starts its schedule in each
            step.
        inner_steps: T, the number of unrolled steps. Memory does not grow with it,
            except for the T minibatches of a step.
        directions: b, the number of random directions per step.
        hyper: instead of the last three arguments, any inner solver and distribution
            of directions, e.g. ``dbo.hypergradients.forward_scalars(problem, inner)``.
        channel: sends the directional derivatives; by default
            ``dbo.channels.server()``. All nodes need the same mean, so a sparse graph
            does not do. Without ``shared``, pass equal weights,
            ``dbo.mixing.mixer(np.full((n, n), 1 / n))``, because each node recomputes
            the directions of all others.
        shared: True if all nodes use the same directions.
        inner: instead of ``lower_step`` and ``inner_steps``, any inner solver with a
            forward derivative, e.g. a :func:`~dbojax.hypergradients.black_box`.
        chunk: largest number of directions at a time, which does not change the result.
            Each chunk runs the solver again. If y is a large network, pass 1.

    Returns:
        An algorithm. The inner solver starts from its last y (warm start). A batch of
        type ``dbo.InnerBatches`` has separate samples for each inner step, which
        ``dbo.run`` draws from a sampler. For an ``inner`` with a ``start``, see
        :func:`~dbojax.hypergradients.descent`.

    Raises:
        TypeError: if ``channel`` has the wrong type for ``shared``.
        ValueError: if ``channel`` would give the nodes different means.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: jnp.sum((y - b) ** 2),
        ...                 lambda x, y, b: jnp.sum((y - x) ** 2))
        >>> method = fg2u(p, upper_step=0.1, lower_step=0.4, directions=2)
        >>> x, batch = jnp.zeros((2, 5)), jnp.array([[1.0] * 5, [5.0] * 5])
        >>> state, _ = dbo.run(method, jax.random.key(0), method.init(x, x), batch, 200)
        >>> bool(jnp.allclose(state.x, 3.0, atol=1e-4))
        True

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 7-10. The exchange is our formulation.
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    if hyper is None:
        solver = inner_solver("fg2u", problem, inner, lower_step, inner_steps)
        hyper = forward_scalars(problem, solver, directions, chunk)
    else:
        advice = "Pass one or the other."
        _check.that(lower_step is None, f"`hyper` replaces `lower_step`. {advice}")
        _check.that(inner is None, f"`hyper` replaces `inner`. {advice}")
        _check.that(chunk == 8, f"`hyper` replaces `chunk`. {advice}")
        _check.that(inner_steps == 10, f"`hyper` replaces `inner_steps`. {advice}")
        _check.that(
            directions in (32, getattr(hyper, "directions", directions)),
            f"`hyper` replaces `directions`. {advice}",
        )
    channel = channels.server() if channel is None else channel
    example = "dbo.hypergradients.forward_scalars(problem, inner)"
    _check.kind(hyper, ForwardGradient, "hyper", example)
    _check_means(channel, shared)
    optimizer = as_optimizer(upper_step)
    optimizer = _joined.transform(optimizer)
    average = _along_shared if shared else _along_own

    def init(x, y):
        x, y = jax.tree.map(jnp.copy, _trees.start(x, y))
        x = nodes.common(x)
        memory = ()
        if isinstance(channel, Channel):
            memory = channel.init(nodes.vmap(lambda x: _no_slopes(hyper, x))(x))
        return ScalarState(x, y, memory, nodes.vmap(optimizer.init)(x))

    def step(key, state, batch):
        _check.kind(state, ScalarState, "state", "method.init(x, y)")
        n = _check.stacked(state.x, "x")
        batch, reading = for_personal(batch)
        outer = per_node = batch
        if isinstance(batch, InnerBatches):
            _check.stacked(batch.inner, "batch.inner", n, axis=1)
            outer = batch.outer
            per_node = by_node(batch)
        _check.stacked(outer, "batch", n)
        key_slopes, key_channel = _keys(key)
        keys = nodes.keys(key_slopes, state.x)
        if shared:
            keys = jnp.broadcast_to(key_slopes, (n, *key_slopes.shape))
        point = _joined.split((state.x, state.y))
        with _check.outputs(problem, lambda: nodes.one((*point, outer))):
            slopes, y, _ = nodes.vmap(reading(hyper.coefficients))(
                keys, *point, per_node
            )
        grads, memory, traffic = average(
            channel, hyper, key_channel, key_slopes, slopes, state
        )
        updates, opt_state = nodes.vmap(optimizer.update)(
            grads, _trees.repeat_numbers(state.optimizer, len(slopes)), state.x
        )
        x = optax.apply_updates(state.x, updates)
        y = _joined.like(state.y, y)
        norms = nodes.vmap(_trees.norm)(grads)  # all nodes have the same gradient
        metrics = measured(
            problem,
            Variables(x, y, ()),
            batch,
            direction=norms,
            traffic=traffic,
            calls=hyper.calls,
            common="x",
        )
        return ScalarState(x, y, memory, opt_state), metrics

    joins = _joined.accepted(hyper.combine)
    method = _joined.algorithm(init, step) if joins else Algorithm(init, step)
    level = LowerLevel(lambda _: True, lambda *args: hyper.coefficients(*args)[1])
    level = level._replace(rounds=hyper.batches or 1)
    declare(*method, replicas=("x",))
    if isinstance(channel, Channel):
        with_server_step(method, _server_step(hyper, channel, optimizer))
    return solving(method, level, problem)


def _keys(key: jax.Array) -> jax.Array:
    """Return a step's keys of the directions and of the channel."""
    return jax.random.split(_trees.threefry(key))


class _Replica(NamedTuple):
    x: Tree
    optimizer: optax.OptState
    seed: jax.Array  # the data of the latest key of the directions


def _server_step(
    hyper: ForwardGradient, channel: Channel, optimizer: Any
) -> ServerStep:
    """Return the step of `fg2u` for real clients, whose own state is their y."""

    def init(x: Tree, y: Tree) -> tuple[_Replica, Tree]:
        return _Replica(x, optimizer.init(x), jnp.zeros(2, jnp.uint32)), y

    def opened(key: jax.Array, replica: _Replica) -> _Replica:
        return replica._replace(seed=jax.random.key_data(_keys(key)[0]))

    def work(key: jax.Array, _: Any, replica: _Replica, y: Tree, batch: Tree) -> tuple:
        batch, reading = for_personal(batch)
        slopes, y, _ = reading(hyper.coefficients)(_keys(key)[0], replica.x, y, batch)
        return {"slopes": slopes}, y

    def move(replica: _Replica, means: Signals, _: int) -> _Replica:
        x, state, seed = replica
        key = jax.random.wrap_key_data(seed, impl="threefry2x32")
        gradient = hyper.combine(key, x, means["slopes"])
        updates, state = optimizer.update(gradient, state, x)
        return _Replica(optax.apply_updates(x, updates), state, seed)

    return ServerStep(
        {"slopes": channel},
        participants=None,
        init=init,
        keys=lambda key: {"slopes": _keys(key)[1]},
        work=work,
        move=move,
        variables=lambda replica: Variables(replica.x, None),
        like=lambda replica: {"slopes": _no_slopes(hyper, replica.x)},
        personal=lambda y: Variables(None, y),
        opened=opened,
    )


def _no_slopes(hyper: ForwardGradient, x: Tree) -> jax.Array:
    return jnp.zeros(hyper.directions, jax.eval_shape(_trees.ravel, x).dtype)


def _check_means(channel, shared):
    """Check that the channel gives all nodes the same mean."""
    if shared:
        advice = "dbo.channels.server()"
        _check.kind(channel, Channel, "channel", advice)
        same = channel.kind == "server"
    else:
        advice = "dbo.mixing.mixer(np.full((n, n), 1 / n))"
        _check.kind(channel, Mix, "channel", advice)
        n = len(channel.neighbours)
        same = channel.is_fixed() and np.allclose(channel.weights[:, :, :n], 1 / n)
    message = "x is not sent, so nodes with different means of the scalars drift apart."
    _check.that(same, f"{message} Write `channel={advice}`.")


def _along_shared(channel, hyper, key, key_slopes, slopes, state):
    """Average the scalars, and compute the gradient from their means."""
    means, memory, traffic = channel.send(key, slopes, state.channel)
    gradient = nodes.vmap(lambda x, means: hyper.combine(key_slopes, x, means))
    return gradient(state.x, means), memory, traffic


def _along_own(mix, hyper, key, key_slopes, slopes, state):
    """Compute each neighbor's gradient from its scalars and its key, and average."""
    del key
    fold = jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (None, 0))
    keys = nodes.own(fold(key_slopes, mix.neighbours), slopes)
    like = nodes.one(state.x)

    def gradient(slopes, key):
        return hyper.combine(key, like, slopes)

    keys = mixing.Public(keys[:, 0], keys[:, 1:])
    public = mixing.publish(mix, slopes, gradient, keys)
    grads = jax.tree.map(jnp.add, public.own, mixing.pull(mix, public, public.own))
    return grads, (), mix.traffic(slopes)


def inner_solver(
    name: str, problem: Problem, inner: Any, lower_step: Step | None, steps: int
) -> Any:
    """Return the given inner solver, or else descent."""
    if inner is not None:
        message = "`inner` replaces `lower_step`. Pass one or the other."
        _check.that(lower_step is None, message)
        return inner
    if lower_step is None:
        raise ValueError(f"`{name}` needs `lower_step`, the inner solver's step size.")
    return descent(problem, as_optimizer(lower_step), steps)
