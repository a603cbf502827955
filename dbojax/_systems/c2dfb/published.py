"""C²DFB: compressed, fully first-order decentralized bilevel optimization.

Our formulation of Wen, Liu, Abdelmoniem, Zhou and Xu (2024), arXiv:2410.14115.
"""

import math

import numpy as np

from dbojax import channels, mixing, oracles
from dbojax._compose.adaptive import under_rule
from dbojax._compose.compose import Phase, clipped
from dbojax._compose.settings import Step
from dbojax._compose.step_rule import AdaptiveSteps
from dbojax._compose.step_sizes import as_optimizers
from dbojax._helpers import _check, _printing
from dbojax.base import Algorithm, Channel, Compressor, Oracle, Problem
from dbojax.mixing import Mix
from dbojax.strategies import gradient_tracking

# Default consensus steps; stable on rings for top-k down to 30 %.
EXACT_GAMMA, _COMPRESSED_GAMMA = 0.6, 0.3
# Adam moves the nodes apart by its full step size, so they must mix faster.
_ADAPTIVE_GAMMA = 1.0


@_printing.as_call
def c2dfb(
    problem: Problem,
    *,
    graph: np.ndarray | Mix | None = None,
    compressor: Compressor | None = None,
    gamma: float | None = None,
    channel: Channel | None = None,
    lower_channel: Channel | None = None,
    upper_step: Step,
    lower_step: Step,
    linear_step: Step | None = None,
    oracle: Oracle | None = None,
    clip: float = math.inf,
    participants: int | None = None,
    penalty: float = 10.0,
    inner_steps: int = 10,
    lower_tracker_channel: Channel | None = None,
    step_rule: AdaptiveSteps | None = None,
) -> Algorithm:
    r"""First-order bilevel method with gradient tracking and compressed inner rounds.

    y approaches the minimizer of :math:`g + f / \lambda`, and z that of g. Each step
    first moves x once, and then y and z in K inner rounds at the new x. The directions
    are

    .. math::
        d_x &= \nabla_x f(x, y) + \lambda \big(\nabla_x g(x, y) - \nabla_x g(x, z)\big)
        \\ d_y &= \tfrac1\lambda \nabla_y f(x, y) + \nabla_y g(x, y), \qquad
        d_z = \nabla_y g(x, z)

    Each variable V (x, y or z) has a tracker T, which estimates its mean direction. In
    each round the nodes exchange T and V,

    .. math::
        T \leftarrow W T + D - D^-, \qquad V \leftarrow W V - \alpha T

    with D the directions of this round and :math:`D^-` those of the previous one. x and
    its tracker are sent exactly. The inner rounds send compressed differences to
    reference points, as in :func:`~dbojax.channels.choco`.

    Args:
        problem: objectives of one node.
        graph: adjacency matrix of the nodes, e.g. ``dbo.topology.ring(10)``, which gets
            Metropolis weights. A mixing matrix or a ``dbo.mixing.Mix`` keeps its own.
        compressor: a contraction for the inner rounds, e.g.
            ``dbo.compressors.top_k(0.3)``; by default nothing is compressed.
        gamma: consensus step of the inner rounds; by default 0.3 with a compressor and
            0.6 without. Use 0.15 for top-10 % and 0.1 for top-5 %. x uses 0.6,
            or 1 with a ``step_rule``.
        channel: instead of ``graph``, any channel for x and its tracker, e.g.
            ``dbo.channels.exact(mix, gamma=0.6)``.
        lower_channel: with ``channel``, sends y, z and their trackers, e.g.
            ``dbo.channels.choco(mix, dbo.compressors.top_k(0.1), gamma=0.15)``; by
            default ``channel``.
        upper_step: step size of x, a schedule, or an optax transform.
        lower_step: the same for y. Start with 0.1 / L, where L is the smoothness of g.
            A schedule gets the number of outer steps; a schedule inside an optax
            transform gets the number of inner rounds.
        linear_step: the same for z; by default ``lower_step``. The name comes from
            other methods, where z solves a linear system.
        oracle: local directions; by default those above,
            ``dbo.oracles.penalty(problem, penalty)``.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: must be None, because all nodes take part in each step.
        penalty: lambda. The bias of the hypergradient is proportional to 1 / lambda.
        inner_steps: K, the number of rounds of y and z per step. ``run`` draws a
            minibatch for each.
        lower_tracker_channel: sends the trackers of y and z; by default
            ``lower_channel``.
        step_rule: :class:`AdaptiveSteps`, which changes the units of the step sizes. It
            is recommended if x are the parameters of a network. The default is the
            published form, which uses the step sizes as given.

    Returns:
        An algorithm with K + 1 communication rounds per step.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: y @ y, lambda x, y, b: (y - x) @ (y - x))
        >>> method = c2dfb(p, graph=dbo.topology.ring(4), upper_step=0.1,
        ...                lower_step=0.1, compressor=dbo.compressors.top_k(0.3))
        >>> start = dbo.replicate(jnp.ones(3), 4)
        >>> _, metrics = method.step(jax.random.key(0), method.init(start, start), None)
        >>> metrics.traffic.rounds
        11

    References:
        Wen, Liu, Abdelmoniem, Zhou and Xu (2024), A Communication and Computation
        Efficient Fully First-order Method for Decentralized Bilevel Optimization,
        arXiv:2410.14115. The inner rounds follow BEER, arXiv:2201.13320.
    """
    if channel is None:
        _check.that(lower_channel is None, "`lower_channel` needs `channel`.")
        upper_gamma = EXACT_GAMMA if step_rule is None else _ADAPTIVE_GAMMA
        channel, lower_channel = _channels(graph, compressor, gamma, upper_gamma)
    else:
        _check.that(
            graph is None and compressor is None and gamma is None,
            "Pass either `channel`, or `graph` with `compressor` and `gamma`.",
        )
    lower_channel = lower_channel or channel
    upper_step, compose = under_rule(step_rule, upper_step, channel)
    x_opt, y_opt, z_opt = as_optimizers(
        upper_step, lower_step, linear_step, inner_steps, inner_steps
    )
    y = gradient_tracking(lower_channel, y_opt, lower_tracker_channel)
    z = gradient_tracking(lower_channel, z_opt, lower_tracker_channel)
    return compose(
        problem,
        oracles.penalty(problem, penalty) if oracle is None else oracle,
        Phase(x=gradient_tracking(channel, x_opt)),
        Phase(y=y, z=clipped(z, clip), times=inner_steps),
        participants=participants,
    )


def _channels(
    graph: np.ndarray | Mix | None,
    compressor: Compressor | None,
    gamma: float | None,
    upper_gamma: float,
) -> tuple[Channel, Channel]:
    """Return the channels of the outer and of the inner rounds."""
    mix = mix_of(graph, "c2dfb")
    outer = channels.exact(mix, upper_gamma)
    if compressor is None:
        return outer, channels.exact(mix, EXACT_GAMMA if gamma is None else gamma)
    gamma = _COMPRESSED_GAMMA if gamma is None else gamma
    return outer, channels.choco(mix, compressor, gamma)


def mix_of(graph: np.ndarray | Mix | None, method: str) -> Mix:
    """Return given mixing weights, or the Metropolis weights of a graph."""
    if graph is None:
        raise ValueError(f"`{method}` needs a `graph`, e.g. `dbo.topology.ring(10)`.")
    return mixing.of_graph(graph)
