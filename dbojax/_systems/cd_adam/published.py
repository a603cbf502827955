"""CD-Adam: AMSGrad with compressed messages in both directions."""

from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _check, _printing, _trees
from dbojax._transforms.communicate import Place, communicate
from dbojax._transforms.guards import check_decays, guarded, scale_by_rate
from dbojax._transforms.places import entrywise
from dbojax._transforms.sides import chain
from dbojax.base import Compressor, Tree
from dbojax.channels import ef21, smoothed


@_printing.as_call
def cd_adam(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor,
    *,
    b1: float = 0.9,
    b2: float = 0.99,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    decoupled: bool = False,
    downlink: Compressor | None = None,
    momentum: float = 1.0,
    bias_correction: bool = True,
    eps_inside_sqrt: bool = False,
    max_of_corrected: bool = False,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""AMSGrad with compressed messages to and from the server (CD-Adam).

    .. math::
        \hat g_i &\leftarrow \hat g_i + C(g_i - \hat g_i), \quad
        \hat g = \tfrac1n \textstyle\sum_i \hat g_i, \quad
        \tilde g \leftarrow \tilde g + C(\hat g - \tilde g), \\
        u &= \tilde g + \lambda x, \quad
        x \leftarrow x - \alpha_t \,\mathrm{AMSGrad}(u)

    All workers hold the same :math:`\tilde g`, moments and parameters. The compressor
    gets all leaves as one vector (``flatten`` in the authors' code). To compress each
    leaf separately (``layerwise``), pass ``dbo.compressors.per_leaf(compressor)``.

    This is the published form. :func:`cd_adam_plus` loses less to compression.

    With one-bit messages, use a decaying learning rate: at a constant one, the error
    stops decreasing. For T steps the authors use
    ``optax.piecewise_constant_schedule(rate, {T // 2 - 1: 0.1, 3 * T // 4 - 1: 0.1})``.
    Signs cannot represent 0, so parameters without a gradient move too. Freeze them
    with :func:`frozen`, not with ``jax.lax.stop_gradient``.

    Args:
        learning_rate: alpha, a number or an optax schedule.
        compressor: a contraction, ``dbo.compressors.sign()`` in the authors' code.
        b1: decay of the momentum.
        b2: decay of the second moment.
        eps: small number added to the divisor.
        weight_decay: lambda. ``lambda x`` is added to the mean gradient.
        decoupled: add ``lambda x`` after AMSGrad, as AdamW does.
        downlink: compressor of the server; by default ``compressor``. To send answers
            without compression, pass ``dbo.compressors.identity()``.
        momentum: weight in (0, 1] of the new gradient in a moving average. Workers send
            this average, as in :func:`ef21_sgdm`; with 1 they send the gradient. A
            smaller weight adds lag to that of ``b1``, and hurts: keep the default.
        bias_correction: divide the moments by :math:`1 - \beta^t`. Most analyses use
            False, with ``eps_inside_sqrt=True``.
        eps_inside_sqrt: add epsilon to the second moment, not to its square root.
        max_of_corrected: take the maximum after the bias correction (optax), not before
            (PyTorch).
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Returns:
        An optax transform: it takes one gradient per worker and returns one update.

    Examples:
        >>> tx = cd_adam(1e-2, dbo.compressors.sign(), nodes=4)
        >>> params = jnp.ones(64, jnp.float32)
        >>> gradients = dbo.replicate(params, 4)
        >>> updates, state = tx.update(gradients, tx.init(params), params)
        >>> sent = optax.tree.get(state, "traffic")
        >>> updates.shape, sent.message, sent.down  # 64 bits and a scale each way
        ((64,), 12, 12)

    References:
        Our formulation of CD-Adam (arXiv 2111.00705), following the authors' public
        code. There sign(0) is 0; here it is +1, so that one bit suffices.
    """
    channel = ef21(compressor, compressor if downlink is None else downlink)
    amsgrad = scale_by_amsgrad(
        b1, b2, eps, bias_correction, eps_inside_sqrt, max_of_corrected
    )
    decayed = decay(weight_decay)
    inner = [amsgrad, *decayed] if decoupled else [*decayed, amsgrad]
    rate = scale_by_rate(learning_rate)
    return chain(
        communicate(smoothed(channel, momentum), **place),
        entrywise(guarded(*inner, rate), place),
    )


def decay(weight: float | jax.Array) -> list[optax.GradientTransformation]:
    """Return a list with the transform for weight decay; empty if it is zero."""
    if isinstance(weight, int | float) and weight == 0:
        return []
    if not isinstance(weight, jax.Array):  # an array may be 0
        _check.positive(weight, "weight_decay")
    return [optax.add_decayed_weights(weight)]


class _AmsgradState(NamedTuple):
    """State of :func:`scale_by_amsgrad`; moments are at least float32."""

    steps: jax.Array  # (), int32, number of updates
    mu: Tree  # first moment
    nu: Tree  # second moment
    nu_max: Tree  # largest second moment so far


def scale_by_amsgrad(
    b1: float = 0.9,
    b2: float = 0.99,
    eps: float = 1e-8,
    bias_correction: bool = True,
    eps_inside_sqrt: bool = False,
    max_of_corrected: bool = False,
) -> optax.GradientTransformation:
    r"""Divide the momentum by the square root of the largest second moment so far.

    .. math::
        m \leftarrow \beta_1 m + (1 - \beta_1) u, \quad
        v \leftarrow \beta_2 v + (1 - \beta_2) u^2, \quad
        \hat v \leftarrow \max(\hat v, v), \qquad
        \frac{m / (1 - \beta_1^t)}{\sqrt{\hat v / (1 - \beta_2^t)} + \epsilon}

    The maximum is taken before the bias correction, as in
    ``torch.optim.Adam(amsgrad=True)``. ``optax.scale_by_amsgrad`` takes it after the
    correction, which gives the first gradients more weight.

    Args:
        b1: decay of the momentum.
        b2: decay of the second moment.
        eps: small number added to the divisor.
        bias_correction: divide the moments by :math:`1 - \beta^t`.
        eps_inside_sqrt: divide by :math:`\sqrt{\hat v + \epsilon}`.
        max_of_corrected: take the maximum after the bias correction, as optax does.

    Returns:
        An optax transform that does not change the sign of the updates. Chain it with
        ``optax.scale_by_learning_rate``.

    References:
        Reddi, Kale and Kumar (2018), arXiv:1904.09237; the order of the maximum and the
        bias correction follows the public code of CD-Adam (arXiv:2111.00705).
    """
    check_decays(eps, b1=b1, b2=b2)

    def init(params) -> Any:
        return _AmsgradState(
            steps=jnp.zeros((), jnp.int32),
            mu=moments(params),
            nu=moments(params),
            nu_max=moments(params),
        )

    def update(updates, state, params=None) -> Any:
        del params
        steps = optax.safe_increment(state.steps)
        squares = jax.tree.map(jnp.square, _trees.wide(updates))
        mu = _trees.averaged(1 - b1, state.mu, updates)
        nu = _trees.averaged(1 - b2, state.nu, squares)
        mu_weight = 1 - b1**steps if bias_correction else 1.0
        nu_weight = 1 - b2**steps if bias_correction else 1.0
        if max_of_corrected:
            corrected = _corrected(nu, nu_weight)
            nu_max = jax.tree.map(jnp.maximum, state.nu_max, corrected)
            divisor = nu_max
        else:
            nu_max = jax.tree.map(jnp.maximum, state.nu_max, nu)
            divisor = _corrected(nu_max, nu_weight)

        def scaled(u, m, v):
            # `eps` may be an array of another dtype, which would promote the result.
            small = jnp.asarray(eps, v.dtype)
            root = jnp.sqrt(v + small) if eps_inside_sqrt else jnp.sqrt(v) + small
            return (m / root).astype(u.dtype)

        momentum = _corrected(mu, mu_weight)
        scaled_updates = jax.tree.map(scaled, updates, momentum, divisor)
        return scaled_updates, _AmsgradState(steps, mu, nu, nu_max)

    return optax.GradientTransformation(init, update)


def moments(params: Tree) -> Tree:
    """Return zeros like the parameters, in at least float32."""
    return jax.tree.map(lambda a: jnp.zeros_like(a, _trees.wide_dtype(a)), params)


def _corrected(moment, weight):
    """Divide a moment by the sum of its weights, since it started at zero."""
    return jax.tree.map(lambda a: a / jnp.asarray(weight, a.dtype), moment)
