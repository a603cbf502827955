"""1-bit Adam: uncompressed steps first, then one-bit momenta."""

import math
from functools import partial
from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax

from dbojax import nodes as node_axis
from dbojax._helpers import _check, _printing, _trees
from dbojax._systems.cd_adam.published import decay, moments
from dbojax._transforms.communicate import Place, over_workers
from dbojax._transforms.guards import check_decays, guarded, scale_by_rate
from dbojax._transforms.places import dense_mean
from dbojax._transforms.states import memory_like, state_like
from dbojax.base import Compressor, State, Traffic, Tree
from dbojax.channels import Link, over_server
from dbojax.compressors import sign


class _OneBitState(NamedTuple):
    """State of :func:`one_bit_adam`."""

    steps: jax.Array  # (), int32, number of updates
    mu: Tree  # first moment
    nu: Tree  # second moment
    channel: State  # residuals of the workers and of the server
    skipped: jax.Array  # (n,) int32, number of updates per worker that were not finite
    traffic: Traffic  # static; one compressed step
    warmup_traffic: Traffic  # static; one of the first `freeze` steps


@_printing.as_call
def one_bit_adam(
    learning_rate: optax.ScalarOrSchedule,
    freeze: int,
    *,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""1-bit Adam: compress the momentum once the second moment is stable.

    The first ``freeze`` steps are those of Adam without compression and without bias
    correction. After them, v is fixed and workers send the signs of their momenta:

    .. math::
        b_i = e_i + \beta_1 m + (1 - \beta_1) g_i, \quad
        c_i = C(b_i), \quad e_i \leftarrow b_i - c_i, \quad
        C(b) = \tfrac{\|b\|_2}{\sqrt d} \mathrm{sign}(b), \\
        s = e + \tfrac1n \textstyle\sum_i c_i, \quad m \leftarrow C(s), \quad
        e \leftarrow s - m, \quad
        x \leftarrow x - \alpha_t \Bigl(\frac{m}{\sqrt v + \epsilon} + \lambda x\Bigr)

    Here sign(0) = +1. This C is not a contraction: for a vector with few large entries,
    the error is larger than the vector. Signs cannot represent 0, so m is set to 0
    where v = 0. Parameters without a gradient in the first ``freeze`` steps are
    therefore not trained later either.

    Args:
        learning_rate: alpha, a number or an optax schedule.
        freeze: number of steps without compression at the start, at least 1.
        b1: decay of the momentum.
        b2: decay of the second moment.
        eps: added to the divisor.
        weight_decay: lambda, as in AdamW.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Returns:
        An optax transform. ``update`` also takes ``on_traffic``, a function that it
        calls with a traced flag "this step is uncompressed", ``warmup_traffic`` and
        ``traffic``. :func:`~dbojax.algorithms.single_level` counts bytes with it.

    Examples:
        >>> tx = one_bit_adam(1e-2, freeze=1, nodes=4)
        >>> state = tx.init(jnp.ones(64, jnp.float32))
        >>> optax.tree.get(state, "warmup_traffic").message
        256
        >>> optax.tree.get(state, "traffic").message  # 64 bits and a scale
        12

    References:
        Tang et al. (2021), arXiv:2102.02888, following its public implementation. There
        each worker averages one chunk and sends a scale for it; here one server sends
        one scale.
    """
    check_decays(eps, b1=b1, b2=b2)
    _check.count(freeze, "one_bit_adam(freeze)", "dense steps")
    link = Link(l2_sign(), residual=True)
    signs = over_server(link, link)

    def start(key, known):
        one, known = node_axis.one(known), _trees.wide(known)
        memory, zero = signs.init(known), jnp.zeros((), jnp.int32)
        traffic = jax.eval_shape(signs.exchange, key, known, memory)[2]
        warmup = jax.eval_shape(dense_mean, known)[1]
        mu, nu = moments(one), moments(one)
        return _OneBitState(zero, mu, nu, memory, zero, traffic, warmup)

    def step(rows, state, mask, on_traffic=None, **extra):
        del extra

        def warm(memory):
            mean, _ = dense_mean(_trees.wide(rows), mask)
            squares = jax.tree.map(jnp.square, mean)
            mu = _trees.averaged(1 - b1, state.mu, mean)
            return mu, _trees.averaged(1 - b2, state.nu, squares), memory

        def compressed(memory):
            mu = jax.tree.map(lambda m: m[None], state.mu)
            mu = _trees.averaged(1 - b1, mu, rows)
            key = jax.random.key(0)  # nothing is random
            mean, memory, _ = signs.exchange(key, mu, memory, mask=mask)
            mu = jax.tree.map(lambda m, v: m * (v > 0), _trees.first(mean), state.nu)
            return mu, state.nu, memory

        def scaled(g, m, v):
            return (m / (jnp.sqrt(v) + jnp.asarray(eps, v.dtype))).astype(g.dtype)

        dense = state.steps < freeze
        if on_traffic is not None:
            on_traffic(dense, state.warmup_traffic, state.traffic)
        mu, nu, memory = jax.lax.cond(dense, warm, compressed, state.channel)
        updates = jax.tree.map(scaled, rows, mu, nu)
        finite = _trees.finite((mu, nu))  # otherwise the step is void
        new = optax.safe_increment(state.steps), mu, nu
        steps, mu, nu = jax.tree.map(partial(jnp.where, finite), new, state[:3])
        return updates, state._replace(steps=steps, mu=mu, nu=nu, channel=memory)

    def like(placeholder) -> Any:
        memory = memory_like(signs, placeholder)
        return state_like(_OneBitState, mu=placeholder, nu=placeholder, channel=memory)

    return optax.chain(
        over_workers(start, step, like, **place),
        guarded(
            *decay(weight_decay),
            scale_by_rate(learning_rate),
        ),
    )


def l2_sign() -> Compressor:
    """Return a compressor that sends signs, and a scale that preserves the norm.

    It has no ``delta``, since it is not a contraction: for sparse vectors, the squared
    error ``2 |v|_2^2 (1 - |v|_1 / (sqrt(d) |v|_2))`` exceeds ``|v|_2^2``.
    """
    signs = sign()

    def compress(key, v):
        message = signs.compress(key, v)
        scale = _trees.norm(v) / math.sqrt(_trees.size(v))
        return message._replace(scale=scale.astype(message.scale.dtype))

    return Compressor(compress, signs.decompress)
