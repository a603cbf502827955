"""Gradient descent with compressed messages and error feedback."""

from typing import Unpack

import optax

from dbojax._helpers import _printing
from dbojax._tracing.constants import editable
from dbojax._transforms.communicate import Place, communicate
from dbojax._transforms.guards import guarded, positive_rate, scale_by_rate
from dbojax._transforms.sides import chain
from dbojax.base import Compressor
from dbojax.channels import ef14, ef21, smoothed


@_printing.as_call
def ef_sgd(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor,
    downlink: Compressor | None = None,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""Gradient descent with error feedback on the steps.

    .. math::
        c_i = C(e_i + \alpha_t g_i), \quad
        e_i \leftarrow e_i + \alpha_t g_i - c_i, \quad
        x \leftarrow x - \tfrac1n \textstyle\sum_i c_i

    The residual :math:`e_i` contains steps. A decaying learning rate does not shrink
    what earlier, larger steps left in it. With such a rate, keep gradients in the
    residual: chain ``communicate(dbo.channels.ef14(compressor))`` and ``optax.sgd``.

    Args:
        learning_rate: alpha, a number or an optax schedule.
        compressor: a contraction (it declares ``delta``).
        downlink: compressor of the server, a contraction with its own residual; None
            sends answers without compression.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Examples:
        >>> tx = ef_sgd(0.5, dbo.compressors.top_k(1), nodes=2)
        >>> x = jnp.zeros(2)
        >>> state, gradients = tx.init(x), jnp.array([[4.0, 3.0], [4.0, 3.0]])
        >>> for _ in range(2):
        ...     updates, state = tx.update(gradients, state)
        ...     x = x + updates
        >>> x.tolist()  # the second message sends the entry that the first omitted
        [-2.0, -3.0]

    References:
        Seide et al. (2014), 1-bit SGD; Stich and Karimireddy (2020), arXiv:1909.05350.
    """
    rate = positive_rate(learning_rate)
    schedule = rate if callable(rate) else lambda count: editable("step size", rate)
    return optax.chain(
        # A plain product would promote bfloat16 updates to float32.
        optax.scale_by_schedule(schedule),
        communicate(ef14(compressor, downlink), **place),
        guarded(optax.scale(-1)),
    )


@_printing.as_call
def ef21_sgdm(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor,
    momentum: float = 0.1,
    downlink: Compressor | None = None,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""Gradient descent with EF21 on moving averages of the gradients.

    .. math::
        v_i \leftarrow (1 - \eta) v_i + \eta g_i, \quad
        m_i \leftarrow m_i + C(v_i - m_i), \quad
        x \leftarrow x - \tfrac{\alpha_t}{n} \textstyle\sum_i m_i

    In the first step, :math:`v_i = g_i`. The states :math:`m_i` start at zero; those
    of the authors start at the first gradients. Without moving averages, EF21 needs
    large batches.

    Args:
        learning_rate: alpha, a number or an optax schedule.
        compressor: a contraction (it declares ``delta``).
        momentum: eta in (0, 1]; 1 is EF21-SGD, without moving averages.
        downlink: compressor of the server, a contraction, also with EF21; None sends
            answers without compression.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Examples:
        >>> tx = ef21_sgdm(0.5, dbo.compressors.top_k(1), nodes=2)
        >>> gradients, state = jnp.array([[4.0, 0.0], [0.0, 4.0]]), tx.init(jnp.ones(2))
        >>> for _ in range(2):
        ...     updates, state = tx.update(gradients, state)
        >>> updates.tolist()
        [-1.0, -1.0]

    References:
        Fatkhullin, Tyurin and Richtárik (2023), arXiv:2305.15155; without averages
        Richtárik, Sokolov and Fatkhullin (2021), arXiv:2106.05203.
    """
    return chain(
        communicate(smoothed(ef21(compressor, downlink), momentum), **place),
        guarded(scale_by_rate(learning_rate)),
    )
