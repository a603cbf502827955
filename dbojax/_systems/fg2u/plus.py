"""(FG)²U+: `personal` with the estimator `subspace`, which guesses its directions."""

from typing import Literal

from dbojax import strategies
from dbojax._compose.settings import Step
from dbojax._helpers import _check, _printing
from dbojax._systems.fg2u.personal import personal
from dbojax._systems.fg2u.published import inner_solver
from dbojax.base import (
    Algorithm,
    Channel,
    Compressor,
    Problem,
)
from dbojax.hypergradients._bounds import Bounds, check_pair
from dbojax.hypergradients.inner import Inner
from dbojax.hypergradients.subspace import subspace


@_printing.as_call
def fg2u_plus(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step | None = None,
    inner_steps: int = 10,
    windows: int = 4,
    depth: int = 4,
    inner: Inner | None = None,
    channel: Channel | None = None,
    compressor: Compressor | Literal["blockwise"] | None = None,
    bounds: Bounds | None = None,
    chunk: int = 16,
) -> Algorithm:
    r"""(FG)²U+: forward gradients along guessed directions, in constant memory.

    This form is ours, not the paper's. Node k projects the gradient of its own
    objective :math:`h_k` on the directions of :func:`~dbojax.hypergradients.subspace`,
    and a server averages the results:

    .. math:: \hat g = \frac1n \sum_k P_k \nabla h_k

    Unlike that of :func:`fg2u`, the estimate is biased and has no variance from random
    directions. Each node's term is a descent direction of its own objective; the mean
    need not be one of the mean objective. The directions depend on a node's data, so a
    message has the size of x.

    Each inner step takes ``depth`` reverse and ``windows * depth`` forward products. A
    node holds about three arrays like x for each direction, and a tangent of y for each
    direction of a chunk.

    Args:
        problem: objectives of one node.
        upper_step: step size of x, a schedule, or an optax transform.
        lower_step: the same for the inner solver, which starts its schedule in each
            step.
        inner_steps: T, the number of unrolled steps. Memory does not grow with it,
            except for the T minibatches of a step.
        windows: number of windows into which the T steps are divided.
        depth: number of directions for each window.
        inner: instead of ``lower_step`` and ``inner_steps``, any inner solver whose
            steps support forward and reverse mode. Passing ``lower_step`` as well is
            an error.
        channel: sends the estimates through a server, and may compress them; by default
            ``dbo.channels.server()``. On a graph, use :func:`personal`. For error
            feedback both ways, pass ``dbo.channels.ef14(c, c)`` with
            ``c = dbo.compressors.blockwise(unbiased=True)``. A contraction such as
            ``blockwise()`` delays a part of each gradient, and Adam then oscillates.
        compressor: instead of ``channel``. ``"blockwise"`` compresses both ways, and a
            ``Compressor`` only the messages to the server, as in :func:`personal`.
            Passing both arguments is an error. With ``cd_adam_plus`` as ``upper_step``,
            omit both, because it compresses its own messages.
        bounds: ``(low, high)`` of x; each is None, a number, or a tree or prefix like
            x. The start is clipped to them.
        chunk: largest number of directions at a time, which does not change the
            result. If y is a large network, ``chunk=1`` saves memory, and runs the
            solver once for each direction. If x is one, ``windows=1`` saves memory,
            but the fewer directions give a larger bias.

    Returns:
        An algorithm. The inner solver starts from its last y (warm start). A batch of
        type ``dbo.InnerBatches`` has separate samples for each inner step, which
        ``dbo.run`` draws from a sampler. For an ``inner`` with a ``start``, see
        :func:`~dbojax.hypergradients.descent`.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: jnp.sum((y - b) ** 2),
        ...                 lambda x, y, b: jnp.sum((y - x) ** 2))
        >>> method = fg2u_plus(p, upper_step=0.2, lower_step=0.4)
        >>> x, batch = jnp.zeros((2, 1000)), jnp.array([1.0, 5.0])
        >>> state, _ = dbo.run(method, jax.random.key(0), method.init(x, x), batch, 30)
        >>> bool(jnp.allclose(state.x, 3.0, atol=1e-3))
        True

    References:
        Our variant of Shen et al. (2024), arXiv:2406.14095.
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    solver = inner_solver("fg2u_plus", problem, inner, lower_step, inner_steps)
    if channel is not None:
        _check.kind(channel, Channel, "channel", "dbo.channels.server()")
        _check.server(channel, "fg2u_plus")
    check_pair(bounds)

    return personal(
        problem,
        channel=channel,
        compressor=compressor,
        upper_step=upper_step,
        hyper=subspace(problem, solver, windows, depth, chunk),
        upper_rule=strategies.allreduce,
        bounds=bounds,
    )
