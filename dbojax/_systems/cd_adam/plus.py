"""CD-Adam+: an optax optimizer at the server, with compressed gradients and steps."""

from typing import Any, Literal, Unpack

import jax
import optax

from dbojax import _joined
from dbojax._helpers import _check, _printing
from dbojax._helpers._staging import Stages
from dbojax._rounds.ends import server_params
from dbojax._systems.cd_adam import in_chunks as _in_chunks
from dbojax._systems.cd_adam import served as _served
from dbojax._transforms.communicate import Place, communicate
from dbojax._transforms.guards import tolerant
from dbojax.base import Compressor, State, Tree
from dbojax.channels._codec import Link, ServerState
from dbojax.channels._links import Links
from dbojax.channels._serving import check_compressors
from dbojax.channels._wires import Turnout
from dbojax.compressors import blockwise, identity
from dbojax.compressors._balanced import balanced, by_leaf
from dbojax.compressors._blockwise import keeping_zeros
from dbojax.compressors._chunking import chunking_of
from dbojax.compressors.direct import in_feedback

_OMITTED: Any = ...
_RATE = 0.1  # of the control variates; a larger one fills them with sampling noise


def links_of(up: Compressor, down: Compressor) -> Links:
    """Return the links for C and C'; `_codec.send` and `receive` have their equations.

    The uplink's control variate m is h, and the downlink's error is -e.
    """
    scaled = by_leaf if chunking_of(down) else balanced
    return Links.of(
        Link(up if up is identity() else balanced(up), lambda size: _RATE, gain=1.0),
        Link(scaled(in_feedback(down)), residual=True),
    )


def step(
    links: Links,
    optimizer: optax.GradientTransformationExtraArgs,
    key: jax.Array,
    g: Tree,
    x: Tree,
    state: ServerState,
    moments: State,
    turnout: Turnout,
    extra: dict[str, Any],
) -> Stages[tuple[Tree, ServerState, State]]:
    """Take a step of CD-Adam+. Each ``yield`` sends messages.

    Args:
        links: those of :func:`links_of`.
        optimizer: of the server.
        key: of both compressors.
        g: the gradients, with a row for each worker.
        x: the parameters, or None.
        state: of both links, which holds h and e.
        moments: the state of the optimizer.
        turnout: the workers whose messages count.
        extra: further keywords of the optimizer.

    Returns:
        The update s, which the caller adds to x, and both new states.
    """
    # c_i = C(g_i - h_i),  ĝ = mean(h_i + c_i),  h_i ← h_i + c_i / 10
    arrived = yield from links.uplink(key, g, state, turnout)

    # u = optimizer(ĝ, x + e)
    def update(tx: Any, moments: State, mean: Tree, state: ServerState) -> Any:
        x_plus_e = None if x is None else server_params(_joined.like(mean, x), state)
        return tolerant(tx).update(mean, moments, x_plus_e, **extra)

    u, moments = _in_chunks.at_server(update, optimizer, moments, arrived, extra)

    # s = C'(u + e),  e ← u + e - s
    s, state = yield from links.downlink(key, u, arrived, turnout)
    return s, state, moments


@_printing.as_call
def cd_adam_plus(
    optimizer: optax.GradientTransformation,
    compressor: Compressor | Literal["blockwise"] | None = _OMITTED,
    downlink: Compressor | Literal["blockwise"] | None = _OMITTED,
    *,
    chunks: bool = False,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""CD-Adam+: run an optimizer on two bits per entry to the server and one back.

    This form is ours, not the paper's; :func:`cd_adam` is the published one. Keep the
    learning rate of the uncompressed optimizer, unless it is near the limit of
    stability. If all curvatures equal L, plain SGD needs a rate below about 0.25 / L
    instead of 2 / L; a few large curvatures among many small ones allow more. For a
    larger rate, pass a finer ``downlink``, such as ``blockwise(4, unbiased=True)``.

    .. math::
        c_i &= C(g_i - h_i), \quad
        \hat g = \tfrac1n \textstyle\sum_i (h_i + c_i), \quad
        h_i \leftarrow h_i + c_i / 10, \\
        u &= \mathrm{optimizer}(\hat g, x + e), \quad s = C'(u + e), \quad
        e \leftarrow u + e - s, \quad x \leftarrow x + s

    Both compressors are unbiased. The server keeps the optimizer and sends its updates,
    so the noise of the downlink stays out of the moments. Before C, a worker divides
    the rows and columns of each leaf by their magnitudes, which it sends in a byte
    each. Then small gradients get small errors. Before C', the server scales each leaf
    in the same way, so a leaf with a small learning rate gets little noise.

    Under a ``mask``, the mean of h is over all workers, and that of c over the present
    ones. This reduces the variance of sampling, so h stays without compression, too.

    The optimizer sees x + e, the parameters without the error of the downlink. So
    ``optax.keep_params_nonnegative`` constrains x + e. To constrain x in every step,
    chain it after this transform, too. ``optax.lookahead`` goes around this transform.

    Every call of ``update`` sends messages. To accumulate microbatches, average their
    gradients on each worker first: ``optax.MultiSteps(optimizer, k)`` inside sends k
    times the bytes, and so does the baseline that :func:`sent` then reports.

    Entries without a gradient, such as unused rows of an embedding, do not drift: the
    default C keeps zeros, and e returns the noise of C' in the next step. Marking the
    zeros takes one of the two bits in their blocks, which can slow a short run. If such
    entries may drift, pass ``compressor=blockwise(4, 128, unbiased=True)``.

    A leaf stays exactly fixed if ``optimizer`` freezes it, as ``optax.freeze``,
    ``optax.selective_transform`` and ``optax.set_to_zero`` do: neither its gradient nor
    its value may reach its update.
    That excludes masks of single entries, and freezing inside ``optax.apply_if_finite``
    or between two clips by the global norm. Nothing is frozen if the optimizer's
    ``init`` needs values, as with NumPy. A frozen leaf is still sent. To save those
    bytes, put this transform and :func:`frozen` into ``optax.partition``.

    To change the number of workers, call ``init`` of a new transform, and copy the
    optimizer's state, which holds its moments and its step:
    ``optax.tree.set(new, optimizer=optax.tree.get(old, "optimizer"))``. Both states
    must be whole. :func:`dbojax.migrate` converts between a state in chunks and that of
    the same workers on one device.

    Between processes, each worker serves one chunk of a large model. The optimizer's
    moments then have a row for each worker, and the rows add up to the whole. For this,
    the optimizer must treat each entry by itself, as Adam and SGD do; it may first clip
    the gradient by its norm. With others, such as LAMB, ``init`` warns that each device
    receives the messages of all others.

    It can also be the ``upper_step`` of :func:`~dbojax.algorithms.personal` and
    :func:`~dbojax.algorithms.fg2u_plus`, or the optimizer of
    :func:`dbojax.strategies.allreduce`. The method then supplies the workers and the
    random keys, so ``place`` is not read. Chain other transforms inside ``optimizer``.
    With ``bounds``, pass ``compressor="blockwise"`` to the method instead, or let the
    learning rate decay, since the noise of clipped steps does not vanish.

    Args:
        optimizer: an optax transform with its learning rate, e.g. ``optax.adamw(...)``.
            It also gets the further keywords of ``update``. Its state, e.g. for
            ``schedule_free_eval_params``, is ``optax.tree.get(state, "optimizer")``.
        compressor: C; by default, or with ``"blockwise"``, it is
            ``dbo.compressors.blockwise(4, 128, unbiased=True)`` in a form that keeps
            zeros exact. None sends the gradients uncompressed.
        downlink: C'; by default ``dbo.compressors.blockwise(2, unbiased=True)``, or no
            compression if ``compressor`` is None. None sends the updates uncompressed.
            Blocks of at most 7 entries have too few rotations to keep e bounded, and
            use the scale of the contraction ``blockwise(2)``.
        chunks: serve chunks on a mesh within one process, too, as in
            :func:`~dbojax.channels.ef14`. Pass True on three or more accelerators: a
            device then decodes one chunk of each message instead of all. The state gets
            other shapes. Both compressors must be ``blockwise``, ``cast`` or
            ``identity``, whose messages can be cut.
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
    optimizer = optax.with_extra_args_support(_check.optimizer(optimizer))
    _check.keywords(place, communicate)
    up = _compressor(compressor, "compressor", keeping_zeros())
    downlink = None if compressor is None and downlink is _OMITTED else downlink
    down = _compressor(downlink, "downlink", blockwise(2, unbiased=True))
    if chunks:
        check_compressors(up, down)
    return _served.transform(
        step, links_of(up, down), _for_means(optimizer), chunks, place
    )


def _for_means(
    optimizer: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Return an optimizer that rejects DP-SGD, which takes rows for examples."""

    def is_private(state: Any) -> bool:
        return isinstance(state, optax.contrib.DifferentiallyPrivateAggregateState)

    def init(params: Tree) -> State:
        state = optimizer.init(params)
        _check.that(
            not any(map(is_private, jax.tree.leaves(state, is_private))),
            "DP-SGD needs a gradient for each example, but the server has only their "
            "mean. Write `optax.chain(dbo.per_node(optax.contrib."
            "differentially_private_aggregate(...), nodes=n), cd_adam_plus(optax.sgd("
            "rate), nodes=n))`, and pass gradients of the shape (n, examples, ...).",
        )
        return state

    return optimizer._replace(init=_joined.marked(init, optimizer.init))


def _compressor(given: Any, name: str, default: Compressor) -> Compressor:
    if given is None:
        return identity()
    if given is _OMITTED or _check.is_blockwise(given, name):
        return default
    _check.kind(given, Compressor, name, "dbo.compressors.blockwise(unbiased=True)")
    return given
