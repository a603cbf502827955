"""SOBA and its variants with a server: SABA, MA-SOBA, C-SOBA, CM-SOBA and EF-SOBA.

In each step, x, y and z move together along the means of local directions. The methods
differ in how they average the directions over time, and in how they compress them.
"""

import math
from collections.abc import Callable
from typing import Unpack

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, channels, compressors, oracles
from dbojax._compose.settings import Step, Steps, WithOracle
from dbojax._compose.single_loop import single_loop
from dbojax._compose.step_sizes import as_optimizer, as_optimizers
from dbojax._helpers import _check, _printing, _trees
from dbojax.base import Algorithm, Channel, Compressor, Oracle, Problem
from dbojax.channels.server import Compressing
from dbojax.strategies import allreduce, moving_average


@_printing.as_call
def soba(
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
) -> Algorithm:
    r"""SOBA: update x, y and z together along the means of local directions.

    .. math::
        x \leftarrow x - \alpha \bar d_x, \quad y \leftarrow y - \beta \bar d_y, \quad
        z \leftarrow z - \eta \bar d_z

    with :math:`d_y = \nabla_y g`, :math:`d_z = \nabla^2_{yy} g\, z - \nabla_y f` and
    :math:`d_x = \nabla_x f - \nabla^2_{xy} g\, z`.

    Args:
        problem: objectives of one worker.
        channel: sends the directions of x, e.g. ``dbo.channels.server()``.
        lower_channel: sends the directions of y and z; by default ``channel``.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y (beta).
        linear_step: the same for z (eta); by default ``lower_step``.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``, as above.
        clip: largest norm of z at a node; a longer z is scaled down. A limit above
            :math:`\|z^*\|` does not change the solution.
        participants: number of workers that take part in each step, drawn at random; by
            default all.

    Returns:
        An algorithm that sends ``|x| + 2 |y|`` numbers from each worker to the server,
        and as many back.

    References:
        Dagréou, Ablin, Vaiter and Moreau (2022), arXiv:2201.13409, where z has the
        opposite sign.
    """
    x_opt, y_opt, z_opt = as_optimizers(upper_step, lower_step, linear_step)
    lower_channel = lower_channel or channel
    _check_channels(channel, lower_channel)
    x = allreduce(channel, x_opt)
    y, z = allreduce(lower_channel, y_opt), allreduce(lower_channel, z_opt)
    return single_loop(
        problem, x=x, y=y, z=z, oracle=oracle, clip=clip, participants=participants
    )


@_printing.as_call
def saba(
    problem: Problem, *, num_upper: int, num_lower: int, **settings: Unpack[Steps]
) -> Algorithm:
    r"""SABA: SOBA with variance-reduced directions; constant steps converge linearly.

    Args:
        problem: objectives of one worker, as means over samples.
        num_upper: number of samples for f at each worker, padding included.
        num_lower: number of samples for g at each worker, padding included.
        settings: arguments of :func:`soba`, except ``oracle``.

    Returns:
        An algorithm for batches of type ``dbo.IndexedBatch``, which
        ``dbo.data.samplers.indexed`` draws. It sends ``|x| + 2 |y|`` numbers from each
        worker to the server, and as many back.

    References:
        Dagréou, Ablin, Vaiter and Moreau (2022), arXiv:2201.13409, SABA.
    """
    oracle = oracles.saba(problem, num_upper, num_lower)
    return soba(problem, oracle=oracle, **settings)


@_printing.as_call
def ma_soba(
    problem: Problem,
    *,
    upper_step: Step,
    average: float = 0.1,
    **settings: Unpack[WithOracle],
) -> Algorithm:
    r"""MA-SOBA: the server averages the directions of x over time.

    .. math:: x \leftarrow x - \alpha h, \quad h \leftarrow (1 - \theta) h
        + \theta \bar d_x

    Args:
        problem: objectives of one worker.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        average: theta in (0, 1].
        settings: further arguments of :func:`soba`.

    References:
        Chen, Xiao and Balasubramanian (2023), arXiv:2306.12067.
    """
    upper_step = _joined.marked(
        optax.chain(_averaged(average), _joined.transform(as_optimizer(upper_step)))
    )
    return soba(problem, upper_step=upper_step, **settings)


@_printing.as_call
def c_soba(
    problem: Problem,
    *,
    compressor: Compressor | None = None,
    lower_compressor: Compressor | None = None,
    rounds: int = 1,
    upper_step: Step,
    lower_step: Step,
    linear_step: Step | None = None,
    clip: float = math.inf,
    participants: int | None = None,
    oracle: Oracle | None = None,
    channel: Channel | None = None,
    lower_channel: Channel | None = None,
) -> Algorithm:
    r"""C-SOBA: SOBA with unbiased compression of the directions.

    .. math:: x \leftarrow x - \alpha\, \tfrac1n \textstyle\sum_i C(d_{x,i})

    and the same for y and z, with the directions of :func:`soba`. The error floor grows
    with the compression, and with the heterogeneity of the workers.

    Args:
        problem: objectives of one worker.
        compressor: C, unbiased, e.g. ``dbo.compressors.random_k(0.1)``. By default
            nothing is compressed. The server answers without compression.
        lower_compressor: C for y and z; by default ``compressor``.
        rounds: R > 1 gives the multi-step variant (MSC), which sends R messages for
            each direction, see :func:`~dbojax.compressors.multi_step`. For an equal
            budget, use batches that are R times as large, and R times fewer steps.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y.
        linear_step: the same for z; by default ``lower_step``.
        clip: largest norm of z; a longer z is scaled down.
        participants: number of workers in each step, drawn at random; by default all.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``.
        channel: instead of the compressors, any channel with a server, e.g.
            ``dbo.channels.server(uplink, downlink)`` to compress both ways.
        lower_channel: with ``channel``, sends y and z; by default ``channel``.

    Examples:
        >>> task = dbo.tasks.worker_quadratic(n=4, d=8, heterogeneity=0.0)
        >>> method = c_soba(task.problem, compressor=dbo.compressors.random_k(2),
        ...                 upper_step=0.01, lower_step=0.05)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> _, metrics = method.step(jax.random.key(0), state, task.batch)
        >>> metrics.traffic.message < metrics.traffic.down
        True

    References:
        Our formulation of He, Hu, Huang, Lu, Wang and Yuan (2024), arXiv:2405.18858.
    """
    channel, lower_channel = _channels(
        channels.server, compressor, lower_compressor, rounds, channel, lower_channel
    )
    return soba(
        problem,
        channel=channel,
        lower_channel=lower_channel,
        upper_step=upper_step,
        lower_step=lower_step,
        linear_step=linear_step,
        oracle=oracle,
        clip=clip,
        participants=participants,
    )


@_printing.as_call
def cm_soba(
    problem: Problem,
    *,
    compressor: Compressor | None = None,
    lower_compressor: Compressor | None = None,
    rounds: int = 1,
    upper_step: Step,
    lower_step: Step,
    linear_step: Step | None = None,
    average: float = 0.1,
    clip: float = math.inf,
    participants: int | None = None,
    oracle: Oracle | None = None,
    channel: Channel | None = None,
    lower_channel: Channel | None = None,
) -> Algorithm:
    r"""CM-SOBA: C-SOBA whose server averages the directions of x over time.

    .. math::
        x \leftarrow x - \alpha h, \quad
        h \leftarrow (1 - \theta) h + \theta\, \tfrac1n \textstyle\sum_i C(d_{x,i})

    Args:
        problem: objectives of one worker.
        compressor: C, unbiased, e.g. ``dbo.compressors.random_k(0.1)``. By default
            nothing is compressed. The server answers without compression.
        lower_compressor: C for y and z; by default ``compressor``.
        rounds: R > 1 gives the multi-step variant (MSC), which sends R messages for
            each direction, see :func:`~dbojax.compressors.multi_step`. For an equal
            budget, use batches that are R times as large, and R times fewer steps.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y.
        linear_step: the same for z; by default ``lower_step``.
        average: theta in (0, 1].
        clip: largest norm of z; a longer z is scaled down.
        participants: number of workers in each step, drawn at random; by default all.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``.
        channel: instead of the compressors, any channel with a server, e.g.
            ``dbo.channels.server(uplink, downlink)`` to compress both ways.
        lower_channel: with ``channel``, sends y and z; by default ``channel``.

    References:
        Our formulation of arXiv:2405.18858. That the server computes the average is our
        choice.
    """
    channel, lower_channel = _channels(
        channels.server, compressor, lower_compressor, rounds, channel, lower_channel
    )
    return ma_soba(
        problem,
        channel=channel,
        lower_channel=lower_channel,
        upper_step=upper_step,
        lower_step=lower_step,
        linear_step=linear_step,
        oracle=oracle,
        clip=clip,
        participants=participants,
        average=average,
    )


@_printing.as_call
def ef_soba(
    problem: Problem,
    *,
    compressor: Compressor | None = None,
    lower_compressor: Compressor | None = None,
    rounds: int = 1,
    upper_step: Step,
    lower_step: Step,
    linear_step: Step | None = None,
    average: float = 0.1,
    clip: float = math.inf,
    participants: int | None = None,
    oracle: Oracle | None = None,
    channel: Channel | None = None,
    lower_channel: Channel | None = None,
) -> Algorithm:
    r"""EF-SOBA: SOBA with error feedback, by compressed differences.

    Each worker averages its directions of x over time,
    :math:`h_i \leftarrow (1 - \theta) h_i + \theta d_{x,i}`. For each of the signals
    :math:`u_i = h_i, d_{y,i}, d_{z,i}`, worker and server keep a control variate:

    .. math::
        c_i = C(u_i - m_i), \quad \hat u = \tfrac1n \textstyle\sum_i (m_i + c_i), \quad
        m_i \leftarrow m_i + c_i / (1 + \omega)

    x, y and z move along :math:`\hat u`. The error floor does not grow with the
    heterogeneity of the workers.

    Args:
        problem: objectives of one worker.
        compressor: C, unbiased with relative variance omega, e.g.
            ``dbo.compressors.random_k(0.1)``. A biased contraction such as top-k gets
            the update of :func:`~dbojax.channels.ef21`. By default nothing is
            compressed.
        lower_compressor: C for y and z; by default ``compressor``.
        rounds: R > 1 gives the multi-step variant (MSC), which sends R messages for
            each direction, see :func:`~dbojax.compressors.multi_step`. For an equal
            budget, use batches that are R times as large, and R times fewer steps.
        upper_step: step size alpha of x, a schedule, or an optax transform.
        lower_step: the same for y.
        linear_step: the same for z; by default ``lower_step``.
        average: theta in (0, 1].
        clip: largest norm of z; a longer z is scaled down.
        participants: number of workers in each step, drawn at random; by default all.
        oracle: local directions; by default ``dbo.oracles.soba(problem)``.
        channel: instead of the compressors, any channel with a server, e.g.
            ``dbo.channels.diana(uplink, downlink)`` to compress both ways.
        lower_channel: with ``channel``, sends y and z; by default ``channel``.

    Raises:
        ValueError: if ``channel`` compresses without error feedback.

    References:
        Our formulation of arXiv:2405.18858. We have not checked the published listing.
    """
    channel, lower_channel = _channels(
        _with_feedback, compressor, lower_compressor, rounds, channel, lower_channel
    )
    lower_channel = lower_channel or channel
    _check_channels(channel, lower_channel)
    _check.that(
        not any(isinstance(each, Compressing) for each in (channel, lower_channel)),
        "`channel` compresses without error feedback, which `ef_soba` needs. Write "
        "`compressor=uplink`, or `channel=dbo.channels.diana(uplink, downlink)`.",
    )
    x_opt, y_opt, z_opt = as_optimizers(upper_step, lower_step, linear_step)

    # h_i ← (1 - θ) h_i + θ d_x,i;  the channel estimates mean(h_i), along which x moves
    x = moving_average(allreduce(channel, x_opt), average)

    # y and z move along the channel's estimates of mean(d_y,i) and mean(d_z,i)
    y, z = allreduce(lower_channel, y_opt), allreduce(lower_channel, z_opt)
    return single_loop(
        problem, x=x, y=y, z=z, oracle=oracle, clip=clip, participants=participants
    )


def _check_channels(channel: Channel, lower_channel: Channel) -> None:
    """Check that both channels have a server; `allreduce` checks their type."""
    for name, given in ("channel", channel), ("lower_channel", lower_channel):
        _check.that(
            getattr(given, "kind", "server") == "server",
            f"`{name}` of the SOBA family must be a channel with a server, e.g. "
            "`dbo.channels.server()`. On a graph, use `dbo.algorithms.sparkle`.",
        )


def _channels(
    make: Callable[[Compressor], Channel],
    compressor: Compressor | None,
    lower_compressor: Compressor | None,
    rounds: int,
    channel: Channel | None,
    lower_channel: Channel | None,
) -> tuple[Channel, Channel | None]:
    """Return the given channels of both levels, or build them from the compressors."""
    _check.count(rounds, "rounds", "messages")
    compresses = compressor is not None or lower_compressor is not None
    _check.that(compresses or rounds == 1, "`rounds` needs a `compressor`.")
    if channel is not None:
        advice = "Pass one or the other."
        _check.that(not compresses, f"`channel` replaces the compressors. {advice}")
        return channel, lower_channel
    _check.that(lower_channel is None, "`lower_channel` needs `channel`.")

    def uplink(compressor: Compressor | None) -> Channel:
        if compressor is None:
            return channels.server()
        example = "dbo.compressors.random_k(0.1)"
        _check.kind(compressor, Compressor, "compressor", example)
        if rounds > 1:
            compressor = compressors.multi_step(compressor, rounds)
        return make(compressor)

    return uplink(compressor), uplink(lower_compressor or compressor)


def _with_feedback(compressor: Compressor) -> Channel:
    return channels.diana(compressor) if compressor.omega else channels.ef21(compressor)


def _averaged(weight: float) -> optax.GradientTransformation:
    """Replace each update by the moving average of the previous updates."""
    _check.positive(weight, "average", 1)

    def init(params):
        return jax.tree.map(jnp.zeros_like, _trees.wide(params))

    def update(updates, state, params=None):
        del params
        average = _trees.averaged(weight, state, updates)
        return optax.tree.cast_like(state, updates), average

    return optax.GradientTransformation(init, update)
