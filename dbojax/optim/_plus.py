"""CD-Adam+: an optax optimizer at the server, with compressed gradients and steps."""

from __future__ import annotations

from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _trees
from dbojax.base import Compressor
from dbojax.channels._codec import Link
from dbojax.channels._links import linked
from dbojax.channels._serving import has_rows
from dbojax.compressors import blockwise, identity
from dbojax.compressors._balanced import balanced
from dbojax.optim import _in_chunks
from dbojax.optim._guards import guarded
from dbojax.optim._places import entrywise, find_mesh
from dbojax.optim._sides import chain, server_params, sides_of, with_sides
from dbojax.optim.communicate import Place, communicate

_RATE = 0.1  # of the control variates; a larger one fills them with sampling noise


def cd_adam_plus(
    optimizer: optax.GradientTransformation,
    compressor: Compressor | None = None,
    downlink: Compressor | None = None,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""CD-Adam+: run an optimizer on two bits per entry to the server and one back.

    This form is ours, not the paper's; :func:`cd_adam` is the published one. Keep the
    learning rate of the uncompressed optimizer.

    .. math::
        c_i &= C(g_i - h_i), \quad
        \hat g = \tfrac1n \textstyle\sum_i (h_i + c_i), \quad
        h_i \leftarrow h_i + c_i / 10, \\
        u &= \mathrm{optimizer}(\hat g, x + e), \quad s = C'(u + e), \quad
        e \leftarrow u + e - s, \quad x \leftarrow x + s

    Both compressors are unbiased. The server keeps the optimizer and sends its updates,
    so the noise of the downlink stays out of the moments. Before C, a worker divides
    the rows and columns of each leaf by their magnitudes, which it sends in a byte
    each. Then small gradients get small errors.

    The optimizer sees x + e, the parameters without the error of the downlink. So
    ``optax.keep_params_nonnegative`` constrains x + e. To constrain x in every step,
    chain it after this transform, too. ``optax.lookahead`` goes around this transform.

    Parameters without a gradient move by the noise of the downlink. To freeze them, put
    this transform and :func:`frozen` into ``optax.partition``.

    On a mesh, each worker serves one chunk of a large model, if the optimizer treats
    each entry by itself, as Adam and SGD do. Its moments then have a row for each
    worker, and the rows add up to the whole. With other optimizers, such as one that
    clips by the global norm, each device receives the messages of all others.

    Args:
        optimizer: an optax transform with its learning rate, e.g. ``optax.adamw(...)``.
            It also gets the further keywords of ``update``. Its state, e.g. for
            ``schedule_free_eval_params``, is ``optax.tree.get(state, "optimizer")``.
        compressor: C; by default ``dbo.compressors.blockwise(4, 128, unbiased=True)``.
            ``dbo.compressors.identity()`` sends everything.
        downlink: C'; by default ``dbo.compressors.blockwise(2, unbiased=True)``.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Returns:
        An optax transform: it takes one gradient per worker and returns one update.

    Examples:
        >>> tx = cd_adam_plus(optax.adamw(1e-2), nodes=4)
        >>> params = jnp.ones((256, 256), jnp.float32)
        >>> gradients = dbo.replicate(params, 4)
        >>> updates, state = tx.update(gradients, tx.init(params), params)
        >>> sent = optax.tree.get(state, "traffic")
        >>> updates.shape, round(2 * params.nbytes / (sent.message + sent.down), 1)
        ((256, 256), 18.6)

    References:
        The uplink is DIANA, Mishchenko et al. (2019), arXiv:1901.09269. The downlink is
        EF21-P, Gruntkowska, Tyurin and Richtárik (2022), arXiv:2209.15218.
    """
    optimizer = _check.optimizer(optimizer)
    _check.keywords(place, communicate)
    up = blockwise(4, 128, unbiased=True) if compressor is None else compressor
    down = blockwise(2, unbiased=True) if downlink is None else downlink
    for given, name in ((up, "compressor"), (down, "downlink")):
        _check.kind(given, Compressor, name, "dbo.compressors.blockwise(unbiased=True)")
    links = (
        Link(up if up is identity() else balanced(up), lambda size: _RATE, gain=1.0),
        Link(down, residual=True),
    )
    guard = entrywise(guarded(optax.identity()), place)
    optimizer = optax.with_extra_args_support(optimizer)
    return chain(_at_server(optimizer, links, place), guard)


class _ServedState(NamedTuple):
    exchange: optax.OptState  # of `communicate`
    optimizer: optax.OptState


def _at_server(
    optimizer: optax.GradientTransformation, links: tuple[Link, Link], place: Place
) -> optax.GradientTransformationExtraArgs:
    """Return :func:`communicate`, with an optimizer between the two links."""
    exchange, name = (
        communicate(linked(*links), **place),
        place.get("axis_name", "nodes"),
    )
    chunked = communicate(linked(*links, chunks=True), **place)

    def init(params) -> Any:
        mesh = jax.tree.leaves(params) and find_mesh(name, place.get("mesh"), params)
        if not (mesh and _in_chunks.fits(optimizer, params)):
            return _ServedState(exchange.init(params), optimizer.init(params))
        memory: Any = chunked.init(params)
        inner = optimizer.init(params)
        if has_rows(memory.channel.server, memory.channel.workers):
            with nodes.along(name, mesh):
                inner = _in_chunks.with_rows(inner, memory.skipped)
        return _ServedState(memory, inner)

    def update(updates, state, params=None, *, mask=None, key=None, **extra) -> Any:
        inner = state.optimizer

        def move(inner, mean, channel, own=None):
            tx, exact = optimizer, params
            if own is not None:
                tx = _in_chunks.confined(optimizer, _joined.split(own))
            if params is not None:
                exact = server_params(_joined.like(mean, params), channel)
            return _tolerant(tx).update(mean, inner, exact, **extra)

        @_joined.marked
        def serve(mean, own=None):
            nonlocal inner
            channel = state.exchange.channel
            if own is None:
                steps, inner = move(inner, mean, channel)
                return steps
            _check.that(
                _in_chunks.fits(optimizer, _joined.split(nodes.one(mean)), **extra),
                "The workers hold chunks of this state, but the optimizer now combines "
                "different entries. Create the state on one device, and place it then.",
            )
            steps, inner = _in_chunks.at_workers(move, inner, mean, channel, own)
            return steps

        steps, memory = exchange.update(
            updates, state.exchange, params, mask=mask, key=key, serve=serve
        )
        return steps, _ServedState(memory, inner)

    return with_sides(
        optax.GradientTransformationExtraArgs(init, update),
        lambda: sides_of(exchange)._replace(at_server=_tolerant(optimizer)),
    )


def _tolerant(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Keep the state if no worker is present; return NaN if a moment overflows."""
    optimizer = _joined.transform(optimizer)

    def update(updates, state, params=None, **extra) -> Any:
        steps, new = optimizer.update(updates, state, params, **extra)
        joins = _joined.is_joined(updates)
        before = _joined.join(state, large=True) if joins else state
        sound = _trees.stays_finite(before, _joined.like(before, new))
        steps = jax.tree.map(lambda a: jnp.where(sound, a, jnp.nan), steps)
        new = _trees.select(_trees.finite(updates), new, state)
        return optax.tree.cast_like(steps, updates), new

    return optax.GradientTransformationExtraArgs(optimizer.init, update)
