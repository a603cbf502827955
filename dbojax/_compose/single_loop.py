"""Single-loop methods: x, y and z move together, each by its own strategy.

D-SOBA and SPARKLE are our formulations. We have not checked the published listings.
"""

import math
from collections.abc import Callable
from typing import Unpack

import optax

from dbojax import oracles
from dbojax._compose.compose import Phase, clipped, compose
from dbojax._compose.settings import Averaged, Step
from dbojax._compose.step_sizes import as_optimizers
from dbojax._helpers import _check, _printing
from dbojax.base import Algorithm, Channel, Oracle, Problem, Strategy
from dbojax.strategies import diffusion_atc, exact_diffusion, moving_average

# (channel, transform) -> strategy, e.g. `strategies.exact_diffusion`.
Rule = Callable[[Channel, optax.GradientTransformation], Strategy]


@_printing.as_call
def single_loop(
    problem: Problem,
    *,
    x: Strategy,
    y: Strategy,
    z: Strategy,
    oracle: Oracle | None = None,
    clip: float = math.inf,
    participants: int | None = None,
) -> Algorithm:
    r"""Update x, y and z together, each by any strategy over any channel.

    .. math::
        d_y = \nabla_y g, \quad d_z = \nabla^2_{yy} g\, z - \nabla_y f, \quad
        d_x = \nabla_x f - \nabla^2_{xy} g\, z

    Args:
        problem: objectives of one node.
        x: strategy of the upper variable.
        y: strategy of the lower variable.
        z: strategy of the estimated solution of the linear system.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``, as above.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: number of workers that take part in each step, drawn at random; by
            default all. It needs channels with a server.

    Returns:
        An algorithm with as many rounds per step as the strategy that needs the most.

    Examples:
        >>> t, task = dbo.topology, dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> above, below = (dbo.channels.exact(dbo.mixing.mixer(t.metropolis(graph)))
        ...                 for graph in (t.complete(4), t.ring(4)))
        >>> move = dbo.strategies.gradient_tracking
        >>> lower = move(below, optax.sgd(0.05))
        >>> method = single_loop(task.problem, x=move(above, optax.sgd(0.1)),
        ...                      y=lower, z=lower)
        >>> start = method.init(*dbo.replicate((task.x0, task.y0), task.n))
        >>> state, _ = dbo.run(method, jax.random.key(0), start, task.batch, 2000)
        >>> slope = task.exact.hypergradient(dbo.node_mean(state.x))
        >>> bool(jnp.linalg.norm(slope) < 1e-6)
        True
    """
    oracle = oracles.soba(problem) if oracle is None else oracle
    phase = Phase(x=x, y=y, z=clipped(z, clip))
    return compose(problem, oracle, phase, participants=participants)


@_printing.as_call
def sparkle(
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
    upper_rule: Rule = exact_diffusion,
    lower_rule: Rule = exact_diffusion,
    average: float = 0.1,
) -> Algorithm:
    r"""SPARKLE: one strategy for the upper level and one for the lower level.

    .. math::
        R \leftarrow (1 - \theta) R + \theta d_x; \quad
        X \text{ moves along } R, \; Y, Z \text{ along } d_y, d_z

    SPARKLE-GT, -EXTRA and -ED use one rule for both levels. Mixed methods use two, e.g.
    exact diffusion for the lower and gradient tracking for the upper level.

    Args:
        problem: objectives of one node.
        channel: sends x.
        lower_channel: sends y and z; by default ``channel``.
        upper_step: step size of x, a schedule, or an optax transform.
        lower_step: the same for y.
        linear_step: the same for z; by default ``lower_step``.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: must be None on a graph, where all nodes take part in each step.
        upper_rule: function that makes the strategy of x from a channel and an optax
            transform, e.g. ``dbo.strategies.gradient_tracking``.
        lower_rule: the same for the strategies of y and z.
        average: theta in (0, 1].

    Returns:
        An algorithm that sends ``|x| + 2 |y|`` numbers per link and step. Gradient
        tracking sends twice as many for its level.

    Raises:
        ValueError: if a rule is not such a function, e.g. if it is a finished strategy.
            Pass those to `single_loop`.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> method = sparkle(
        ...     task.problem, channel=dbo.channels.exact(mix), upper_step=0.1,
        ...     lower_step=0.1, upper_rule=dbo.strategies.gradient_tracking)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), task.n))
        >>> _, metrics = method.step(jax.random.key(0), state, task.batch)
        >>> metrics.traffic.message == (2 * 3 + 2 * 5) * state.x.dtype.itemsize
        True

    References:
        Our formulation of SPARKLE, NeurIPS 2024; not checked against its pseudocode.
    """
    for name, rule in (("upper_rule", upper_rule), ("lower_rule", lower_rule)):
        advice = "Write `dbo.strategies.extra`, or pass a strategy to `single_loop`."
        _check.function(rule, name, "channel", "optimizer", advice=advice)
    lower_channel = lower_channel or channel
    x_opt, y_opt, z_opt = as_optimizers(upper_step, lower_step, linear_step)
    x = moving_average(upper_rule(channel, x_opt), average)
    y = lower_rule(lower_channel, y_opt)
    z = lower_rule(lower_channel, z_opt)
    return single_loop(
        problem, x=x, y=y, z=z, oracle=oracle, clip=clip, participants=participants
    )


@_printing.as_call
def d_soba(problem: Problem, **settings: Unpack[Averaged]) -> Algorithm:
    r"""D-SOBA: move x, y and z together by plain diffusion.

    .. math::
        &R \leftarrow (1 - \theta) R + \theta d_x, \quad
        X \leftarrow W (X - \alpha R) \\
        &Y \leftarrow W (Y - \beta d_y), \quad Z \leftarrow W (Z - \eta d_z)

    If the nodes' objectives differ, constant step sizes lead to a point that is
    :math:`O(\alpha + \beta)` away from the solution.

    Args:
        problem: objectives of one node.
        settings: arguments of :func:`sparkle`, except ``upper_rule`` and
            ``lower_rule``.

    References:
        Our formulation of Kong, Zhu, Lu, Huang and Yuan (2025), JMLR 26(240), D-SOBA;
        not checked against its pseudocode.
    """
    return sparkle(
        problem, upper_rule=diffusion_atc, lower_rule=diffusion_atc, **settings
    )
