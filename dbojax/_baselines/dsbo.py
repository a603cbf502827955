"""Decentralized methods with local hypergradients: MA-DSBO, MDBO, DSBO and GDSBO."""

import math
from typing import NamedTuple, Unpack

import jax
import optax

from dbojax import nodes, oracles
from dbojax._compose.adaptive import under_rule
from dbojax._compose.compose import Phase, Published, clipped, local_update
from dbojax._compose.settings import LocalInverse, Step
from dbojax._compose.single_loop import Rule
from dbojax._compose.step_rule import AdaptiveSteps
from dbojax._compose.step_sizes import as_optimizers
from dbojax._helpers import _check, _printing, _trees
from dbojax.base import Algorithm, Channel, Oracle, Problem, State, Strategy, Tree
from dbojax.strategies import diffusion_cta, gradient_tracking, moving_average


@_printing.as_call
def ma_dsbo(
    problem: Problem,
    *,
    channel: Channel,
    lower_channel: Channel | None = None,
    upper_step: Step,
    lower_step: Step,
    linear_step: Step | None = None,
    oracle: Oracle | None = None,
    clip: float = math.inf,
    participants: int | None = None,
    inner_steps: int = 10,
    linear_steps: int = 10,
    average: float = 0.1,
    track_lower: bool = False,
    carry_linear: bool = False,
    step_rule: AdaptiveSteps | None = None,
) -> Algorithm:
    r"""MA-DSBO: several rounds for y, then several for z, then one step of x.

    y moves by diffusion, z by gradient tracking, and x along a moving average R:

    .. math::
        &Y \leftarrow W Y - \beta \nabla_y g &&K \text{ times} \\
        &Z \leftarrow W Z - \eta D,\; D \text{ tracks } \nabla^2_{yy} g Z - \nabla_y f
        &&N \text{ times} \\
        &R \leftarrow (1 - \theta) R + \theta (\nabla_x f - \nabla^2_{xy} g Z),\;
        X \leftarrow W X - \alpha R

    Args:
        problem: objectives of one node.
        channel: sends x, e.g. ``dbo.channels.exact(mix)``.
        lower_channel: sends y and z; by default ``channel``.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y (beta). A schedule gets the number of outer steps; a
            schedule inside an optax transform gets the number of inner rounds.
        linear_step: the same for z (eta); by default ``lower_step``.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: must be None, because all nodes take part in each step.
        inner_steps: K, the number of rounds of y per step. ``run`` draws a minibatch
            for each.
        linear_steps: N, the number of rounds of z per step.
        average: theta in (0, 1].
        track_lower: use gradient tracking for y as well (the -GT variant).
        carry_linear: keep the tracker of z from step to step. By default it restarts
            from zero in each step. We have not checked which of the two is published.
        step_rule: :class:`AdaptiveSteps`, which changes the units of the step sizes; by
            default they are used as given. Its Adam has no tracker here, which biases x
            on non-IID data, and warns.

    Returns:
        An algorithm that sends ``K |y| + 2 N |z| + |x|`` numbers per link and step.

    References:
        Our formulation of Chen, Huang, Ma and Balasubramanian (2023), arXiv:2210.12839,
        Algorithms 2 to 4; not checked against their pseudocode.
    """
    lower_channel = lower_channel or channel
    upper_step, compose = under_rule(step_rule, upper_step, channel)
    x_opt, y_opt, z_opt = as_optimizers(
        upper_step, lower_step, linear_step, inner_steps, linear_steps
    )
    lower_rule = gradient_tracking if track_lower else diffusion_cta
    x = moving_average(diffusion_cta(channel, x_opt), average)
    y = lower_rule(lower_channel, y_opt)
    z = clipped(gradient_tracking(lower_channel, z_opt), clip)
    return compose(
        problem,
        oracles.soba(problem) if oracle is None else oracle,
        Phase(y=y, times=inner_steps),
        Phase(z=z, times=linear_steps, restart=not carry_linear),
        Phase(x=x),
        participants=participants,
    )


@_printing.as_call
def dsbo(
    problem: Problem,
    *,
    channel: Channel,
    lower_channel: Channel | None = None,
    upper_step: Step,
    lower_step: Step,
    oracle: Oracle | None = None,
    participants: int | None = None,
    rule: Rule = diffusion_cta,
    smoothness: float | jax.Array | None = None,
    terms: int = 10,
    random: bool = False,
    step_rule: AdaptiveSteps | None = None,
) -> Algorithm:
    r"""DSBO, simplified: mix the variables and step along local hypergradients.

    .. math::
        X \leftarrow X - \gamma (I - W) X - \alpha d_x, \quad
        Y \leftarrow Y - \gamma (I - W) Y - \beta d_y

    with the directions of ``dbo.oracles.neumann`` at the old x and y. The published
    method exchanges Hessians and Jacobians. This version sends only x and y, as in the
    comparisons of Gao, Gu and Thai (2023), section 6.

    Each node inverts its own Hessian. If the nodes' Hessians differ, the method
    converges to a point that is not the solution.

    Args:
        problem: objectives of one node.
        channel: sends x, e.g. ``dbo.channels.exact(mix, gamma=0.1)``.
        lower_channel: sends y; by default ``channel``.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y (beta).
        oracle: local directions that do not use z; by default ``dbo.oracles.neumann``.
        participants: must be None, because all nodes take part in each step.
        rule: function that makes the strategies of x and y from a channel and an optax
            transform.
        smoothness: L, an upper bound for the eigenvalues of all nodes' Hessians of g.
            By default each node estimates its own, from the first step on.
        terms: J, the number of terms of the Neumann series.
        random: use one random power of the series instead of the sum.
        step_rule: :class:`AdaptiveSteps`, which changes the units of the step sizes; by
            default they are used as given.

    Returns:
        An algorithm that sends ``|x| + |y|`` numbers per link and step.

    References:
        Our simplified formulation of Chen, Huang and Ma (2022), arXiv:2206.05670.
    """
    upper_step, compose = under_rule(step_rule, upper_step, channel)
    x_opt, y_opt, _ = as_optimizers(upper_step, lower_step, None)
    x = rule(channel, x_opt)
    y = rule(lower_channel or channel, y_opt)
    oracle = oracle or oracles.neumann(problem, terms, smoothness, random)
    _, _, calls_z = oracle.calls
    _check.that(
        not any(calls_z),
        "z is not sent here, so `oracle` must work without it. Write "
        "`oracle=dbo.oracles.neumann(problem, terms)`.",
    )
    phase = Published(x=x, y=y, z=local_update())
    return compose(problem, oracle, phase, participants=participants)


@_printing.as_call
def mdbo(
    problem: Problem,
    *,
    tracker_channel: Channel | None = None,
    average: float = 0.1,
    **settings: Unpack[LocalInverse],
) -> Algorithm:
    r"""MDBO: :func:`dsbo` with gradient tracking of moving averages of the directions.

    If the nodes' Hessians differ, it converges to a point that is not the solution. x
    moves as follows, and y in the same way with :math:`d_y` and :math:`\beta`:

    .. math::
        &U^+ = (1 - \theta) U + \theta d_x, \quad
        T \leftarrow W T + U^+ - U, \quad U \leftarrow U^+ \\
        &X \leftarrow X - \gamma (I - W) X - \alpha T

    At the start, :math:`U = T = d_x`. The published method uses one random power of the
    series (``random=True``). It derives all from one rate :math:`\eta = 0.1`:
    ``channel=dbo.channels.exact(mix, gamma=eta)``,
    ``tracker_channel=dbo.channels.exact(mix)``, and :math:`\alpha, \beta, \theta`
    proportional to :math:`\eta`.

    Args:
        problem: objectives of one node.
        tracker_channel: sends the trackers of x and y; by default each tracker uses the
            channel of its variable.
        average: theta in (0, 1], for both levels.
        settings: arguments of :func:`dsbo`, except ``rule``.

    Returns:
        An algorithm that sends ``2 (|x| + |y|)`` numbers per link and step, in one
        round.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> method = mdbo(task.problem, channel=dbo.channels.exact(mix, gamma=0.1),
        ...               tracker_channel=dbo.channels.exact(mix), upper_step=0.1,
        ...               lower_step=0.1)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), task.n))
        >>> _, metrics = method.step(jax.random.key(0), state, task.batch)
        >>> metrics.traffic.message == 2 * (3 + 5) * state.x.dtype.itemsize
        True

    References:
        Gao, Gu and Thai (2023), AISTATS, PMLR 206:9238-9281, Algorithm MDBO.
    """

    def rule(channel, optimizer):
        move = gradient_tracking(channel, optimizer, tracker_channel)
        return moving_average(move, average, from_first=True)

    return dsbo(problem, rule=rule, **settings)


@_printing.as_call
def gdsbo(
    problem: Problem,
    *,
    tracker_channel: Channel | None = None,
    average: float = 0.1,
    **settings: Unpack[LocalInverse],
) -> Algorithm:
    r"""Gossip-DSBO, simplified: :func:`dsbo` along moving averages that are also mixed.

    If the nodes' Hessians differ, it converges to a point that is not the solution. x
    moves as follows, from U = 0, and y in the same way with :math:`d_y` and
    :math:`\beta`:

    .. math::
        U \leftarrow (1 - \theta) W U + \theta d_x, \quad
        X \leftarrow X - \gamma (I - W) X - \alpha U

    Args:
        problem: objectives of one node.
        tracker_channel: sends the averages U, e.g. ``dbo.channels.exact(mix)``; by
            default each average uses the channel of its variable.
        average: theta in (0, 1], for both levels.
        settings: arguments of :func:`dsbo`, except ``rule``.

    Returns:
        An algorithm that sends ``2 (|x| + |y|)`` numbers per link and step.

    References:
        Our simplified formulation of Yang, Zhang and Wang (2022), arXiv:2206.10870.
    """

    def rule(channel, optimizer):
        move = diffusion_cta(channel, optimizer)
        return _gossiped_average(move, tracker_channel or channel, average)

    return dsbo(problem, rule=rule, **settings)


class GossipedAverage(NamedTuple):
    """Moving average of the directions, and the states of its channel and strategy."""

    average: Tree  # (n, ...)
    channel: State
    strategy: State


def _gossiped_average(strategy: Strategy, channel: Channel, weight: float) -> Strategy:
    r"""Move along :math:`U \leftarrow (1 - \theta) W U + \theta D` instead of D."""
    _check.positive(weight, "average", 1)

    def init(v):
        zeros = nodes.zeros(_trees.wide(v))
        return GossipedAverage(zeros, channel.init(zeros), strategy.init(v))

    def update(key, v, direction, state):
        key_average, key_move = jax.random.split(key)
        mixed, memory, sent = channel.send(key_average, state.average, state.channel)
        average = _trees.averaged(weight, mixed, direction)
        direction = optax.tree.cast_like(average, direction)
        v, inner, traffic = strategy.update(key_move, v, direction, state.strategy)
        return v, GossipedAverage(average, memory, inner), sent | traffic

    return Strategy(init, update)
