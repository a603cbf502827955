"""Methods whose step sizes follow the smoothness, but for a given one of x."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import optax

from dbojax import nodes, oracles
from dbojax._helpers import _check, _printing
from dbojax._helpers._lower_level import lower_level, solving
from dbojax.algorithms import _moves, _smoothness
from dbojax.algorithms._moves import floored_adam, warm_up
from dbojax.algorithms._smoothness import normalized
from dbojax.algorithms.compose import Phase, clipped, compose
from dbojax.algorithms.settings import StepSize
from dbojax.algorithms.step_rule import AdaptiveSteps
from dbojax.base import (
    Algorithm,
    Channel,
    Oracle,
    Problem,
)
from dbojax.strategies import allreduce, exact_diffusion, gradient_tracking

__all__ = ["adaptive"]

# Pickled states of 0.1.0 to 0.3.0 look for their classes here.
_Adam, _Scaled = _moves._Adam, _smoothness.Scaled


def under_rule(
    rule: AdaptiveSteps | None, upper_step: Any, channel: Channel
) -> tuple[Any, Callable[..., Algorithm]]:
    """Return the step of x and the ``compose`` that a method uses under a step rule."""
    if rule is None:
        return upper_step, compose
    _check.kind(rule, AdaptiveSteps, "step_rule", "dbo.algorithms.AdaptiveSteps(400)")
    _check.that(
        not (callable(upper_step) or isinstance(upper_step, tuple)),
        "`upper_step` must be a number with `step_rule`, which has its own optimizer "
        "and schedule.",
    )
    _check.positive(upper_step, "upper_step")
    adam = floored_adam(cast(StepSize, upper_step), rule.steps, rule.decay)
    rising = optax.scale_by_schedule(lambda done: warm_up(done, rule.steps))
    server = channel.kind == "server"
    return optax.chain(adam, rising), partial(normalized, server=server, guarded=True)


@_printing.as_call
def adaptive(
    problem: Problem,
    *,
    channel: Channel,
    lower_channel: Channel | None = None,
    upper_step: StepSize,
    steps: int | jax.Array,
    lower_step: StepSize | None = None,
    linear_step: StepSize | None = None,
    oracle: Oracle | None = None,
    clip: float = math.inf,
    participants: int | None = None,
    momentum: float | jax.Array = 0.9,
    decay: float | jax.Array = 0.99,
) -> Algorithm:
    r"""Update x, y and z together; only the step size of x has to be chosen.

    The nodes measure the largest eigenvalue of any node's lower Hessian,

    .. math::
        \lambda \leftarrow \max\big(\max_i \|\nabla^2_{yy} g_i\|,\; 0.98 \lambda\big).

    y and z move along :math:`d_y / \lambda` and :math:`d_z / \lambda` with momentum.
    They use exact diffusion, or gradient tracking over compressed channels. x uses Adam
    with gradient tracking. With a server, all three move along the mean directions.

    With ``dbo.oracles.finite_difference`` and ternary messages, this is a variant of
    C²DFB without inner rounds. It sends 1.6 bits per number, and needs a
    Hessian-vector product per step for the smoothness.

    Args:
        problem: objectives of one node; the lower one is strongly convex in y.
        channel: sends x, over a graph or with a server.
        lower_channel: sends y and z; by default ``channel``.
        upper_step: step size of x. Each entry of x moves by about ``upper_step`` per
            step in the first half of the run. In the second half the step size decays
            to zero, so that y reaches the lower solution. This decay also multiplies a
            schedule.
        steps: number of steps of the run.
        lower_step: step size of y in units of :math:`1 / \lambda`. The default is 1, or
            0.3 over compressed channels.
        linear_step: step size of z in units of :math:`1 / \lambda`; by default
            ``lower_step``.
        oracle: directions; by default ``dbo.oracles.soba(problem)``.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: must be None, since all nodes take part in each step.
        momentum: momentum of y and z, in [0, 1).
        decay: decay rate of Adam's mean of squares, in (0, 1).

    Returns:
        An algorithm whose steps do not change when the lower loss is multiplied by a
        constant.

    Examples:
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> method = adaptive(task.problem, channel=dbo.channels.exact(mix),
        ...                   upper_step=0.1, steps=300)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> state, _ = dbo.run(method, jax.random.key(0), state, task.batch, 300)
        >>> loss = task.exact.value(dbo.node_mean(state.x))
        >>> bool(loss < 1.001 * task.exact.value(task.exact.x_star))
        True

    References:
        Directions of SOBA, arXiv:2201.13409, and Adam, arXiv:1412.6980. Exchanging the
        smoothness, and using it as the unit of the lower steps, are our additions.
    """
    _check.positive(upper_step, "upper_step")
    lower_channel = lower_channel or channel
    server = channel.kind == "server"
    compressed = lower_channel.kind == "compressed"
    if lower_step is None:
        lower_step = 0.3 if compressed else 1.0
    if linear_step is None:
        linear_step = lower_step
    upper_rule = allreduce if server else gradient_tracking
    # Compression errors would add up in the dual variable of exact diffusion.
    lower_rule = upper_rule if server or compressed else exact_diffusion
    x = upper_rule(channel, floored_adam(upper_step, steps, decay))
    y = lower_rule(lower_channel, optax.sgd(lower_step, momentum))
    z = lower_rule(lower_channel, optax.sgd(linear_step, momentum))
    method = normalized(
        problem,
        oracles.soba(problem) if oracle is None else oracle,
        Phase(x=x, y=y, z=clipped(z, clip)),
        participants=participants,
        server=server,
    )

    def step(key, state, batch):
        new, metrics = method.step(key, state, batch)
        # Shorten the steps of x while the smoothness is more than ten times its initial
        # value. Otherwise a loss such as exp(x) y^2 may overflow.
        moved = jax.tree.map(jnp.subtract, new.x, state.x)
        moved = nodes.scale(jnp.minimum(1, (10 / new.memory.growth) ** 2), moved)
        return new._replace(x=jax.tree.map(jnp.add, state.x, moved)), metrics

    made = Algorithm(method.init, step).with_solution(method.solution)
    return solving(made, lower_level(method), problem)
